"""Before each attempt, the launchers decide whether each machine sums a shard of the gradients.

In each step, the launchers all-gather an offer. So they decide alike. If one of them reports a
problem, the gradients go through the coordinator.

1. Each launcher offers its routes to the coordinator, or to all servers of --server.
2. Each offers the address and the token of its server. Only workers of the job can read these.
3. Each connects to all these servers, and reports which one it cannot reach.
4. If the members have changed, they measure their links. `shares` says what each server sums.
5. Each keeps probing the servers. If a link breaks, the supervisor ends the attempt.

The machines' servers come first in the result. Dedicated servers follow: those of a list in
--server that are on none of the machines. Only the address of a machine's own server can differ
between machines.
"""

import contextlib
import dataclasses
import json
import logging
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from gradfold import errors
from gradfold._launcher.core.events import LinksProbed
from gradfold._launcher.network import addresses, link_rates, links, shard_weights
from gradfold._launcher.network.addresses import Route
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.network.rendezvous import Rendezvous
from gradfold._util import env

logger = logging.getLogger(__name__)

MAX_MACHINES = 64  # each machine has connections to all others
_CONNECT_SECONDS = 2.0  # the wait behind a firewall. The kernel answers, however busy a machine is


class _ShardingError(Exception):
    """Why the machines' servers cannot be used."""


@dataclasses.dataclass(frozen=True)
class _Negotiation:
    problem: str = ""
    routes: list[Route] = dataclasses.field(default_factory=list)
    address: str = ""
    token: str = ""
    rates: list[float] = dataclasses.field(default_factory=list)  # measured in an earlier attempt


@dataclasses.dataclass
class _Server:
    address: str
    token: str | None = None
    machine: int | None = None  # None for a dedicated server
    share: int = 1  # relative to the other servers. With 0, the server sums nothing


