"""The servers that sum for a group, and the size of each one's shard.

With n machines that have a server each, and k dedicated servers, the sizes are those of BytePS
(Jiang et al., OSDI 2020): all links get the same load. From k = n on, only dedicated servers sum.
"""

import functools
import json
import os
from collections.abc import Sequence

from gradfold._client import env
from gradfold._client.client import Client
from gradfold.distributed._pipeline import Server

_CONNECT_SECONDS = 30.0


def client_of(address: str | None, token: str | None = None) -> Client:
    """All groups of a process share a connection."""
    return _client(address, token, os.getpid())


@functools.cache
def _client(address: str | None, token: str | None, _process: int) -> Client:
    return Client(address, token=token, connect_timeout=_CONNECT_SECONDS)


def shard_weights(is_dedicated: Sequence[bool]) -> list[int]:
    """Only the ratios of the results count."""
    dedicated = sum(is_dedicated)
    machines = len(is_dedicated) - dedicated
    return [
        max(1, 2 * (machines - 1)) if flag else max(0, machines - dedicated)
        for flag in is_dedicated
    ]


def summing_servers(main: Client) -> list[Server]:
    """Those that `gradfold run` has chosen, or else all servers of the main client."""
    listed = json.loads(os.environ.get(env.SHARD_SERVERS) or "[]")
    weights = shard_weights([server["machine"] is None for server in listed])
    return [
        Server(client_of(server["address"], server["token"]), share=share)
        for server, share in zip(listed, weights)
        if share
    ] or [Server(main, number) for number in range(main.ping().servers)]
