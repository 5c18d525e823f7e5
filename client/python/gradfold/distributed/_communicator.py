"""Sums and moves bytes between the workers of one group, through the servers.

1. A collective consists of steps. A step is one round of a part: see _chunking. The first step also
   has a round of the part "calls", which sums a hash of the call. So different calls are noticed,
   and the dashboard has one round for each collective. Large steps are sharded over the summing
   servers, with a part on each. All other parts are on the main server.
2. All parts are in memory only, so that no step waits for a disk. The library repeats requests
   after a lost connection. But a restarted server has lost the parts, perhaps when only some
   workers had the result of a step.
3. A step ends only when all workers have pushed. So no worker is more than one step ahead, and each
   keeps the pushes of its last step.
4. After a loss, the workers meet in round 0 of the part "meeting", and tell how many steps they
   have made. Those that are ahead push their last step again. All other parts get new names, from
   random numbers of this meeting. So a round of a part never means two different steps.
5. Each worker always has a pull waiting for round 1 of the meeting. This watch fails if the part is
   lost or deleted, and then the worker comes to a new meeting, also if its script is busy.
6. A worker that leaves calls a meeting, too. So it stays until all have the last result, and the
   others know at once that no further collective can succeed.
7. A compressed mean depends on the residuals of the lost part, so it cannot be made again. In
   step 4, the first worker that is ahead sends its result instead.
"""

import contextlib
import hashlib
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._client.arrays import NUMPY
from gradfold._client.client import Client
from gradfold._client.deadline import NO_ANSWER, POLL
from gradfold._client.job import Node, Part, Round
from gradfold._client.metrics import logged
from gradfold._client.operation import Operation
from gradfold.distributed._chunking import Cut, Kind, Layout, node_bytes, nodes_of, rounds_of
from gradfold.distributed._error_feedback import Bucket, Buckets
from gradfold.distributed._flow_control import Window
from gradfold.distributed._pipeline import Arrays, Chunk, Memory, Rounds, Server, place
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

PREFIX = "c10d."  # of the names of all parts
_CALLS = Kind("calls", "i64", "sum", True)
_GONE = (errors.NotFound, errors.FutureRound)  # the part is lost, or was created anew since
_MEETING_SECONDS = 2.0  # after this time, a worker pushes its row again
_LEAVING_SECONDS = 3.0  # how long a worker that leaves waits for the others

Bytes = NDArray[np.uint8]


class Mismatch(Exception):
    """The workers make different calls."""


class _Lost(Exception):
    """The workers must meet."""


class _Round(NamedTuple):
    kind: Kind
    push: Arrays
    pull: Arrays
    weight: int = 1
    scalars: Mapping[str, float] = {}  # for the dashboard
    nodes: Sequence[Node] = ()  # by default those of _layout
    result: NDArray[np.int32] | None = None  # the memory of `pull`, if the sums are carried


