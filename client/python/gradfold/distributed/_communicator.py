"""Sums and moves bytes between the workers of one group, through the servers.

1. A collective consists of steps. A step is one round of a part: see _chunking. The first step also
   has a round of the part "calls", which sums a hash of the call. So different calls are noticed,
   and the dashboard has one round for each collective. Large steps are sharded over the summing
   servers, with a part on each. All other parts are on the main server.
2. All parts are in memory only, so that no step waits for a disk. The library repeats requests
   after a lost connection. If a server has lost a part, the collective fails on all workers.
3. A step also fails if a worker has left before it: see _roster.
"""

import contextlib
import hashlib
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._client.arrays import NUMPY
from gradfold._client.deadline import NO_ANSWER, POLL
from gradfold._client.job import Node, Part
from gradfold._client.metrics import logged
from gradfold.distributed._chunking import Cut, Kind, Layout, node_bytes, nodes_of, rounds_of
from gradfold.distributed._error_feedback import Bucket, Buckets
from gradfold.distributed._flow_control import Window
from gradfold.distributed._pipeline import Arrays, Chunk, Rounds, Server, ServerLost, place
from gradfold.distributed._roster import Roster
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

_CALLS = Kind("calls", "i64", "sum", True)

Bytes = NDArray[np.uint8]


class Mismatch(Exception):
    """The workers make different calls."""


class _Round(NamedTuple):
    kind: Kind
    push: Arrays
    pull: Arrays
    weight: int = 1
    scalars: Mapping[str, float] = {}  # for the dashboard
    nodes: Sequence[Node] = ()  # by default those of _chunking
    is_compressed: bool = False


