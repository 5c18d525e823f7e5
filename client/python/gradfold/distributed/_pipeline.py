"""How buckets of gradients travel between the backend and the servers.

A bucket is a set of arrays, one for each of some nodes. `Rounds` pushes buckets and pulls their
sums:

1. Large arrays are cut into chunks, and each chunk is a node. place() gives each node to a server.
   An exact sum is the same on any server.
2. Workers send the chunks in the same order, as a rule. A server answers the pull of a chunk as
   soon as all workers have pushed it.
3. A worker sends the next chunks when the sums of earlier ones have come: see _flow_control. The
   worker that has sent least gets all its sums, so that the workers cannot deadlock.
4. If no sum comes for a while, a worker is late, lacks a gradient, or has another order. Then the
   chunks in flight no longer count against the window.
5. Last, each server gets a final push. Its pull is complete when the round is closed.

Parts are in memory only, so that no step waits for a disk. If a server loses a part, results()
raises ServerLost.
"""

import collections
import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import (
    Any,
    NamedTuple,
)

from gradfold import errors
from gradfold._client.arrays import Array, empty, outline
from gradfold._client.client import Client
from gradfold._client.job import Job, Node, Part, Round
from gradfold._client.operation import Operation, PullResult, wait_any
from gradfold.distributed._flow_control import Window

CHUNK_BYTES = 32 << 10
_CHUNKS = 512  # on one server; a larger model has larger chunks
_STRIPES = 6  # that fit into the window
_ALIGNMENT = 2048  # elements; chunks begin with a block of quantization
_ASK_SECONDS = 1.0  # without a sum, after which the servers are asked whether they were restarted

Arrays = Mapping[int, Array]


class ServerLost(Exception):
    """A server no longer has a part, or the pushes that it had accepted."""

    def __init__(self, address: str):
        super().__init__(
            f"the server {address} has lost the data of the process group, probably in a restart. "
            "Start all ranks again from a checkpoint"
        )
        self.address = address


class Server(NamedTuple):
    """number: of the parts that the client has on this server; share: its part of all bytes"""

    client: Client
    number: int = 0
    share: float = 1.0


def bytes_of(node: Node) -> int:
    return outline(node.shape, node.dtype).nbytes