class ShardServers:
    """The servers that sum gradients, in all attempts of this launcher.

    Args:
        listen: The value of --listen.
    """

    def __init__(self, listen: str, server: MachineServer | None) -> None:
        self._listen = listen
        self._server = server
        self._rendezvous: Rendezvous
        self._links: dict[int, links.Link] = {}  # links by the rank of the machine
        self._coordinator: links.Link | None = None
        # The rates of one measurement, by its members.
        self._rates: dict[tuple[str, ...], list[float]] = {}

    def stop_probing(self) -> None:
        while self._links:
            self._links.popitem()[1].close()
        if self._coordinator:
            self._coordinator.close()

    def faults(self) -> LinksProbed:
        """Returns the links of the current attempt that do not work."""
        silent = {
            rank: (link.address, link.silent_seconds)
            for rank, link in self._links.items()
            if link.error
        }
        return LinksProbed(silent, str(self._coordinator and self._coordinator.error or ""))

    def negotiate(self, rendezvous: Rendezvous) -> str:
        """Returns GRADFOLD_SHARD_SERVERS for an attempt. Raises AttemptAborted."""
        self.stop_probing()
        self._rendezvous = rendezvous
        self._coordinator = links.Link(rendezvous.client.address, None, rendezvous.job, period=20)
        servers = []
        if len(self._rendezvous.attempt.members) > 1:
            try:
                servers = self._agree()
            except _ShardingError as error:
                address = self._rendezvous.client.address
                if self._server and address == self._server.local_address:
                    address = "this machine"
                logger.info("all gradients go through %s, because %s", address, error)
        return json.dumps([vars(server) for server in servers])

    def _agree(self) -> list[_Server]:
        rank = self._rendezvous.rank
        listed = addresses.servers_of(self._rendezvous.client.address)
        offers = self._all_gather("routes", lambda: self._offer_routes(listed))
        routes = [offer.routes for offer in offers]

        assert self._server
        host = addresses.split(self._listen)[0] or addresses.host_of(routes[rank], routes)
        own = _Negotiation(
            address=addresses.joined(host, self._server.port),
            token=self._server.token,
            rates=self._rates.get(tuple(self._rendezvous.attempt.members), []),
        )
        offers = self._all_gather("servers", lambda: own)
        servers = [_Server(offer.address, offer.token, i) for i, offer in enumerate(offers)]
        servers[rank].address = self._server.local_address

        job, own_server = self._rendezvous.job, self._server
        self._all_gather("reached", lambda: _probe_all(servers, job, rank, own_server))
        for machine, server in enumerate(servers):
            self._links[machine] = links.Link(server.address, server.token, job)
        dedicated = [
            address
            for address, *towards in zip(listed, *routes, strict=False)
            if len(listed) > 1 and not any(route.is_here for route in towards)
        ]
        servers += [_Server(address) for address in dedicated]
        self._assign_shares(servers, offers)
        if servers[rank].share:
            logger.info(
                "this machine sums a shard of the gradients, with a server at %s",
                offers[rank].address,
            )
        if dedicated:
            logger.info("dedicated servers sum gradients: %s", ", ".join(dedicated))
        return servers

    def _assign_shares(self, servers: list[_Server], offers: list[_Negotiation]) -> None:
        machines = len(offers)
        rates = [1.0] * len(servers)
        is_one_host = len({addresses.split(offer.address)[0] for offer in offers}) == 1
        if len(servers) > 2 and not is_one_host:
            # A machine that left during the measurement has no result, and takes that of another.
            measured = max(offer.rates for offer in offers) or link_rates.measure(
                self._rendezvous, [(server.address, server.token) for server in servers]
            )
            self._rates = {tuple(self._rendezvous.attempt.members): measured}
            if measured:
                logger.debug("Mbit/s of the links: %s", [round(rate / 1e6) for rate in measured])
                rates = shard_weights.without_noise(measured, machines)
        for server, share in zip(servers, shard_weights.choose(rates, machines)):
            server.share = share
        self._report_slow_links(servers, rates)

    def _report_slow_links(self, servers: list[_Server], rates: list[float]) -> None:
        attempt = self._rendezvous.attempt
        names = [host for host, member in zip(attempt.hosts, attempt.slots) if member]
        usual_rate = max(rates[: len(names)])
        names += [server.address for server in servers[len(names) :]]
        total = sum(server.share for server in servers)
        for name, server, rate in zip(names, servers, rates):
            if rate < usual_rate:
                logger.info(
                    "%s sums %.0f %% of the gradients, because its link is slow: "
                    "%.0f instead of %.0f Mbit/s",
                    name,
                    100 * server.share / total,
                    rate / 1e6,
                    usual_rate / 1e6,
                )

    def _all_gather(self, step: str, make_offer: Callable[[], _Negotiation]) -> list[_Negotiation]:
        """Raises _ShardingError on all machines if make_offer() raises it on one."""
        try:
            offer = make_offer()
        except _ShardingError as error:
            offer = _Negotiation(problem=f"{socket.gethostname()} {error}")
        offers = self._rendezvous.all_gather(f"sharding/{step}", offer)
        for offer in offers:
            if offer.problem:
                raise _ShardingError(offer.problem)
        return offers

    def _offer_routes(self, listed: list[str]) -> _Negotiation:
        if self._listen == "off":
            raise _ShardingError("has --listen off")
        if not self._server:
            raise _ShardingError("has no server")
        if os.environ.get(env.INSECURE) in ("1", "on", "true", "yes"):
            raise _ShardingError(f"has {env.INSECURE}, and the servers of the machines need TLS")
        if len(self._rendezvous.attempt.members) > MAX_MACHINES:
            raise _ShardingError(f"is one of more than {MAX_MACHINES} machines")
        return _Negotiation(routes=[addresses.route_to(address) for address in listed])


def _probe_all(
    servers: list[_Server], job: str, rank: int, own_server: MachineServer
) -> _Negotiation:
    # Containers on different hosts often have one address. A probe would reach the own server.
    for server in servers:
        if server.machine != rank and own_server.listens_at(server.address):
            raise _ShardingError(
                f"has the same address as machine {server.machine}, {server.address}. In "
                "Docker, use --network host. --listen sets the address and port"
            )
    with ThreadPoolExecutor(len(servers)) as pool:
        list(pool.map(lambda server: _probe(server, job), servers))
    return _Negotiation()


def _probe(server: _Server, job: str) -> None:
    """Raises _ShardingError unless the server accepts its token, and large packets."""
    try:
        if not server.address.startswith("unix:"):
            with contextlib.suppress(ConnectionRefusedError):  # the server may be restarting
                socket.create_connection(addresses.split(server.address), _CONNECT_SECONDS).close()
        with links.connect(server.address, server.token, job, links.TIMEOUT_SECONDS) as client:
            links.probe(client, job)
    except (OSError, ValueError, errors.Error) as error:
        raise _ShardingError(
            f"cannot reach machine {server.machine} at {server.address}: "
            f"{getattr(error, 'strerror', None) or error}. --listen sets the address and port"
        ) from None
