"""Finds the address at which other machines reach this machine's server. Sends no packet."""

import contextlib
import ipaddress
import socket
from collections.abc import Sequence

from gradfold._util import addresses


def _ip_version(host: str) -> int:
    return ipaddress.ip_address(host).version


def usable_listen_option(listen: str) -> str:
    """Returns the --listen for the server: 0.0.0.0 becomes [::] on a machine with only IPv6."""
    host, _, port = listen.rpartition(":")
    versions = set(map(_ip_version, addresses.of_this_machine()))
    if host == "0.0.0.0" and versions == {6}:
        return f"[::]:{port}"
    return listen


def is_on_this_machine(address: str) -> bool:
    """Returns whether an interface has the numeric host of HOST:PORT."""
    host, _ = addresses.split(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return True
    return False


def guess(listen_address: str, others: Sequence[str]) -> str | None:
    """Returns an address that the server's socket serves, or None if the machine has none.

    Args:
        listen_address: The numeric HOST:PORT to which the server is bound.
        others: Addresses of other members. The address on the route to them is preferred.
    """
    host, port = addresses.split(listen_address)
    if not ipaddress.ip_address(host).is_unspecified:
        return listen_address if is_on_this_machine(listen_address) else None
    candidates = []
    for other in others:
        with contextlib.suppress(ValueError):  # the library explains a wrong address
            candidates.append(addresses.towards(addresses.split(other.strip())[0]))
    candidates += addresses.of_this_machine()
    for candidate in filter(None, candidates):
        numeric = ipaddress.ip_address(candidate)
        needs_interface_name = numeric.version == 6 and numeric.is_link_local
        if numeric.version == _ip_version(host) and not needs_interface_name:
            return addresses.joined(candidate, port)
    return None
