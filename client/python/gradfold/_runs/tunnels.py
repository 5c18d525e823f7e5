"""Keeps OpenSSH's tunnels to the other hosts of a job open, where only ssh can be reached.

The server of each host listens on 127.0.0.1, at a port of its own. On all other hosts, a tunnel
offers it at that same address. So the launchers work as if they shared one machine.

1. The starting machine makes a key for the job. It sends each host the key, and the host keys of
   the others, which it has read over its own connections.
2. The host allows that key to connect to the job's ports, and gives it no shell.
3. The daemon runs one `ssh -L` for each other host, and starts it again whenever it ends.
4. At the end of the run, the key leaves `authorized_keys`, and its files are deleted.
"""

import contextlib
import fcntl
import json
import os
import pwd
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gradfold._util.files import write_atomically
from gradfold._util.processes import dying_with_parent

Plan = dict[str, Any]  # "private_key", "public_key", "ports" of all hosts, and "peers" by name
Peer = dict[str, Any]  # "user", "address" and "ssh_port" for ssh, "host_keys", and its "port"

LOOPBACK = "127.0.0.1"
_PAUSES = (1, 2, 5, 10)  # seconds after each short life of a tunnel in a row; the last repeats
_LONG_LIFE_SECONDS = 30.0
_OPTIONS = (
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ExitOnForwardFailure=yes",
    "GlobalKnownHostsFile=/dev/null",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "LogLevel=ERROR",
    "ServerAliveCountMax=3",
    "ServerAliveInterval=5",
    "StrictHostKeyChecking=yes",
)


class Tunnels:
    """The tunnels of one run on this host. Methods raise OSError.

    Args:
        run: The directory of the run, which only its owner can read.
    """

    def __init__(self, run: Path) -> None:
        self._directory = run / "tunnels"
        self._comment = f"gradfold-tunnel:{run.name}"

    def read(self) -> Plan:
        """Returns {} if the run has no tunnels."""
        try:
            return dict(json.loads((self._directory / "plan.json").read_bytes()))
        except FileNotFoundError:
            return {}

    def install(self, plan: Plan) -> None:
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        known = [
            f"port-{peer['port']} {key}\n"
            for peer in plan["peers"].values()
            for key in peer["host_keys"]
        ]
        files = {"key": plan["private_key"], "known": "".join(known), "plan.json": json.dumps(plan)}
        for name, text in files.items():
            partial = self._directory / f"{name}.{os.getpid()}"
            write_atomically(self._directory / name, text.encode(), partial)
        self._authorize(plan)

    def remove(self) -> None:
        if self._directory.exists():
            self._replace_authorized_line(None)
            shutil.rmtree(self._directory, ignore_errors=True)

    def _authorize(self, plan: Plan) -> None:
        # Hosts may share a home directory, and sshd takes the first line with a key.
        targets = ",".join(f'permitopen="{LOOPBACK}:{port}"' for port in plan["ports"])
        # No option forbids listening altogether. This port is taken by the job itself.
        listening = f'permitlisten="{LOOPBACK}:{plan["ports"][0]}"'
        options = f'restrict,port-forwarding,{targets},{listening},command="false"'
        self._replace_authorized_line(f"{options} {plan['public_key']} {self._comment}")

    def _replace_authorized_line(self, line: str | None) -> None:
        """Changes no other line of the user's file."""
        folder = Path(pwd.getpwuid(os.geteuid()).pw_dir, ".ssh")
        folder.mkdir(0o700, exist_ok=True)
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, lock := os.open(folder, os.O_RDONLY))
            with contextlib.suppress(OSError):  # a file system without locks
                fcntl.flock(lock, fcntl.LOCK_EX)
            path = (folder / "authorized_keys").resolve()
            before = path.read_bytes().splitlines() if path.exists() else []
            lines = [old for old in before if not old.endswith(f" {self._comment}".encode())]
            if line:
                lines.append(line.encode())
            if lines != before:
                mode = path.stat().st_mode & 0o777 if path.exists() else 0o600
                content = b"".join(kept + b"\n" for kept in lines)
                write_atomically(path, content, path.with_name(".gradfold.partial"), mode)

    def ssh_command(self, peer: Peer, *forwarding: str) -> list[str]:
        """Uses none of the user's configuration, keys or agents."""
        options = [
            *_OPTIONS,
            f"HostKeyAlias=port-{peer['port']}",
            f'UserKnownHostsFile="{self._directory / "known"}"',
        ]
        return [
            *("ssh", "-F", "/dev/null", "-i", str(self._directory / "key")),
            *(f"-o{option}" for option in options),
            *("-l", peer["user"], "-p", str(peer["ssh_port"]), *forwarding, "--", peer["address"]),
        ]

    def keep_open(self, say: Callable[[str], None]) -> None:
        """Starts a thread for each tunnel. The tunnels end with this process."""
        if plan := self.read():
            self._authorize(plan)  # a rented container may come back with an empty home directory
            for name in plan["peers"]:
                threading.Thread(target=self._keep_one_open, args=(name, say), daemon=True).start()

    def _keep_one_open(self, name: str, say: Callable[[str], None]) -> None:
        short_lives = 0
        # The peer's address and key may change.
        while peer := self.read().get("peers", {}).get(name):
            address, start_time = f"{LOOPBACK}:{peer['port']}", time.monotonic()
            command = self.ssh_command(peer, "-N", "-L", f"{address}:{address}")
            with subprocess.Popen(
                dying_with_parent(*command), stdin=subprocess.DEVNULL, stderr=subprocess.PIPE
            ) as ssh:
                assert ssh.stderr
                last_line = b""
                for line in ssh.stderr:
                    last_line = line.strip() or last_line
            is_long = time.monotonic() > start_time + _LONG_LIFE_SECONDS
            short_lives = 1 if is_long else short_lives + 1
            if short_lives in (1, len(_PAUSES)):
                reason = last_line.decode(errors="replace").rstrip(".") or "ssh has ended"
                say(f"the tunnel to {name} is closed, and is opened again: {reason}")
            time.sleep(_PAUSES[min(short_lives, len(_PAUSES)) - 1])
