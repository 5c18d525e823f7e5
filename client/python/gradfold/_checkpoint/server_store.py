"""The store: bytes on the server, which other processes can read: the states of trainings.

1. Each version is a part of the job, with one worker and one round. The process that creates the
   part sends the bytes in chunks, and a table with the size of each chunk.
2. A version is complete after the final push.
3. The bytes come as pieces that show the tensors of the training. Each chunk is copied when it is
   sent, so the whole state is never copied.
4. The server moves each chunk from its staging to the sums at once, so it never has a version
   twice. The writer waits for that: it pulls a node without elements that it pushes with the chunk.
"""

import collections
import contextlib
import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._checkpoint.serialization import Pieces, size_of
from gradfold._checkpoint.server_parts import Series
from gradfold._client.client import Client
from gradfold._client.deadline import Deadline, completes
from gradfold._client.job import Job, Node, Part
from gradfold._client.operation import Operation

CHUNK = 1 << 22  # bytes in one push: an interrupted transfer repeats only these
_WORD = 8  # bytes in an element of a node
UNDER_WAY = 5  # chunks that travel at the same time


def _chunks(data: Pieces) -> list[Pieces]:
    """Divides bytes into chunks, without a copy."""
    chunks: list[Pieces] = []
    room = 0
    for piece in data:
        while piece.size:
            if room == 0:
                chunks.append([])
                room = CHUNK
            taken, piece = piece[:room], piece[room:]
            chunks[-1].append(taken)
            room -= taken.size
    return chunks


def _words(chunk: NDArray[Any]) -> NDArray[Any]:
    """The bytes as integers, because sums of integers keep all bits."""
    return (np.pad(chunk, (0, -chunk.size % _WORD)) if chunk.size % _WORD else chunk).view(np.int64)


def _is_complete(version: Job) -> bool:
    return version.open_round > 0 and bool(version.rounds[0].final_workers)


def _require(part: Part, condition: bool) -> None:
    if not condition:
        raise errors.ProtocolError(
            f"cannot load the state of job '{part.job}': gradfold.torch did not write it"
        )


class Store:
    """Keeps versions of some bytes on the server.

    patience: seconds without progress until a transfer fails"""

    def __init__(self, client: Client, versions: Series, patience: float = 300.0):
        self._client, self._versions, self._patience = client, versions, patience

    def send(self, version: int, data: Pieces) -> None:
        """Does nothing if the version exists. is_complete() tells whether it has arrived."""
        chunks = _chunks(data)
        sizes = [size_of(chunk) for chunk in chunks]
        table = np.array(sizes, np.int64)
        shapes = [table.shape, *((-(-size // _WORD),) for size in sizes)]
        nodes = [Node("", shape, "i64", expected=1) for shape in shapes + [(0,)] * len(shapes)]
        arrays = itertools.chain([table], (_words(np.concatenate(chunk)) for chunk in chunks))
        empty = np.empty(0, np.int64)
        under_way = min(_WORD * sum(map(math.prod, shapes)), UNDER_WAY * CHUNK)
        try:
            job = self._client.create_job(
                self._versions[version],
                nodes,
                1,
                retain_rounds=1,
                internal=True,
                round_bytes=under_way,
            )
        except errors.AlreadyExists:
            return
        if not job.created:
            return
        with contextlib.suppress(errors.NotFound, errors.StaleRound):  # deleted, or closed
            self._transfer(
                "sends",
                sum(sizes),
                (
                    self._client.push_pull_async(
                        job,
                        0,
                        0,
                        i,
                        {i: array, len(shapes) + i: empty},
                        [len(shapes) + i],
                        final=i == len(sizes),
                        timeout=self._patience,
                    )
                    for i, array in enumerate(arrays)
                ),
            )

    def _transfer(self, does: str, length: int, operations: Iterator[Operation[Any]]) -> None:
        """Runs operations, a few at a time. If one fails, cancels the others."""
        under_way: collections.deque[Operation[Any]] = collections.deque()
        patience = Deadline(self._patience)
        try:
            for complete in itertools.count():
                under_way.extend(itertools.islice(operations, UNDER_WAY - len(under_way)))
                if not under_way:
                    return
                while not completes(under_way[0], 1.0):
                    patience.report(
                        f"this process {does} the state of a training: "
                        f"{complete * CHUNK // 10**6} of {length // 10**6} MB"
                    )
                under_way.popleft().wait()
        finally:
            for operation in under_way:
                operation.cancel()

    def receive(self, version: int) -> NDArray[Any] | None:
        """Returns the bytes of a version. Returns None if they are not complete."""
        part = self._versions[version]
        with contextlib.suppress(errors.NotFound):
            job = self._client.describe(part)
            if _is_complete(job):
                # Only nodes with sums count for the server's memory. Others can have any size.
                _require(
                    part,
                    all(node.requires_grad and node.dtype == "i64" for node in job.nodes)
                    and any(
                        len(node.shape) == 1 and node.shape[0] < len(job.nodes)
                        for node in job.nodes[:1]
                    ),
                )
                sizes = self._client.pull(job, 0, [0])[0]
                shapes = [(-(-size // _WORD),) for size in sizes.tolist()]
                _require(
                    part,
                    shapes == [node.shape for node in job.nodes[1 : len(sizes) + 1]]
                    and not (sizes[:-1] % _WORD).any()
                    and bool((sizes > 0).all()),
                )
                length = int(sizes.sum())
                data = np.empty(-(-length // _WORD), np.int64)
                chunks = np.split(data, sizes.cumsum()[:-1] // _WORD)
                self._transfer(
                    "reads",
                    length,
                    (
                        self._client.pull_async(part, 0, {node: chunk}, timeout=self._patience)
                        for node, chunk in enumerate(chunks, 1)
                    ),
                )
                return data.view(np.uint8)[:length]
        return None

    def is_complete(self, version: int) -> bool:
        """True if readers can get the version."""
        with contextlib.suppress(errors.NotFound):
            return _is_complete(self._client.describe(self._versions[version]))
        return False
