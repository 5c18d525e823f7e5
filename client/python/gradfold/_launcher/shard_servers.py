"""Before each attempt, the launchers decide whether each machine sums a shard of the gradients.

In each step, the launchers all-gather an offer. So they decide alike. If one of them reports a
problem, all stop their servers, and the gradients go through --server.

1. Each launcher offers its routes to the servers of --server.
2. Each starts a server, and offers its address and token. Only workers of the job can read these.
3. Each connects to all these servers, and reports which one it cannot reach.

The machines' servers come first in the result. Dedicated servers follow: those of a list in
--server that are on none of the machines. Only the address of a machine's own server can differ
between machines.
"""

import dataclasses
import json
import logging
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from gradfold import errors
from gradfold._client import env
from gradfold._client.client import Client
from gradfold._launcher import addresses
from gradfold._launcher.addresses import LOOPBACK, Route, bracketed
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.rendezvous import Rendezvous

logger = logging.getLogger(__name__)

MAX_MACHINES = 64  # each machine has connections to all others
_CONNECT_SECONDS = 2.0  # the wait behind a firewall. The kernel answers, however busy a machine is
_HANDSHAKE_SECONDS = 20.0


class _ShardingError(Exception):
    """Why the machines' servers cannot be used."""


@dataclasses.dataclass(frozen=True)
class _Offer:
    problem: str = ""
    routes: list[Route] = dataclasses.field(default_factory=list)
    address: str = ""
    token: str = ""


@dataclasses.dataclass
class _Server:
    address: str
    token: str | None = None
    machine: int | None = None  # None for a dedicated server


class ShardServers:
    """The shard server of this machine, in all attempts.

    Args:
        listen: The value of --listen.
        gradfoldd: The path of the server, if it is installed.
    """

    def __init__(self, rendezvous: Rendezvous, listen: str, gradfoldd: str | None) -> None:
        self._rendezvous = rendezvous
        self._listen = listen
        self._gradfoldd = gradfoldd
        self._server: MachineServer | None = None

    def close(self) -> None:
        if self._server:
            self._server.close()
            self._server = None

    def negotiate(self) -> str:
        """Returns GRADFOLD_SHARD_SERVERS for the current attempt. Raises AttemptAborted."""
        self.close()
        servers = []
        if len(self._rendezvous.attempt.members) > 1:
            try:
                servers = self._agree()
            except _ShardingError as error:
                self.close()
                address = self._rendezvous.client.address
                logger.info("all gradients go through %s, because %s", address, error)
        return json.dumps([vars(server) for server in servers])

    def _agree(self) -> list[_Server]:
        rank = self._rendezvous.rank
        listed = addresses.servers_of(self._rendezvous.client.address)
        offers = self._all_gather("routes", lambda: self._offer_routes(listed))
        routes = [[Route(*route) for route in offer.routes] for offer in offers]

        host, port = addresses.split(self._listen)
        host = host or addresses.host_of(routes[rank], routes)
        offers = self._all_gather("servers", lambda: self._start_server(host, port))
        servers = [_Server(offer.address, offer.token, i) for i, offer in enumerate(offers)]
        assert self._server
        if not addresses.is_own(host):
            servers[rank].address = f"{LOOPBACK}:{self._server.port}"

        self._all_gather("reached", lambda: _probe_all(servers))
        if self._server.unix:
            servers[rank].address = f"unix:{self._server.unix}"
        dedicated = [
            address
            for address, *towards in zip(listed, *routes, strict=False)
            if len(listed) > 1 and not any(route.is_here for route in towards)
        ]
        if len(dedicated) < len(servers):
            logger.info(
                "each machine sums a shard of the gradients, this one with a server at %s",
                offers[rank].address,
            )
        if dedicated:
            logger.info("dedicated servers sum gradients: %s", ", ".join(dedicated))
        return servers + [_Server(address) for address in dedicated]

    def _all_gather(self, step: str, make_offer: Callable[[], _Offer]) -> list[_Offer]:
        """Raises _ShardingError on all machines if make_offer() raises it on one."""
        try:
            offer = make_offer()
        except _ShardingError as error:
            offer = _Offer(problem=f"{socket.gethostname()} {error}")
        offers = self._rendezvous.all_gather(f"sharding/{step}", offer)
        for offer in offers:
            if offer.problem:
                raise _ShardingError(offer.problem)
        return offers

    def _offer_routes(self, listed: list[str]) -> _Offer:
        if self._listen == "off":
            raise _ShardingError("has --listen off")
        if not self._gradfoldd:
            raise _ShardingError("has no gradfoldd in PATH")
        if os.environ.get(env.INSECURE) in ("1", "on", "true", "yes"):
            raise _ShardingError(f"has {env.INSECURE}, and the servers of the machines need TLS")
        if len(self._rendezvous.attempt.members) > MAX_MACHINES:
            raise _ShardingError(f"is one of more than {MAX_MACHINES} machines")
        return _Offer(routes=[addresses.route_to(address) for address in listed])

    def _start_server(self, host: str, port: int) -> _Offer:
        assert self._gradfoldd
        everywhere = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"  # for names and NAT
        interface = bracketed(host) if addresses.is_own(host) else everywhere
        try:
            self._server = MachineServer(self._gradfoldd, interface, port, self._rendezvous.job)
        except OSError as error:
            raise _ShardingError(f"cannot start a server: {error}") from None
        return _Offer(address=f"{bracketed(host)}:{self._server.port}", token=self._server.token)


def _probe_all(servers: list[_Server]) -> _Offer:
    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(_probe, servers))
    return _Offer()


def _probe(server: _Server) -> None:
    """Raises _ShardingError unless the server accepts its token."""
    try:
        socket.create_connection(addresses.split(server.address), _CONNECT_SECONDS).close()
        Client(
            server.address,
            token=server.token,
            connect_timeout=_HANDSHAKE_SECONDS,
            shared_memory=False,
        ).close()
    except (OSError, ValueError, errors.Error) as error:
        raise _ShardingError(
            f"cannot reach machine {server.machine} at {server.address}: "
            f"{getattr(error, 'strerror', None) or error}. --listen sets the address and port"
        ) from None
