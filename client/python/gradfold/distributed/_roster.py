"""Tells the ranks of a group that a rank has left, or that a server has lost the group.

1. The first rank creates the roster together with the group: a part with keys, in the memory of the
   main server. No rank creates it again. So if the roster is missing, the server has lost it.
2. A rank that leaves a communicator writes how many steps it has made, and waits for nobody.
3. A rank that notices the loss of a part writes the error for the other ranks.
4. A rank reads the roster only while a step is slow.
5. The last rank that leaves deletes the parts. So a slow rank still gets its last result.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Sequence

from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.job import Part
from gradfold._client.kv import Values
from gradfold._client.operation import Operation
from gradfold.distributed._pipeline import Server, ServerLost
from gradfold.distributed._watchdog import CALL_SECONDS

PREFIX = "c10d."  # of the names of all parts
_LOST = "lost"  # the key with the address of a server that has lost a part
_GROUP = "group"  # in a key, in place of a communicator: the rank has left all communicators


def delete_parts(server: Server, job: str, is_unused: Callable[[str], bool]) -> None:
    """Deletes the parts of a job for whose names `is_unused` returns True."""
    with contextlib.suppress(errors.NotFound):
        names = server.client.parts(Part(job, "", server.number), CALL_SECONDS)
        for name in filter(is_unused, names):
            with contextlib.suppress(errors.NotFound):
                server.client.delete_job(Part(job, name, server.number), CALL_SECONDS)


class Roster:
    """One rank's access to the roster. Each communicator may use it from its own thread.

    Args:
        client: Of the main server.
        group: A name that is equal on all ranks, and was never used before in the job.

    Attributes:
        kept: The names of the parts that stay after the end of the group.
    """

    def __init__(self, client: Client, job: str, group: str, rank: int):
        self.client, self.job, self.rank = client, job, rank
        self.prefix = f"{PREFIX}{group}."
        self.kept: set[str] = set()
        self._part = Part(job, f"{self.prefix}roster")
        self._reads: dict[str, Operation[tuple[int, Values]]] = {}  # by communicator
        self._has_failed = False  # a key of this rank may be missing

    def create(self) -> None:
        self.client.create_job(
            self._part, [], 1, retain_rounds=1, durability="memory", internal=True
        )

    def first_to_leave(self, communicator: str, ranks: Sequence[int], steps: int) -> int | None:
        """Returns the first of `ranks` that has left after at most `steps` steps, or None.

        Does not wait: a call uses the answer to the request of an earlier call.

        Raises:
            ServerLost: A server has lost parts of the group.
        """
        if communicator not in self._reads:
            self._reads[communicator] = self.client.read_async(self._part, timeout=math.inf)
        if not self._reads[communicator].done:
            return None
        try:
            _, keys = self._reads.pop(communicator).wait()
        except (errors.NotFound, errors.Unavailable):
            raise ServerLost(self.client.address) from None
        if _LOST in keys:
            raise ServerLost((keys[_LOST][1] or b"").decode())
        by_version = {}
        for rank in ranks:
            entry = keys.get(f"{communicator}/{rank}") or keys.get(f"{_GROUP}/{rank}")
            if entry and int(entry[1] or 0) <= steps:
                by_version[entry[0]] = rank
        return by_version[min(by_version)] if by_version else None

    def report(self, loss: ServerLost) -> ServerLost:
        """Tells the other ranks. Returns the loss of the main server instead, if there is one."""
        with contextlib.suppress(errors.Error):
            try:
                self.client.put(
                    self._part, _LOST, loss.address.encode(), if_version=0, timeout=CALL_SECONDS
                )
            except errors.NotFound:
                return ServerLost(self.client.address)
        return loss

    def leave(self, communicator: str, size: int, steps: int, servers: Iterable[Server]) -> None:
        """Leaves a communicator of `size` ranks. The last rank deletes its parts on `servers`."""
        if read := self._reads.pop(communicator, None):
            read.cancel()
        if self._sign_out(communicator, size, steps):
            for server in servers:
                self._delete(server, f"{self.prefix}{communicator}.")

    def close(self, size: int) -> None:
        """Leaves the group of `size` ranks, after all communicators that this rank has used."""
        if self._sign_out(_GROUP, size, 0):
            self._delete(Server(self.client), self.prefix)

    def _sign_out(self, name: str, size: int, steps: int) -> bool:
        """Returns True if no rank needs the parts any more."""
        if self._has_failed:
            return False
        try:
            self.client.put(self._part, f"{name}/{self.rank}", b"%d" % steps, timeout=CALL_SECONDS)
            _, keys = self.client.read(self._part, f"{name}/", timeout=CALL_SECONDS)
        except errors.NotFound:
            return True
        except errors.Error:
            self._has_failed = True
            return False
        return len(keys) == size

    def _delete(self, server: Server, prefix: str) -> None:
        with contextlib.suppress(errors.Error):
            delete_parts(
                server, self.job, lambda name: name.startswith(prefix) and name not in self.kept
            )