def chunk_bytes(total_bytes: int, servers: int) -> int:
    return max(CHUNK_BYTES, total_bytes // (_CHUNKS * servers))


def cut(elements: int, dtype: str, nbytes: int) -> list[int]:
    """The lengths of the chunks of an array. A chunk has about so many bytes."""
    length = _ALIGNMENT * max(1, round(nbytes / outline((_ALIGNMENT,), dtype).nbytes))
    return [min(length, elements - first) for first in range(0, max(1, elements), length)]


def place(nodes: Sequence[Node], order: Iterable[int], servers: Sequence[Server]) -> list[int]:
    """Returns the server of each node. In the order of sending, each server always has about its
    share of the bytes. Nodes that the order omits are on the first server."""
    places, given = [0] * len(nodes), [0] * len(servers)
    for node in order:
        size = bytes_of(nodes[node])
        _, places[node] = min(
            ((given[i] + size) / server.share, i) for i, server in enumerate(servers)
        )
        given[places[node]] += size
    return places


class Chunk(NamedTuple):
    """The array that is pushed to a node, and the array for its sum. Either may be None."""

    node: int
    push: Array | None
    into: Array | None


class _Shard:
    """The nodes of one server. ids: {number among all nodes: id in the part}"""

    def __init__(self, server: Server, all_nodes: Sequence[Node], mine: Sequence[int]):
        self.client, self.number = server.client, server.number
        self.nodes = [all_nodes[node] for node in mine]
        self.ids = {node: i for i, node in enumerate(mine)}
        self.numbers = list(mine)
        if all(node.expected for node in self.nodes):
            self.nodes.append(Node("", (), "i32", auxiliary=True))
        # The sum of this node is complete only when the round is closed.
        _, self.end = min(
            (math.prod(node.shape), i) for i, node in enumerate(self.nodes) if not node.expected
        )
        self.part: Any = None
        self.started_us = 0

    def own(self, arrays: Arrays) -> dict[int, Array]:
        return {self.ids[node]: array for node, array in arrays.items() if node in self.ids}


class _Stripe(NamedTuple):
    """Chunks that are sent at the same time, in one operation for each server."""

    nbytes: int
    operations: list[Operation[Any]]


class Rounds:
    """The buckets of one worker in the rounds of a part on each server.

    places:      of place(); by default the first server has all nodes
    pushed_once: only one worker pushes to each node, so that the parts need less memory
    rules:       of Client.create_job()"""

    def __init__(
        self,
        servers: Sequence[Server],
        nodes: Sequence[Node],
        worker: int,
        world_size: int,
        places: Sequence[int] | None = None,
        window: Window | None = None,
        pushed_once: bool = False,
        **rules: Any,
    ):
        self._pushed_once = pushed_once
        self._worker, self._world_size, self._rules = worker, world_size, rules
        self._places = places or [0] * len(nodes)
        self.shares = [
            _Shard(server, nodes, [n for n, at in enumerate(self._places) if at == i])
            for i, server in enumerate(servers)
        ]
        self._window = window or Window()
        self._waiting: collections.deque[Chunk] = collections.deque()
        self._weight = 1
        self._most_bytes = sys.maxsize  # of a push
        self._in_window: collections.deque[_Stripe] = collections.deque()
        self._outside: collections.deque[Operation[Any]] = (
            collections.deque()
        )  # not complete, as far as known
        self._sent: list[tuple[_Shard, Operation[Any]]] = []
        self._unpushed: dict[int, Array] = {}  # arrays for the sums of nodes that were not pushed
        self._last: Callable[[], None] | None = None  # sends the final pushes
        self._stalls = 0  # since the last sum; each doubles the window
        self._last_sum = self._asked = -math.inf
        self._quiet_since = 0.0  # the last sum, or the first push after a pause
        self._failure: ServerLost | None = None
        self.round = 0

    def begin(self, part_of: Callable[[int], Part], timeout: float | None = None) -> None:
        """Creates the parts, unless another worker has.

        part_of: takes the number of a server"""
        for i, share in enumerate(self.shares):
            part, began = part_of(share.number), time.monotonic()
            server = share.client.ping(timeout, part)
            share.started_us = server.started_us
            self._most_bytes = min(self._most_bytes, server.max_body_bytes)
            self._window.see_round_trip(i, time.monotonic() - began)
            share.part = share.client.create_job(
                part,
                share.nodes,
                self._world_size,
                retain_rounds=1,
                durability="memory",
                round_bytes=self._pushed_once * sum(map(bytes_of, share.nodes)),
                timeout=timeout,
                **self._rules,
            )

    def delete(self, timeout: float) -> None:
        """Deletes the parts, unless another worker has."""
        for share in self.shares:
            with contextlib.suppress(errors.NotFound):
                share.client.delete_job(share.part.part, timeout)

    # -- Sending. Arrays must not change until the round is complete or cancelled. -----------------

    def send(self, chunks: Iterable[Chunk], weight: int) -> None:
        """Begins to send a bucket, and does not wait. Its nodes must expect all workers.

        weight: the same for all buckets of a round"""
        self._weight = weight
        for chunk in chunks:
            if chunk.push is not None:
                self._waiting.append(chunk)
            elif chunk.into is not None:
                self._unpushed[chunk.node] = chunk.into
        self.advance()

    def finish(self, push: Arrays, into: Arrays, **options: Any) -> None:
        """Sends these arrays after all buckets, in the final pushes. Does not wait.

        options: of Client.push_pull_async()"""
        into = {**self._unpushed, **into} if self._unpushed else into

        def last() -> None:
            for share in self.shares:
                is_whole = len(self.shares) == 1
                mine = into if is_whole else share.own(into)
                end = share.nodes[share.end]
                self._outside.append(
                    self._start(
                        share,
                        push if is_whole else share.own(push),
                        mine or {share.end: empty(end.shape, end.dtype)},
                        final=True,
                        **options,
                    )
                )

        self._last, self._asked = last, time.monotonic()
        self.advance()

    def advance(self) -> None:
        """Sends what fits into the window. Does not wait."""
        while self._in_window and all(
            operation.done for operation in self._in_window[0].operations
        ):
            self._see_sum()
            self._window.see_arrival(
                self._in_window.popleft().nbytes, self._quiet_since, is_full=bool(self._waiting)
            )
        room = self._limit - sum(stripe.nbytes for stripe in self._in_window)
        while self._waiting and room > 0:
            room -= self._send_stripe()
        if self._last and not self._waiting:
            last, self._last = self._last, None
            last()

    @property
    def _limit(self) -> int:
        return self._window.bytes << self._stalls

    def _send_stripe(self) -> int:
        """Returns the pushed bytes."""
        arrays: dict[int, Any] = collections.defaultdict(lambda: ({}, {}))
        nbytes = 0
        while self._waiting and nbytes < self._limit // _STRIPES:
            node, push, into = self._waiting[0]
            assert push is not None
            if 0 < nbytes > self._most_bytes - push.nbytes:
                break
            self._waiting.popleft()
            share = self._places[node]
            pushes, pulls = arrays[share]
            pushes[self.shares[share].ids[node]] = push
            if into is not None:
                pulls[self.shares[share].ids[node]] = into
            nbytes += push.nbytes
        if not self._in_window:
            self._quiet_since = time.monotonic()
        self._in_window.append(
            _Stripe(
                nbytes,
                [
                    self._start(self.shares[share], *both, final=False, weight=self._weight)
                    for share, both in arrays.items()
                ],
            )
        )
        return nbytes

    def _start(self, share: _Shard, push: Arrays, into: Arrays, **options: Any) -> Operation[Any]:
        head = share.part, self.round, self._worker, len(self._sent)
        operation: Operation[Any]
        if into:
            operation = share.client.push_pull_async(*head, push, into, timeout=math.inf, **options)
        else:
            operation = share.client.push_async(*head, push, timeout=math.inf, **options)
        self._sent.append((share, operation))
        return operation

    @property
    def is_moving(self) -> bool:
        """True if the sums of chunks have come lately."""
        return time.monotonic() < self._last_sum + _ASK_SECONDS

    # -- Waiting ----------------------------------------------------------------------------------

    def wait(self, seconds: float) -> bool:
        """Goes on sending. Returns True when all is complete or has failed, and False after
        `seconds`. Call finish() first."""
        end = time.monotonic() + seconds
        while not self._failure:
            while self._outside and self._outside[0].done:
                self._outside.popleft()
                self._see_sum()
            self.advance()
            if not self._in_window and not self._outside:
                break
            stall = self._quiet_since + self._window.stall_seconds if self._waiting else math.inf
            if time.monotonic() >= stall:
                self._stall()
                continue
            oldest = self._in_window[0].operations if self._in_window else [self._outside[0]]
            if not _completes(oldest, min(end, stall)) and time.monotonic() >= end:
                self._ask()
                return bool(self._failure)
        return True

    def _see_sum(self) -> None:
        self._quiet_since = self._last_sum = time.monotonic()
        self._stalls = 0

    def _stall(self) -> None:
        while self._in_window:
            self._outside += self._in_window.popleft().operations
        self._stalls += 1
        self._window.pause()

    def _ask(self) -> None:
        """A restarted server has lost pushes that it had accepted. If a late worker has created the
        part anew, no operation fails, and the round never closes."""
        now = time.monotonic()
        if now > max(self._quiet_since, self._asked) + _ASK_SECONDS:
            for share in self.shares:
                with contextlib.suppress(errors.Error):
                    server = share.client.ping(_ASK_SECONDS, share.part.part)
                    if server.started_us != share.started_us:
                        self._failure = ServerLost(share.client.address)
            self._asked = time.monotonic()

    # -- Results ----------------------------------------------------------------------------------

    def results(self) -> PullResult:
        """All sums of the round, by the numbers of their nodes. Raises the first error."""
        if self._failure:
            raise self._failure.with_traceback(None)
        pulls = []
        for share, operation in self._sent:
            try:
                result = operation.wait()
            except (errors.NotFound, errors.FutureRound, errors.Unavailable) as error:
                raise ServerLost(share.client.address) from error
            if type(result) is tuple:
                # A part that a late worker has created again lacks the first pushes of the others.
                counts = result[1].contributions
                if any(count < share.nodes[i].expected for i, count in counts.items()):
                    raise ServerLost(share.client.address)
                pulls.append((share, result[1]))
        return self._joined(pulls)

    def _joined(self, pulls: list[tuple[_Shard, Any]]) -> PullResult:
        if len(pulls) == len(self.shares) == 1:
            return pulls[0][1]  # type: ignore[no-any-return]
        joined = PullResult(self.round, "closed", {}, {}, {})
        for share, pulled in pulls:
            for i in pulled.arrays.keys() - {len(share.numbers)}:
                node = share.numbers[i]
                joined.arrays[node], joined.weights[node] = pulled.arrays[i], pulled.weights[i]
                joined.contributions[node] = pulled.contributions[i]
        return joined

    def newest(self, timeout: float) -> list[Round]:
        """Asks each server for its open round."""
        jobs: list[Job] = [share.client.describe(share.part, timeout) for share in self.shares]
        return [job.rounds[-1] for job in jobs]

    def cancel(self) -> None:
        """Forgets the buckets of this round. The servers may have accepted them."""
        for _, operation in self._sent:
            operation.cancel()
        self._sent, self._unpushed = [], {}
        self._waiting.clear()
        self._in_window.clear()
        self._outside.clear()
        self._last = self._failure = None
        self._last_sum = -math.inf
        self._stalls = 0
        self._window.pause()

    def next(self) -> None:
        self.cancel()
        self.round += 1


def _completes(operations: Iterable[Operation[Any]], until: float) -> bool:
    """The operations may belong to different clients."""
    with contextlib.suppress(TimeoutError):
        for operation in operations:
            if not operation.done:
                wait_any([operation], max(0.0, until - time.monotonic()))
        return True
    return False
