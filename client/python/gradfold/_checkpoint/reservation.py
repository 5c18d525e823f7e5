"""Memory that the server keeps for parts that a training creates later.

The server reserves the memory of a part when the part is created. But a training replaces each
state by the next one. Another job could take the memory in between. So a part without nodes
asks for this memory with `reserve_bytes`. It survives a restart of the server. The sizes follow the
formula of gradfoldd(8).
"""

from gradfold._checkpoint.server_store import CHUNK, UNDER_WAY
from gradfold._client.client import Client
from gradfold._client.job import Part

SMALL = 1 << 20  # bytes for small differences, such as between two versions of a state
_NODE = 2 << 10  # the most bytes that a node needs in the server's lists


def version_bytes(size: int) -> int:
    """The memory of a version of a Store that has so many bytes."""
    return size + min(size, UNDER_WAY * CHUNK) + 4 * _NODE * (size // CHUNK)


class Reservation:
    """The reservation of one job on one server. All processes of the job share it."""

    def __init__(self, client: Client, part: Part):
        self._client, self._part = client, part

    def require(self, size: int) -> None:
        """Increases the reservation to so many bytes, or raises ResourceExhausted."""
        self._client.create_job(
            self._part, [], 1, retain_rounds=1, internal=True, reserve_bytes=size + SMALL
        )