class Communicator:
    """One thread at a time may use a channel. It must call poll() often while it has no work.

    client:   of the main server
    name:     the same on all workers, and never used before in the job
    names:    of the workers, for messages
    lanes:    see Layout
    is_shown: the dashboard shows the collectives of this channel
    servers:  for large steps; by default the main server
    is_colocated:  all workers share memory with the servers"""

    def __init__(
        self,
        client: Client,
        job: str,
        name: str,
        worker: int,
        names: Sequence[str],
        lanes: int,
        is_shown: bool = False,
        servers: Sequence[Server] = (),
        is_colocated: bool = False,
    ):
        self._client, self._worker, self._names = client, worker, names
        self._servers = servers or [Server(client)]
        self._is_shown, self._is_colocated = is_shown, is_colocated and len(self._servers) == 1
        self._layout, self._window = Layout(lanes, len(self._servers), self._is_colocated), Window()
        self._meeting = Part(job, f"{PREFIX}{name}.meeting")
        self._stem, self._suffix = f"{PREFIX}{name}", ""
        self._parts: dict[Kind, Rounds] = {}  # those that this worker has used since the meeting
        self._memory = Memory(client)
        self._buckets = Buckets(len(self._servers), len(names))
        self._steps = 0
        self._last: list[_Round] = []
        self._row: list[int] | None = None  # for the meeting to which this worker is going
        self._deletes = False  # the part of the last meeting may still exist
        self._watch: Operation[Any] | None = None
        self._ahead: list[int] = []  # the workers that have made the step that is repeated now
        self._left: list[int] = []  # the workers that have left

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
        """Replaces a gradient by the mean of all workers, with few bits. Raises as exchange()."""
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
                    result=compressor.result,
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
        """Memory for the pushes of a step. They are copies, because they must outlive the call."""
        if kind.is_small or not nbytes:
            return np.empty(nbytes, np.uint8)
        largest = sum(node_bytes(kind._replace(dtype="f16"), self._layout))  # has the most nodes
        return self._memory.take(largest // 4 + 1).view(np.uint8)

    def _step(self, rounds: list[_Round], wait: Wait) -> None:
        while True:
            with contextlib.suppress(_Lost):
                while not self._catch_up(wait):
                    wait.tick(
                        lambda: self._missing(
                            lambda: self._client.describe(self._meeting, CALL_SECONDS).rounds[-1:],
                            0,
                        )
                    )
                if self._left:
                    raise Failure(
                        f"{wait.who} cannot finish {wait.call}: {self._list(self._left)} has ended "
                        "or has destroyed the process group. Its output tells whether it has "
                        "failed or was stopped. If not, it makes fewer calls than this rank"
                    )
                is_same = self._run(rounds, wait)
                break
        self._steps += 1
        self._last = [
            round_._replace(pull=round_.pull if round_.kind == _CALLS else {})
            for round_ in (rounds if is_same else rounds[:1])
        ]
        wait.progress()
        if not is_same:
            raise Mismatch

    def _run(self, rounds: list[_Round], wait: Wait) -> bool:
        """Makes one step. Returns False if the calls differ."""
        rounds = [self._handover(round_) if self._ahead else round_ for round_ in rounds]
        try:
            for round_ in rounds:
                self._send(round_, self._create(round_, wait))
            for round_ in rounds:
                self._receive(round_, self._parts[round_.kind], wait)
                if round_.kind == _CALLS and _number(round_.pull) != _number(round_.push) * len(
                    self._names
                ):
                    return False
            self._ahead = []
            return True
        except (_Lost, errors.Unavailable, *_GONE):
            self._call_meeting()
            raise _Lost from None
        finally:
            for round_ in rounds:
                if round_.kind in self._parts:
                    self._parts[round_.kind].cancel()

    def _handover(self, round_: _Round) -> _Round:
        """See step 7."""
        if round_.result is None:
            return round_
        return _Round(
            Kind(f"{round_.kind.name}.result", "i32", "move", is_small=True),
            {0: round_.result} if self._worker == self._ahead[0] else {},
            {} if self._worker in self._ahead else {0: round_.result},
            nodes=[Node("", round_.result.shape, "i32", auxiliary=True)],
        )

    def _is_streamed(self, round_: _Round) -> bool:
        """True: the sums of the first nodes arrive while the last ones are pushed."""
        return round_.result is not None or not (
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
        assert self._watch
        while not part.wait(TICK):
            if self._watch.done:  # but a closed round needs no meeting
                with contextlib.suppress(*NO_ANSWER):
                    if any(newest.round <= part.round for newest in part.newest(CALL_SECONDS)):
                        raise _Lost
            if part.is_moving:
                wait.progress()
            wait.tick(lambda: self._missing(lambda: part.newest(CALL_SECONDS), part.round))
        sums = part.results()
        if self._is_streamed(round_) and any(
            sums.contributions[node] != len(self._names) for node in round_.pull
        ):
            raise _Lost  # a restarted server has lost the first pushes of a worker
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
                error_feedback=round_.result is not None,
                internal=not (self._is_shown and kind == _CALLS),
                reserve_bytes=1,
            )  # so that the part does not use the memory kept for states
            try:
                made.begin(
                    lambda number: Part(
                        self._meeting.job, f"{self._stem}.{self._suffix}.{kind.name}", number
                    ),
                    CALL_SECONDS,
                )
                self._parts[kind] = made
            except NO_ANSWER:
                wait.tick(self._silent)
                time.sleep(POLL)
        return self._parts[kind]

    def _forget(self, kind: Kind) -> None:
        with contextlib.suppress(*NO_ANSWER):
            if kind in self._parts:
                self._parts.pop(kind).delete(CALL_SECONDS)

    def _delete(self, part: Part) -> None:
        with contextlib.suppress(errors.NotFound):
            self._client.delete_job(part, CALL_SECONDS)

    def _missing(self, newest: Callable[[], Sequence[Round]], number: int) -> str:
        """newest: asks the servers for their open rounds; number: the round of this worker"""
        with contextlib.suppress(errors.Error):
            others = set(range(len(self._names))) - {self._worker}
            if absent := {
                worker
                for round_ in newest()
                if round_.round == number
                for worker in others.difference(round_.final_workers)
            }:
                return self._list(sorted(absent))
        return self._silent()

    def _silent(self) -> str:
        """Names a server that does not answer."""
        for server in self._servers:
            try:
                server.client.ping(1.0, Part(self._meeting.job, "", server.number))
            except errors.Error:
                return f"the server {server.client.address}"
        return f"the server {self._client.address}"

    def _list(self, workers: Sequence[int]) -> str:
        more = f" and {len(workers) - 8} more" if len(workers) > 8 else ""
        return " and ".join(self._names[worker] for worker in workers[:8]) + more

    # -- Meetings ---------------------------------------------------------------------------------

    @property
    def _is_ahead(self) -> bool:
        """True if others need the last step of this worker."""
        return self._worker in self._ahead

    def poll(self, wait: Callable[[], Wait]) -> None:
        """Helps the other workers after a loss. Returns within seconds if they are not there."""
        if self._row or self._is_ahead or self._watch and self._watch.done:
            with contextlib.suppress(_Lost):
                self._catch_up(wait())

    def leave(self, wait: Wait) -> None:
        """Waits until the others have the last result. Gives up after some seconds, or at the end
        of `wait` if the server does not answer."""
        end = time.monotonic() + _LEAVING_SECONDS
        with contextlib.suppress(Failure, errors.Error):
            if self._row and not self._suffix:  # the others have never come
                self._row = None
                self._delete(self._meeting)
            while (self._watch or self._row) and time.monotonic() < end:
                if self._watch and not self._is_ahead:
                    self._call_meeting(leaves=True)
                with contextlib.suppress(_Lost):
                    if self._catch_up(wait) or not self._answers():
                        end = time.monotonic() + _LEAVING_SECONDS + _MEETING_SECONDS
                wait.tick(lambda: "the others")
        if self._watch:
            self._watch.cancel()

    def _answers(self) -> bool:
        with contextlib.suppress(*NO_ANSWER):
            return bool(self._client.ping(_MEETING_SECONDS))
        return False

    def _call_meeting(self, leaves: bool = False) -> None:
        """A new meeting cannot end without this worker. So deleting its part never does harm."""
        self._deletes = self._watch is not None
        if self._watch:
            self._watch.cancel()
        self._watch, self._ahead = None, []
        self._row = [self._steps, leaves, int.from_bytes(os.urandom(7), "little")]

    def _catch_up(self, wait: Wait) -> bool:
        """Returns True if a step can begin, or if a worker has left. False: try again."""
        if self._left:
            return True
        if not self._row and (not self._watch or self._watch.done):
            self._call_meeting()
        if self._row:
            try:
                table = self._meet()
            except (*NO_ANSWER, *_GONE):
                time.sleep(POLL)
                return False
            self._begin(table)
        if self._is_ahead:
            self._run(self._last, wait)
            self._ahead = []
        return True

    def _meet(self) -> NDArray[np.int64]:
        """Returns the rows of all workers. The push is repeated in each attempt, because another
        worker may have created the part anew."""
        if self._deletes:
            self._delete(self._meeting)
            self._deletes = False
        table = np.zeros((len(self._names), 3), np.int64)
        assert self._row is not None
        table[self._worker] = self._row
        self._client.create_job(
            self._meeting,
            [Node("rows", table.shape, "i64")],
            len(table),
            retain_rounds=1,
            durability="memory",
            internal=True,
            timeout=CALL_SECONDS,
        )
        self._client.push(
            self._meeting, 0, self._worker, 0, {0: table}, final=True, timeout=CALL_SECONDS
        )
        self._client.pull(self._meeting, 0, {0: table}, timeout=_MEETING_SECONDS)
        return table

    def _begin(self, table: NDArray[np.int64]) -> None:
        """Goes on with new parts, or ends the channel if a worker that leaves is not needed."""
        steps, leaves, _ = table.T
        self._row = None
        self._left = np.flatnonzero((leaves != 0) & (steps == steps.min())).tolist()
        if self._left and self._is_shown:
            self._parts.pop(_CALLS, None)  # the dashboard keeps showing the job
        with contextlib.suppress(*NO_ANSWER, *_GONE):
            for part in self._parts.values():
                part.delete(CALL_SECONDS)
            if self._left:  # the last worker that has read the table deletes it
                self._client.push(
                    self._meeting, 1, self._worker, 0, final=True, timeout=CALL_SECONDS
                )
                if self._client.describe(self._meeting, CALL_SECONDS).open_round > 1:
                    self._delete(self._meeting)
        self._parts, self._suffix = {}, hashlib.sha256(table.tobytes()).hexdigest()[:12]
        if not self._left:
            self._ahead = np.flatnonzero(steps > steps.min()).tolist()
            self._watch = self._client.pull_async(
                self._meeting, 1, {0: np.empty_like(table)}, timeout=math.inf
            )


def _number(arrays: Arrays) -> int:
    return int(np.asarray(arrays[0])[0])