class Communicator:
    """The steps of some ranks of a group. Not thread-safe.

    Args:
        name: Equal on all workers, and unique in the group.
        workers: {rank: its name in messages}, in the order of the workers.
        lanes: See Layout.
        is_shown: The dashboard shows the collectives of this communicator.
        servers: For large steps. By default the main server.
        is_colocated: All workers share memory with the servers.
    """

    def __init__(
        self,
        roster: Roster,
        name: str,
        worker: int,
        workers: Mapping[int, str],
        lanes: int,
        is_shown: bool = False,
        servers: Sequence[Server] = (),
        is_colocated: bool = False,
    ):
        self._roster, self._client, self._name = roster, roster.client, name
        self._worker, self._ranks, self._names = worker, list(workers), list(workers.values())
        self._servers = servers or [Server(self._client)]
        self._is_shown, self._is_colocated = is_shown, is_colocated and len(self._servers) == 1
        self._layout, self._window = Layout(lanes, len(self._servers), self._is_colocated), Window()
        self._parts: dict[Kind, Rounds] = {}
        self._buffer: Bytes | None = None  # for the pushes of one step
        self._buckets = Buckets(len(self._servers), len(workers))
        self._steps = 0
        if is_shown:  # the dashboard keeps showing the job
            roster.kept.add(self._part_name(_CALLS))

    def leave(self) -> None:
        """Releases the memory. Further steps of the other workers fail."""
        self._buffer = None
        self._parts.clear()
        self._roster.leave(self._name, len(self._ranks), self._steps, self._servers)

    # -- Collectives ------------------------------------------------------------------------------

    def exchange(
        self,
        call: str,
        wait: Wait,
        kind: Kind = _CALLS,
        lengths: Sequence[int] = (),
        sent: Mapping[int, Bytes] | None = None,
        received: Mapping[int, Bytes] | None = None,
        weight: int = 1,
    ) -> None:
        """Sums the chunks that the workers send. Raises Mismatch or Failure.

        call:           must be equal on all workers, and must determine `kind` and `lengths`
        lengths:        bytes of each chunk
        sent, received: {number of a chunk: its bytes}; a chunk may be summed in place"""
        first = [self._round_of(call)]
        for cuts in rounds_of(kind, self._layout, tuple(lengths)) if any(lengths) else []:
            self._move(first, kind, cuts, sent or {}, received or {}, weight, wait)
            first = []
        if first:
            self._step(first, wait)

    def average(
        self, call: str, wait: Wait, bucket: Bucket, gradient: NDArray[np.float32], weight: int
    ) -> None:
        """Replaces a gradient by the compressed mean of all workers. Raises as exchange()."""
        state, unused = self._buckets.use(bucket, gradient.size)
        compressor, order = state.compressor, range(len(state.nodes) - 1, -1, -1)
        compressor.encode(gradient)
        self._step(
            [
                self._round_of(call),
                _Round(
                    state.kind,
                    dict(zip(order, compressor.sent)),
                    dict(zip(order, compressor.received)),
                    weight,
                    nodes=state.nodes,
                    is_compressed=True,
                ),
            ],
            wait,
        )
        compressor.decode(gradient)
        state.is_spoiled = state.spikes.update([gradient])
        for kind in unused:  # only now have all workers left these parts
            self._forget(kind)

    def _round_of(self, call: str) -> _Round:
        digest = int.from_bytes(hashlib.sha256(call.encode()).digest()[:5], "little")
        return _Round(
            _CALLS,
            {0: np.array([digest])},
            {0: np.empty(1, np.int64)},
            scalars=logged.take() if self._is_shown else {},
            nodes=[Node("calls", (1,), "i64", auxiliary=True)],
        )

    def _move(
        self,
        first: list[_Round],
        kind: Kind,
        cuts: list[Cut],
        sent: Mapping[int, Bytes],
        received: Mapping[int, Bytes],
        weight: int,
        wait: Wait,
    ) -> None:
        dtype = NUMPY[kind.dtype]
        push, pull, ends = {}, {}, []
        room = self._room(kind, sum(end - begin for chunk, begin, end, _ in cuts if chunk in sent))
        for chunk, begin, end, node in cuts:
            if chunk in sent:
                data, copy, room = sent[chunk][begin:end], room[: end - begin], room[end - begin :]
                # A sum may overwrite its input, which a retry needs. Moved bytes do not change.
                can_borrow = kind.reduction == "move" and not self._is_colocated
                if can_borrow and data.size == copy.size and data.view(dtype).flags.aligned:
                    push[node] = data.view(dtype)
                else:
                    copy[: data.size], copy[data.size :] = data, 0
                    push[node] = copy.view(dtype)
            if chunk in received:
                target = received[chunk][begin:end]
                if target.size < end - begin:
                    ends.append((target, np.empty(end - begin, np.uint8)))
                    target = ends[-1][1]
                pull[node] = target.view(dtype)
        self._step([*first, _Round(kind, push, pull, weight)], wait)
        for target, padded in ends:
            target[:] = padded[: target.size]

    def _room(self, kind: Kind, nbytes: int) -> Bytes:
        """Memory for the pushes of a step, which a server on this machine reads directly."""
        if kind.is_small or not nbytes:
            return np.empty(nbytes, np.uint8)
        if self._buffer is None or self._client.is_stale(self._buffer):
            largest = sum(node_bytes(kind._replace(dtype="f16"), self._layout))  # the most nodes
            self._buffer = self._client.buffer(largest // 4 + 1, "i32").view(np.uint8)
        return self._buffer

    def _step(self, rounds: list[_Round], wait: Wait) -> None:
        try:
            is_same = self._run(rounds, wait)
        except ServerLost as loss:
            cause = self._roster.report(loss)
            raise Failure(f"{wait.who} cannot finish {wait.call}: {cause}") from None
        self._steps += 1
        wait.progress()
        if not is_same:
            raise Mismatch

    def _run(self, rounds: list[_Round], wait: Wait) -> bool:
        """Makes one step. Returns False if the calls differ."""
        try:
            for round_ in rounds:
                self._send(round_, self._create(round_, wait))
            for round_ in rounds:
                self._receive(round_, self._parts[round_.kind], wait)
                if round_.kind == _CALLS and _number(round_.pull) != _number(round_.push) * len(
                    self._names
                ):
                    return False
            return True
        finally:
            for round_ in rounds:
                if round_.kind in self._parts:
                    self._parts[round_.kind].cancel()

    def _check_roster(self, wait: Wait) -> None:
        """Raises Failure or ServerLost if the current step cannot end."""
        rank = self._roster.first_to_leave(self._name, self._ranks, self._steps)
        if rank is not None:
            raise Failure(
                f"{wait.who} cannot finish {wait.call}: {self._names[self._ranks.index(rank)]} has "
                "ended or has destroyed the process group. Its output tells whether it has "
                "failed or was stopped. If not, it makes fewer calls than this rank"
            )

    def _is_streamed(self, round_: _Round) -> bool:
        """True: the sums of the first nodes arrive while the last ones are pushed."""
        return round_.is_compressed or not (
            round_.kind.is_small or round_.kind.reduction == "move" or self._is_colocated
        )

    def _is_viewed(self, round_: _Round) -> bool:
        """True: the sums are copied from memory of the server, not through a socket."""
        return self._is_colocated and not round_.kind.is_small and not self._is_streamed(round_)

    def _send(self, round_: _Round, part: Rounds) -> None:
        if self._is_streamed(round_):
            part.send(
                (Chunk(node, array, round_.pull.get(node)) for node, array in round_.push.items()),
                round_.weight,
            )
            part.finish({}, {})
        else:
            part.finish(
                round_.push,
                round_.pull,
                weight=round_.weight,
                scalars=round_.scalars,
                view=self._is_viewed(round_),
            )

    def _receive(self, round_: _Round, part: Rounds, wait: Wait) -> None:
        while not part.wait(TICK):
            self._check_roster(wait)
            if part.is_moving:
                wait.progress()
            wait.tick(lambda: self._missing(part))
        sums = part.results()
        if self._is_viewed(round_):
            for node, target in round_.pull.items():
                np.copyto(target, sums.arrays[node])  # type: ignore[arg-type]
        part.next()

    # -- Parts ------------------------------------------------------------------------------------

    def _create(self, round_: _Round, wait: Wait) -> Rounds:
        kind, workers = round_.kind, len(self._names)
        while kind not in self._parts:
            nodes = round_.nodes or nodes_of(
                kind, self._layout, workers * self._is_streamed(round_)
            )
            servers = [Server(self._client)] if kind.is_small else self._servers
            made = Rounds(
                servers,
                nodes,
                self._worker,
                workers,
                place(nodes, reversed(range(len(nodes))), servers),
                self._window,
                pushed_once=kind.reduction == "move",
                non_finite="propagate",
                reduction="mean" if kind.reduction == "mean" else "sum",
                error_feedback=round_.is_compressed,
                internal=not (self._is_shown and kind == _CALLS),
            )
            try:
                made.begin(
                    lambda number: Part(self._roster.job, self._part_name(kind), number),
                    CALL_SECONDS,
                )
                self._parts[kind] = made
            except NO_ANSWER:
                self._check_roster(wait)
                wait.tick(self._silent)
                time.sleep(POLL)
        return self._parts[kind]

    def _forget(self, kind: Kind) -> None:
        with contextlib.suppress(*NO_ANSWER):
            if kind in self._parts:
                self._parts.pop(kind).delete(CALL_SECONDS)

    def _part_name(self, kind: Kind) -> str:
        return f"{self._roster.prefix}{self._name}.{kind.name}"

    def _missing(self, part: Rounds) -> str:
        """Names the workers or the server for which the current round waits."""
        with contextlib.suppress(errors.Error):
            others = set(range(len(self._names))) - {self._worker}
            if absent := {
                worker
                for round_ in part.newest(CALL_SECONDS)
                if round_.round == part.round
                for worker in others.difference(round_.final_workers)
            }:
                return self._list(sorted(absent))
        return self._silent()

    def _silent(self) -> str:
        """Names a server that does not answer."""
        for server in self._servers:
            try:
                server.client.ping(1.0, Part(self._roster.job, "", server.number))
            except errors.Error:
                return f"the server {server.client.address}"
        return f"the server {self._client.address}"

    def _list(self, workers: Sequence[int]) -> str:
        more = f" and {len(workers) - 8} more" if len(workers) > 8 else ""
        return " and ".join(self._names[worker] for worker in workers[:8]) + more


def _number(arrays: Arrays) -> int:
    return int(np.asarray(arrays[0])[0])
