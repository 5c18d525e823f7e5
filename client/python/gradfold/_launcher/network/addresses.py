"""Finds out where the servers of --server are, and which address this machine has towards them."""

import contextlib
import fcntl
import ipaddress
import os
import re
import socket
from typing import NamedTuple
from urllib.parse import urlsplit

LOOPBACK = "127.0.0.1"
_ANYWHERE_IPV4, _ANYWHERE_IPV6 = "192.0.2.1", "[2001:db8::1]"  # only to look up the default route
_LOCAL_INTERFACES = ("lo", "docker", "br-", "virbr")
_SIOCGIFADDR = 0x8915


class Route(NamedTuple):
    """From this machine to a server. The addresses are numeric; "": loopback, or unknown."""

    source: str = ""
    destination: str = ""
    is_here: bool = False  # the server is on this machine


def servers_of(servers: str) -> list[str]:
    """Returns the addresses of a list that Client has accepted, such as "a,node{08..10}:7433"."""
    if "," in servers:
        return [address for part in servers.split(",") for address in servers_of(part)]
    match = re.search(r"\{(\d+)\.\.(\d+)\}", servers)
    if not match:
        return [servers.strip()]
    return [
        address
        for number in range(int(match[1]), int(match[2]) + 1)
        for address in servers_of(servers.replace(match[0], str(number).zfill(len(match[1])), 1))
    ]


def split(address: str) -> tuple[str, int]:
    """Returns the host or "", and the port or 0. Raises ValueError."""
    parts = urlsplit(f"//{address}")
    if parts.netloc != address:
        raise ValueError(address)
    return parts.hostname or "", parts.port or 0


def joined(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def wildcards() -> list[str]:
    """Returns the addresses on which a server listens everywhere, one for each family."""
    return [host for host in ("0.0.0.0", "::") if is_own(host)]


def of_this_machine() -> list[str]:
    """Returns a few addresses that other machines may reach, that of the default route first."""
    hosts = [route_to(_ANYWHERE_IPV4).source]
    with socket.socket() as probe:
        for _, name in socket.if_nameindex():
            if not name.startswith(_LOCAL_INTERFACES):
                with contextlib.suppress(OSError):  # the interface has no IPv4 address
                    request = fcntl.ioctl(probe, _SIOCGIFADDR, os.fsencode(name).ljust(40, b"\0"))
                    hosts.append(socket.inet_ntoa(request[20:24]))
    hosts = list(dict.fromkeys(filter(None, hosts)))
    return hosts[:4] or [route_to(_ANYWHERE_IPV6).source or socket.gethostname()]


def is_own(host: str) -> bool:
    """Returns True if the host is a numeric address of this machine."""
    with contextlib.suppress(OSError, ValueError):
        address = ipaddress.ip_address(host)
        family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            if not address.is_unspecified:
                probe.connect((host, 1))  # with net.ipv4.ip_nonlocal_bind, only this call fails
            return True
    return False


def route_to(server: str) -> Route:
    """Sends no packet to the server. If a name has several addresses, IPv4 comes first."""
    if server.startswith("unix:/"):
        return Route(is_here=True)
    try:
        infos = socket.getaddrinfo(split(server)[0], 1, type=socket.SOCK_DGRAM)
    except (OSError, ValueError):
        return Route()
    for family, kind, _, _, address in sorted(infos, key=lambda info: info[0] != socket.AF_INET):
        with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
            probe.connect(address)
            source, destination = probe.getsockname()[0], probe.getpeername()[0]
            if ipaddress.ip_address(destination).is_loopback:
                return Route(is_here=True)
            return Route(source, destination, is_own(destination))
    return Route()


def host_of(mine: list[Route], everybody: list[list[Route]]) -> str:
    """Returns the address with which a machine reaches the servers. If it reaches them only through
    loopback, returns the address at which another machine reaches them."""
    sources = [route.source for route in mine]
    seen = [
        theirs.destination
        for routes in everybody
        for route, theirs in zip(mine, routes)
        if route.is_here
    ]
    return next(filter(None, sources + seen), LOOPBACK)
