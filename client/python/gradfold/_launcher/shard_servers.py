"""Before each start, the launchers decide whether each machine sums a share of the gradients.

In each step, all launchers exchange a value through the keys of the start. So they decide alike. If
one of them names an obstacle, all stop their servers, and the gradients go through --server.

1. Each launcher tells its routes to the servers of --server.
2. Each starts a server. It tells the address and the token. Only workers of the job can read keys.
3. Each connects to all these servers, and tells which one it cannot reach.

The workers get the result in GRADFOLD_SHARD_SERVERS, as a list in JSON. An entry has the "address" of a
server, its "token", and the number of its "machine". The machines' servers come first. Spare
servers follow, with null as token and machine: they are the servers of a list in --server that are
on none of the machines. Only the address of a machine's own server can differ between machines.
"""

import json
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from gradfold import errors
from gradfold._client.client import Client
from gradfold._launcher import addresses
from gradfold._launcher.addresses import LOOPBACK, Route, bracketed
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.rendezvous import Rendezvous, say

VARIABLE = "GRADFOLD_SHARD_SERVERS"
OFF = "off"
MACHINES_MAX = 64  # each machine has connections to all others
_CONNECT_SECONDS = 2.0  # the wait behind a firewall. The kernel answers, however busy a machine is
_HANDSHAKE_SECONDS = 20.0


class _Obstacle(Exception):
    """Why the machines' servers are not used. All launchers raise it in the same step."""


class Spread:
    """The server of this machine, in all starts. close() ends the server.

    listen: the value of --listen, or "";  program: the path of gradfoldd, if it is installed"""

    def __init__(
        self,
        rendezvous: Rendezvous,
        listen: str,
        program: str | None,
        tell: Callable[[str], None] = say,
    ):
        self._rendezvous, self._listen, self._tell = rendezvous, listen, tell
        self._program = program or ""
        self._server: MachineServer | None = None

    def close(self) -> None:
        if self._server:
            self._server.close()
            self._server = None

    def decide(self) -> str | None:
        """Returns the value of GRADFOLD_SHARD_SERVERS for the present start, or None. Raises Left."""
        self.close()
        if len(self._rendezvous.start.members) == 1:
            return None
        try:
            return json.dumps(self._agree())
        except _Obstacle as obstacle:
            self.close()
            self._tell(
                f"all gradients go through {self._rendezvous.client.address}, because {obstacle}"
            )
            return None

    def _exchange(self, step: str, obstacle: str, **values: Any) -> list[dict[str, Any]]:
        """obstacle: the rest of a sentence that begins with this machine's name, or "" """
        told = self._rendezvous.exchange(
            f"spread/{step}",
            {"obstacle": obstacle and f"{socket.gethostname()} {obstacle}", **values},
        )
        for one in told:
            if one["obstacle"]:
                raise _Obstacle(one["obstacle"])
        return told

    def _obstacle(self) -> str:
        if self._listen == OFF:
            return "has --listen off"
        if not self._program:
            return "has no gradfoldd in PATH"
        if os.environ.get("GRADFOLD_INSECURE") in ("1", "on", "true", "yes"):
            return "has GRADFOLD_INSECURE, and the servers of the machines need TLS"
        if len(self._rendezvous.start.members) > MACHINES_MAX:
            return f"is one of more than {MACHINES_MAX} machines"
        return ""

    def _agree(self) -> list[dict[str, Any]]:
        rank = self._rendezvous.rank
        listed = addresses.servers_of(self._rendezvous.client.address)
        machines = self._exchange(
            "routes", self._obstacle(), routes=[addresses.route_to(one) for one in listed]
        )
        routes = [[Route(*route) for route in one["routes"]] for one in machines]

        host, port = addresses.split(self._listen)
        host = host or addresses.host_of(routes[rank], routes)
        is_own, obstacle, offer = addresses.is_own(host), "", {}
        everywhere = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"  # for names and NAT
        try:
            self._server = server = MachineServer(
                self._program,
                bracketed(host) if is_own else everywhere,
                port,
                self._rendezvous.job,
                self._tell,
            )
            offer = {"address": f"{bracketed(host)}:{server.port}", "token": server.token}
        except OSError as error:
            obstacle = f"cannot start a server: {error}"
        offers = self._exchange("servers", obstacle, **offer)
        entries: list[dict[str, Any]] = [
            {"address": one["address"], "machine": number, "token": one["token"]}
            for number, one in enumerate(offers)
        ]
        if not is_own:
            entries[rank]["address"] = f"{LOOPBACK}:{server.port}"

        with ThreadPoolExecutor(len(entries)) as pool:
            self._exchange("reached", next(filter(None, pool.map(_probe, entries)), ""))
        if server.unix:
            entries[rank]["address"] = f"unix:{server.unix}"
        spare = [
            address
            for address, *towards in zip(listed, *routes)
            if len(listed) > 1 and not any(route.is_here for route in towards)
        ]
        self._tell(
            f"the spare servers sum all gradients: {', '.join(spare)}"
            if len(spare) >= len(entries)
            else f"each machine sums a share of the gradients, this one with a server at "
            f"{offer['address']}" + f". Spare servers: {', '.join(spare)}" * bool(spare)
        )
        return entries + [{"address": one, "machine": None, "token": None} for one in spare]


def _probe(entry: dict[str, Any]) -> str:
    """Returns "" if the server accepts its token, or else an obstacle."""
    try:
        socket.create_connection(addresses.split(entry["address"]), _CONNECT_SECONDS).close()
        Client(
            entry["address"],
            token=entry["token"],
            connect_timeout=_HANDSHAKE_SECONDS,
            shared_memory=False,
        ).close()
    except (OSError, ValueError, errors.Error) as error:
        return (
            f"cannot reach machine {entry['machine']} at {entry['address']}: "
            f"{getattr(error, 'strerror', None) or error}. --listen sets the address and port"
        )
    return ""
