"""GRADFOLD_JOIN=SECRET@HOSTS: what a machine needs to join a job that has no dedicated server.

The secret determines the TLS key and the root token of every launcher's server. So each launcher
can authenticate each other one, and no key is ever sent.
"""

import hashlib
import hmac
import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from gradfold._launcher.errors import LaunchError
from gradfold._launcher.network import addresses
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus
from gradfold._util.files import write_atomically

DEFAULT_PORT = 7433
PLACEHOLDER = "SECRET"  # logs show this text in place of the secret
MIN_SECRET_LENGTH = 22  # 128 bits in Base64


@dataclass(frozen=True)
class ServerKeys:
    tls_seed: bytes = field(repr=False)  # the private key of Ed25519
    token_key: bytes = field(repr=False)

    @classmethod
    def from_secret(cls, secret: str) -> "ServerKeys":
        # Anybody can get the public TLS key, and test guesses against it. scrypt makes that slow.
        master = hashlib.scrypt(os.fsencode(secret), salt=b"gradfold join 1", n=1 << 14, r=8, p=1)
        return cls(hmac.digest(master, b"tls", "sha256"), hmac.digest(master, b"token", "sha256"))

    @classmethod
    def random(cls) -> "ServerKeys":
        return cls(secrets.token_bytes(32), secrets.token_bytes(32))


@dataclass(frozen=True)
class Join:
    secret: str = field(repr=False)
    servers: list[str]  # HOST:PORT of some launchers. Empty on the machine that made the secret

    @classmethod
    def parse(cls, string: str) -> "Join":
        """Raises LaunchError, whose message never has a part of the string."""
        secret, _, hosts = string.strip().rpartition("@")
        try:
            pairs = [addresses.split(address) for address in addresses.servers_of(hosts)]
        except ValueError:
            pairs = []
        if not secret or not pairs or not all(host for host, _ in pairs):
            raise LaunchError(
                f"cannot use {env.JOIN}: it needs the form SECRET@HOST[:PORT],...", ExitStatus.USAGE
            )
        if secret == PLACEHOLDER:
            raise LaunchError(
                f"cannot use {env.JOIN}: replace the word {secret} by the secret with which the "
                "other machines were started",
                ExitStatus.USAGE,
            )
        if len(secret) < MIN_SECRET_LENGTH:
            raise LaunchError(
                f"cannot use {env.JOIN}: its secret needs at least {MIN_SECRET_LENGTH} random "
                "characters. Make one with `openssl rand -hex 16`",
                ExitStatus.USAGE,
            )
        return cls(secret, [addresses.joined(host, port or DEFAULT_PORT) for host, port in pairs])

    @classmethod
    def of_first_machine(cls, path: Path, known: str = "") -> "Join":
        """Keeps a new secret in a file, so that the same command joins the same machines again.

        known: the secret of a file that may have been lost"""
        secret = path.read_text() if path.exists() else ""
        if len(secret) < MIN_SECRET_LENGTH:
            secret = known or secrets.token_hex(16)
            path.parent.mkdir(parents=True, exist_ok=True)
            # A temporary name that only this launcher uses.
            partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
            write_atomically(path, secret.encode(), partial)
        return cls(secret, [])
