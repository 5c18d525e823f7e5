"""The two collectives from which all others are made: move() and reduce(), on flat CPU tensors.

A machine is one worker of the server. Its first rank is its leader:
1. The other ranks of the machine tell the leader their call. The leader compares the calls.
2. They send their pieces. For a sum, the leader adds them.
3. The leader exchanges with other machines what these need, each piece once.
4. The leader sends the results, or the text of an error.
"""

import contextlib
import json
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradfold import errors
from gradfold._torch_utils.memory import memory_of
from gradfold.distributed import _arithmetic
from gradfold.distributed._bootstrap import Members
from gradfold.distributed._chunking import kind_for
from gradfold.distributed._communicator import Bytes, Communicator, Mismatch
from gradfold.distributed._error_feedback import Bucket
from gradfold.distributed._ipc import Link, readable
from gradfold.distributed._sharding import summing_servers
from gradfold.distributed._watchdog import CALL_SECONDS, Failure, Wait

_CALL_CHARACTERS = 200  # of a call in the message about different calls
_LEAVING_SECONDS = 60.0  # how long the end of a group waits for a server that does not answer

Pieces = dict[int, torch.Tensor]
Given = Callable[[int], Iterator[torch.Tensor]]  # the tensors of a machine's ranks for one piece


class Piece(NamedTuple):
    """sources, targets: the ranks that send the piece, and those that get it; length: elements"""

    sources: Sequence[int]
    targets: Sequence[int]
    length: int


def bytes_of(tensor: torch.Tensor) -> Bytes:
    """The memory of a flat tensor."""
    data: Bytes = memory_of(tensor) if tensor.numel() else np.empty(0, np.uint8)
    return data


