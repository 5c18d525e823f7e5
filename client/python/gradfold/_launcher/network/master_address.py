"""MASTER_ADDR and MASTER_PORT, for scripts that open a store or a socket of their own there."""

import dataclasses
import socket

from gradfold._launcher.network import addresses
from gradfold._launcher.network.addresses import Route
from gradfold._launcher.network.rendezvous import Rendezvous


@dataclasses.dataclass(frozen=True)
class _Endpoint:
    host: str  # the host given with --listen, or ""
    port: int
    routes: list[Route]  # routes to the servers


def agree(rendezvous: Rendezvous, listen: str) -> tuple[str, int]:
    """Returns the address of machine 0, and a port that is free there. Raises AttemptAborted."""
    with socket.socket() as probe:
        probe.bind(("", 0))
        port = probe.getsockname()[1]
    if len(rendezvous.attempt.members) == 1:
        return addresses.LOOPBACK, port
    host = addresses.split(listen)[0]
    own = _Endpoint(
        "" if host in ("off", "0.0.0.0", "::") else host,
        port,
        [addresses.route_to(server) for server in addresses.servers_of(rendezvous.client.address)],
    )
    offers = rendezvous.all_gather("master", own)
    routes = [offer.routes for offer in offers]
    return offers[0].host or addresses.host_of(routes[0], routes), offers[0].port
