"""Finds the addresses at which other machines may reach this one. Sends no packet."""

import contextlib
import fcntl
import ipaddress
import os
import socket
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

_SOCKET_PATH_BYTES_MAX = 107
LOOPBACK = "127.0.0.1"
_ANYWHERE_IPV4, _ANYWHERE_IPV6 = "192.0.2.1", "2001:db8::1"  # only to look up the default route
_LOCAL_INTERFACES = ("lo", "docker", "br-", "virbr")
_SIOCGIFADDR = 0x8915
_GLOBAL_SCOPE = "00"  # in /proc/net/if_inet6


def split(address: str) -> tuple[str, int]:
    """Returns the host or "", and the port or 0. Raises ValueError."""
    parts = urlsplit(f"//{address}")
    if parts.netloc != address:
        raise ValueError(address)
    return parts.hostname or "", parts.port or 0


def joined(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def of_this_machine() -> list[str]:
    """Returns a few numeric addresses, that of the default route first. Loopback is excluded."""
    names = [name for _, name in socket.if_nameindex() if not name.startswith(_LOCAL_INTERFACES)]
    hosts = [towards(_ANYWHERE_IPV4), *map(of_interface, names), towards(_ANYWHERE_IPV6)]
    return list(dict.fromkeys(filter(None, hosts)))[:4]


def of_interface(name: str) -> str | None:
    """Returns the IPv4 address of a network interface, or else its global IPv6 address."""
    with contextlib.suppress(OSError), socket.socket() as probe:
        request = fcntl.ioctl(probe, _SIOCGIFADDR, os.fsencode(name).ljust(40, b"\0"))
        return socket.inet_ntoa(request[20:24])
    with contextlib.suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text("utf-8").splitlines():
            digits, _, _, scope, _, interface = line.split()
            if interface == name and scope == _GLOBAL_SCOPE:
                return str(ipaddress.IPv6Address(int(digits, 16)))
    return None


def towards(host: str) -> str | None:
    """Returns this machine's address on the route to a host, or None for loopback or no route."""
    try:
        infos = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)
    except OSError, ValueError:
        return None
    for family, kind, _, _, address in sorted(infos, key=lambda info: info[0] != socket.AF_INET):
        with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
            probe.connect(address)
            source: str = probe.getsockname()[0]
            return None if ipaddress.ip_address(source).is_loopback else source
    return None


def directory_for_socket(prefix: str) -> Path:
    """Makes a private directory, in /tmp if the path of its "socket" would else be too long."""
    directory = Path(tempfile.mkdtemp(prefix=prefix)).absolute()
    if len(os.fsencode(directory / "socket")) <= _SOCKET_PATH_BYTES_MAX:
        return directory
    directory.rmdir()
    return Path(tempfile.mkdtemp(prefix=prefix, dir="/tmp"))
