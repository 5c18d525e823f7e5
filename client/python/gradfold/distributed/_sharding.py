"""The servers that sum for a group, and the share of each.

With n machines that have a server each, and k spare machines, the shares are those of BytePS (Jiang
et al., OSDI 2020): they give the same load to all links. From k = n on, only spare machines sum.
"""

import functools
import json
import os
from collections.abc import Sequence

from gradfold._client.client import Client
from gradfold.distributed._pipeline import Server

_CONNECT_SECONDS = 30.0


def client_of(address: str | None, token: str | None = None) -> Client:
    """All groups of a process share a connection."""
    return _client(address, token, os.getpid())


@functools.lru_cache(maxsize=None)
def _client(address: str | None, token: str | None, _process: int) -> Client:
    return Client(address, token=token, connect_timeout=_CONNECT_SECONDS)


def shares_of(is_spare: Sequence[bool]) -> list[int]:
    """Only the ratios of the results count."""
    spare = sum(is_spare)
    machines = len(is_spare) - spare
    return [max(1, 2 * (machines - 1)) if one else max(0, machines - spare) for one in is_spare]


def summing_servers(main: Client) -> list[Server]:
    """Those that `gradfold run` has chosen, or else all servers of the main client."""
    listed = json.loads(os.environ.get("GRADFOLD_SHARD_SERVERS") or "[]")
    shares = shares_of([one["machine"] is None for one in listed])
    return [
        Server(client_of(one["address"], one["token"]), share=share)
        for one, share in zip(listed, shares)
        if share
    ] or [Server(main, number) for number in range(main.ping().servers)]