def host_empty(length: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    return torch.empty(length, dtype=dtype, device="cpu")


class Group:
    """One thread at a time may use a group. seconds: the timeout"""

    def __init__(self, members: Members, seconds: float, is_shown: bool):
        self.members, self.seconds, self.me = members, seconds, members.me
        self.all = range(len(members.ranks))
        self.calls = 0
        self.stop = threading.Event()
        workers = members.workers()
        self._workers = len(workers)
        self._worker_of = {rank: i for i, ranks in enumerate(workers) for rank in ranks}
        self._worker = self._worker_of[self.me]
        self._local = workers[self._worker]
        self._leader = self._local[0]
        sums = self.me == self._leader and len(workers) > 1
        self._channel = Communicator(
            members.client(),
            members.job,
            members.name,
            self._worker,
            [members.describe(*ranks) for ranks in workers],
            len(self.all),
            is_shown,
            summing_servers(members.client()) if sums else (),
            members.is_colocated,
        )
        leads, wait = self.me == self._leader, self.wait("the creation of a process group")
        self._links = {
            rank: Link(f"{members.name}-{max(rank, self.me)}", leads, members.describe(rank), wait)
            for rank in (self._local[1:] if leads else [self._leader])
        }

    def wait(self, call: str) -> Wait:
        return Wait(self.members.describe(self.me), call, self.seconds, self.stop, self.show)

    def show(self, text: str | None) -> None:
        """Puts a warning on the web page of the job, or removes it."""
        with contextlib.suppress(errors.Error):
            self.members.show(text)

    def poll(self) -> None:
        """Must be called often while the group has no work."""
        self._channel.poll(lambda: self.wait(f"the repetition of collective {self.calls}"))

    def leave(self, channel: Communicator | None = None) -> None:
        """Ends the group, or another channel of its ranks."""
        for link in () if channel else self._links.values():
            link.close()
        wait = Wait(
            self.members.describe(self.me),
            "the end of a process group",
            min(self.seconds, _LEAVING_SECONDS),
            threading.Event(),
        )
        (channel or self._channel).leave(wait)

    # -- The collectives. `call` is a text that must be equal on all ranks, and that determines all
    # other arguments but the contents of tensors. ------------------------------------------------

    def move(self, call: str, pieces: Sequence[Piece], mine: Mapping[int, torch.Tensor]) -> Pieces:
        """Each piece has at most one source, and consists of bytes. Takes and returns {number of a
        piece: uint8 tensor}. The result may have the given tensors."""

        def between(given: Given, wait: Wait) -> Pieces:
            here = {i: tensor for i in range(len(pieces)) for tensor in given(i)}
            lengths = [piece.length if self._crosses(piece) else 0 for piece in pieces]
            return self._move(
                call,
                wait,
                lengths,
                here,
                [i for i, piece in enumerate(pieces) if self._is_wanted(piece) and i not in here],
            )

        return self._run(call, pieces, torch.uint8, mine, between)

    def reduce(
        self,
        call: str,
        operation: str,
        tensors: Sequence[torch.Tensor],
        targets: Sequence[Sequence[int]],
    ) -> Pieces:
        """Reduces each tensor over all ranks. Returns {number of a tensor: result} for the tensors
        that have this rank among their targets. A single tensor may be reduced in place.

        operation: "SUM", "AVG", "MAX", ..."""
        dtype = tensors[0].dtype
        pieces = [Piece(self.all, to, tensor.numel()) for tensor, to in zip(tensors, targets)]
        way = self._combine if operation in _arithmetic.OTHER_OPERATIONS else self._sum
        return self._run(
            call,
            pieces,
            dtype,
            dict(enumerate(tensors)),
            lambda given, wait: way(call, operation, pieces, dtype, given, wait),
        )

    def average(self, call: str, bucket: Bucket, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the mean of gradients, which travel between machines with few bits. The result
        may be the given tensor."""

        def between(given: Given, wait: Wait) -> Pieces:
            count = len(self._local)
            mean = _arithmetic.sum_of_machine(given(0), is_mean=True, in_place=True)
            if self._workers == 1:
                self._channel.exchange(call, wait)
            else:
                mean = mean.float()
                self._channel.average(call, wait, bucket, mean.numpy(), count)
            return {0: mean.to(tensor.dtype)}

        return self._run(
            call, [Piece(self.all, self.all, tensor.numel())], tensor.dtype, {0: tensor}, between
        )[0]

    # -- Between machines -------------------------------------------------------------------------

    def _crosses(self, piece: Piece) -> bool:
        return any(
            self._worker_of[rank] != self._worker_of[source]
            for source in piece.sources
            for rank in piece.targets
        )

    def _is_wanted(self, piece: Piece) -> bool:
        return any(rank in piece.targets for rank in self._local)

    def _is_in_place(self, pieces: Sequence[Piece]) -> bool:
        """True: the only result replaces the only tensor of this rank."""
        return len(pieces) == 1 and self.me in pieces[0].targets

    def _move(
        self,
        call: str,
        wait: Wait,
        lengths: Sequence[int],
        here: Pieces,
        wanted: Sequence[int],
        name: str = "bytes",
    ) -> Pieces:
        """Returns the pieces of `here` and those that are wanted. Bytes travel as int64."""
        got = {i: host_empty(lengths[i]) for i in wanted}
        self._channel.exchange(
            call,
            wait,
            kind_for(name, "i64", "move", sum(lengths)),
            lengths,
            _arrays(here),
            _arrays(got),
        )
        return {**here, **got}

    def _sum(
        self,
        call: str,
        operation: str,
        pieces: Sequence[Piece],
        dtype: torch.dtype,
        given: Given,
        wait: Wait,
    ) -> Pieces:
        """For a mean, each machine sends its own mean, with its number of ranks as the weight."""
        is_mean, count = operation == "AVG" and dtype.is_floating_point, len(self._local)
        own = {
            i: _arithmetic.sum_of_machine(given(i), is_mean, self._is_in_place(pieces))
            for i in range(len(pieces))
        }
        if self._workers == 1:
            self._channel.exchange(call, wait)
            sums = own
        else:
            sums = {
                i: own[i] if len(own) == 1 else torch.empty_like(own[i])
                for i in own
                if self._is_wanted(pieces[i])
            }
            lengths, name = [own[i].nbytes for i in own], _arithmetic.name_of(own[0].dtype)
            kind = kind_for(name, name, "mean" if is_mean else "sum", sum(lengths))
            self._channel.exchange(
                call, wait, kind, lengths, _arrays(own), _arrays(sums), count if is_mean else 1
            )
        if operation == "AVG" and not is_mean:
            sums = {i: total.div(len(self.all), rounding_mode="trunc") for i, total in sums.items()}
        return {i: total.to(dtype) for i, total in sums.items()}

    def _combine(
        self,
        call: str,
        operation: str,
        pieces: Sequence[Piece],
        dtype: torch.dtype,
        given: Given,
        wait: Wait,
    ) -> Pieces:
        """The server only adds. So the targets get the result of each machine."""
        n = self._workers
        here = {
            i * n + self._worker: torch.from_numpy(
                bytes_of(_arithmetic.combine(operation, given(i)))
            )
            for i in range(len(pieces))
        }
        lengths = [
            piece.length * dtype.itemsize
            if any(self._worker_of[rank] != worker for rank in piece.targets)
            else 0
            for piece in pieces
            for worker in range(n)
        ]
        wanted = [i for i, piece in enumerate(pieces) if self._is_wanted(piece)]
        rows = self._move(
            call,
            wait,
            lengths,
            here,
            [row for i in wanted for row in range(i * n, i * n + n) if row not in here],
        )
        return {
            i: _arithmetic.combine(
                operation, (typed(rows[i * n + worker], dtype) for worker in range(n))
            )
            for i in wanted
        }

    # -- Within a machine -------------------------------------------------------------------------

    def _run(
        self,
        call: str,
        pieces: Sequence[Piece],
        dtype: torch.dtype,
        mine: Mapping[int, torch.Tensor],
        between: Callable[[Given, Wait], Pieces],
    ) -> Pieces:
        self.calls += 1
        wait = self.wait(f"collective {self.calls}, {call[:_CALL_CHARACTERS]}")
        if self.me != self._leader:
            with self._failing(wait):
                return self._follow(call, pieces, dtype, mine, wait)

        def given(i: int) -> Iterator[torch.Tensor]:
            if self.me in pieces[i].sources:
                yield mine[i]
            for rank, link in self._links.items():
                if rank in pieces[i].sources:
                    yield _read(link, pieces[i].length, dtype, wait)

        with self._failing(wait):
            self._compare(call, wait)
            try:
                results = between(given, wait)
            except Mismatch:
                raise self._difference(dict.fromkeys(self._local, call), wait) from None
            for i, piece in enumerate(pieces):
                for rank, link in self._links.items():
                    if rank in piece.targets:
                        link.write(bytes_of(results[i]), wait)
            for link in self._links.values():
                link.write(b"", wait)
        return {i: results[i] for i, piece in enumerate(pieces) if self.me in piece.targets}

    def _follow(
        self,
        call: str,
        pieces: Sequence[Piece],
        dtype: torch.dtype,
        mine: Mapping[int, torch.Tensor],
        wait: Wait,
    ) -> Pieces:
        link = self._links[self._leader]
        with contextlib.suppress(Failure):  # the leader may have left the reason
            link.write(call.encode(), wait)
        link.read(wait)  # the leader has come. It warns, and notices first if others are late
        wait.progress()
        wait = Wait(wait.who, wait.call, 2 * wait.seconds + CALL_SECONDS, self.stop)
        wait.is_quiet = True
        link.read(wait)  # the calls of this machine are equal
        with contextlib.suppress(Failure):
            for i, piece in enumerate(pieces):
                if self.me in piece.sources:
                    link.write(bytes_of(mine[i]), wait)
        results = {
            i: _read(link, piece.length, dtype, wait)
            for i, piece in enumerate(pieces)
            if self.me in piece.targets
        }
        link.read(wait)  # the collective is complete
        return results

    def _compare(self, call: str, wait: Wait) -> None:
        """Waits for the calls of the other ranks of this machine."""
        calls, absent = {self.me: call}, {link: rank for rank, link in self._links.items()}
        while absent:
            for link in readable(absent):
                calls[absent.pop(link)] = link.read(wait).decode()
                link.write(b"", wait)
            if absent:
                self.poll()  # the absent rank may wait for a machine that needs help
                wait.tick(lambda: " and ".join(link.other for link in absent))
        if len(set(calls.values())) > 1:
            with contextlib.suppress(Mismatch):  # which the other machines get, too
                self._channel.exchange("different calls", wait)
            raise self._difference(calls, wait)
        for link in self._links.values():
            link.write(b"", wait)

    def _difference(self, calls: Mapping[int, str], wait: Wait) -> Failure:
        """Asks all machines for the calls of their ranks."""
        size = 2 * _CALL_CHARACTERS
        here = {
            rank: torch.frombuffer(
                bytearray(json.dumps(call[:_CALL_CHARACTERS]).encode().ljust(size)),
                dtype=torch.uint8,
            )
            for rank, call in calls.items()
        }
        texts = self._move(
            "texts",
            wait,
            [size] * len(self.all),
            here,
            [rank for rank in self.all if rank not in here],
            name="texts",
        )
        ranks: dict[str, list[str]] = {}
        for rank in self.all:
            ranks.setdefault(json.loads(bytes_of(texts[rank]).tobytes()), []).append(
                self.members.describe(rank)
            )
        return Failure(
            f"the ranks make different calls in collective {self.calls}: "
            + "; ".join(
                f"{call} by {', '.join(who[:8])}{' and others' * (len(who) > 8)}"
                for call, who in ranks.items()
            )
        )

    @contextlib.contextmanager
    def _failing(self, wait: Wait) -> Iterator[None]:
        """Tells an error to the other ranks of this machine, and to the web page."""
        try:
            yield
        except Exception as error:
            text = (
                str(error)
                if isinstance(error, Failure)
                else (f"{wait.who} cannot finish {wait.call}: {error}")
            )
            for link in self._links.values():
                link.fail(text)
            if not self.stop.is_set():
                wait.progress()  # which removes the warning of this rank
                with contextlib.suppress(errors.Error):
                    self.members.show(text, if_version=0)  # the first error is the cause
            if isinstance(error, Failure):
                raise
            raise Failure(text) from error

    def end_job(self) -> None:
        """Other jobs can have the memory of this job when they need it."""
        with contextlib.suppress(errors.Error):
            if self.me == self._leader:
                self.members.client().end_job(self.members.job, CALL_SECONDS)


def typed(data: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """The inverse of bytes_of()."""
    return data.view(dtype) if data.numel() else host_empty(0, dtype)


def _arrays(tensors: Mapping[int, torch.Tensor]) -> dict[int, Any]:
    return {i: bytes_of(tensor) for i, tensor in tensors.items()}


def _read(link: Link, length: int, dtype: torch.dtype, wait: Wait) -> torch.Tensor:
    tensor = host_empty(length, dtype)
    link.read(wait, bytes_of(tensor))
    return tensor
