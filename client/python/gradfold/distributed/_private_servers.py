"""Starts `gradfoldd --private` on each machine, so that a script needs no server of its own.

This happens in the machine's first rank, unless $GRADFOLD_SERVER names a server.

1. The server creates a folder that contains a new token, and prints the folder's path.
2. Each rank of the machine registers in that folder. The server exits after its last rank, even if
   that rank was killed with SIGKILL. server/private.h explains how.
3. The first rank publishes a token and several addresses, and the ranks of other machines try each
   address. One that leads to a different server is harmless, because the token pins the key.
4. A waiting rank asks the servers whether one of their ranks has died. A refused connection means
   that the server itself has died, because a private server is never restarted.
"""

import fcntl
import os
import socket
import subprocess
import threading
import time
from collections.abc import Container, Iterable
from pathlib import Path
from typing import NamedTuple

from gradfold import errors
from gradfold._client import environment
from gradfold._client.client import Client, narrow
from gradfold._util import addresses, env
from gradfold._util.server_process import ServerProcess, read_addresses

_INTERFACES = "GLOO_SOCKET_IFNAME"
_RUNNING, _LEFT = b"R", b"L"  # the states of a rank in server/private.h
_CONNECT_SECONDS = (1.0, 10.0)  # all addresses get the short timeout first
_PING_SECONDS = 1.0
_PORT_SECONDS = 15.0  # after a restart, the previous server may hold a fixed port for 10 seconds
_EXIT_SECONDS = 30.0
# A refusal tells the user to raise one of these.
_LIMITS = ("GRADFOLDD_MEMORY", "GRADFOLDD_MAX_BODY_BYTES", "GRADFOLDD_MAX_CONNECTIONS")

_reapers: list[threading.Thread] = []  # each waits for the end of a server that other machines use


class Offer(NamedTuple):
    """What other ranks need to connect to a server."""

    folder: str
    tcp_addresses: list[str]
    token: str


class PrivateServer(NamedTuple):
    host: str
    client: Client
    token: str


class PrivateServers:
    """One rank's connections to the servers of all machines.

    Args:
        rank: The number of this rank in the default group.
    """

    def __init__(self, rank: int) -> None:
        self.of_machine: dict[str, PrivateServer] = {}
        self._rank = rank
        self._ranks_file: int | None = None

    def start(self, job: str, needs_tcp: bool) -> Offer:
        """Starts the server of this machine. Raises OSError or ValueError."""
        hosts = _hosts() if needs_tcp else []
        port = _port() if needs_tcp else 0
        listen = ",".join(addresses.joined(host, port) for host in hosts)
        process = ServerProcess(
            {"private": None, "listen": listen or "off", "log-level": "error"},
            lambda name: name not in _LIMITS and name.startswith(("GRADFOLDD_", "NOTIFY_SOCKET")),
            stdout=subprocess.PIPE,
        )
        assert process.stdout
        with process.stdout as output:
            folder = os.fsdecode(output.readline().strip())
        if not folder:
            raise OSError(f"gradfoldd has ended with status {process.wait()}: see its message")
        self._register(folder)
        reaper = threading.Thread(target=process.wait, name="gradfold", daemon=True)
        reaper.start()
        if needs_tcp:
            _reapers.append(reaper)
        return Offer(
            folder,
            read_addresses(Path(folder, "ports")).listen,
            narrow(Path(folder, "root.token").read_text("utf-8"), job=job, role="worker"),
        )

    def connect(self, machine: str, host: str, offer: Offer, is_local: bool) -> None:
        """Connects to the server of a machine. Raises OSError."""
        if is_local and self._ranks_file is None:
            self._register(offer.folder)
        candidates = [f"unix:{offer.folder}/socket"] if is_local else offer.tcp_addresses
        reasons = {}
        for seconds in _CONNECT_SECONDS:
            for address in candidates:
                try:
                    client = Client(
                        address, token=offer.token, connect_timeout=seconds, private_server=True
                    )
                except errors.Error as error:
                    reasons[address] = error
                else:
                    self.of_machine[machine] = PrivateServer(host, client, offer.token)
                    return
        raise OSError(
            f"cannot reach the server on {host} at {' or '.join(candidates)}. Set {env.PORT} to a "
            f"port that the firewall allows, {_INTERFACES} to the right network interface, or "
            f"{env.SERVER} to a gradfoldd that all machines reach"
        ) from reasons[candidates[0]]

    def find_death(self, machines: Iterable[str], ranks: Container[int]) -> str | None:
        """Names a dead server or rank of a group. A slow server counts as alive."""
        dead_server = None
        for machine in dict.fromkeys(machines):
            if not (server := self.of_machine.get(machine)):
                continue
            try:
                dead_ranks = server.client.ping(_PING_SECONDS).dead_ranks
            except errors.Unreachable:
                dead_server = dead_server or server
            except errors.Error:
                pass
            else:
                for rank in dead_ranks:
                    if rank in ranks:
                        return f"rank {rank} on {server.host} has died"
        if dead_server:
            return (
                f"the server on {dead_server.host} ({dead_server.client.address}) has ended. It "
                "was killed, or all ranks of that machine have ended"
            )
        return None

    def close(self, has_died: bool) -> None:
        """Leaves the servers, without waiting. has_died: they report this rank as dead"""
        while self.of_machine:
            self.of_machine.popitem()[1].client.close()
        if self._ranks_file is not None:
            if not has_died:
                os.pwrite(self._ranks_file, _LEFT, self._rank)
            os.close(self._ranks_file)
            self._ranks_file = None

    def _register(self, folder: str) -> None:
        self._ranks_file = os.open(os.path.join(folder, "ranks"), os.O_RDWR)
        fcntl.lockf(self._ranks_file, fcntl.LOCK_EX, 1, self._rank)
        os.pwrite(self._ranks_file, _RUNNING, self._rank)


def wait_for_other_machines() -> None:
    """Call this at exit. The end of a container or of a Slurm step kills the server, from which
    other machines may still pull their last result."""
    while _reapers:
        _reapers.pop().join(_EXIT_SECONDS)


def _hosts() -> list[str]:
    """Returns the addresses at which this machine's server listens, the most promising first."""
    if names := os.environ.get(_INTERFACES):
        hosts = [addresses.of_interface(name) for name in names.split(",")]
        if None in hosts:
            raise ValueError(f"cannot use {_INTERFACES}={names}: no such interface has an address")
    else:
        master = os.environ.get("MASTER_ADDR", addresses.LOOPBACK)
        hosts = [addresses.towards(master), *addresses.of_this_machine(), addresses.LOOPBACK]
    return list(dict.fromkeys(filter(None, hosts)))


def _port() -> int:
    """Returns $GRADFOLD_PORT as soon as that port is free, or 0 for any port."""
    port = environment.number(env.PORT) or 0
    deadline = time.monotonic() + _PORT_SECONDS
    while True:
        try:
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("", port))
            return port
        except OSError as error:
            if time.monotonic() > deadline:
                raise OSError(f"cannot use {env.PORT}={port}: {error.strerror}") from None
        time.sleep(0.1)
