"""The two collectives from which all others are made: move() and reduce(), on flat CPU tensors.

A machine is one worker of the server. Its first rank is its leader:
1. The other ranks of the machine tell the leader their call. The leader compares the calls.
2. They send their chunks. For a sum, the leader adds them.
3. The leader exchanges with other machines what these need, each chunk once.
4. The leader sends the results, or the text of an error.
"""

import contextlib
import json
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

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
from gradfold.distributed._roster import Roster
from gradfold.distributed._sharding import summing_servers
from gradfold.distributed._watchdog import CALL_SECONDS, Failure, Wait

logger = logging.getLogger(__name__)

_CALL_CHARACTERS = 200  # of a call in the message about different calls

Chunks = dict[int, torch.Tensor]
LocalInputs = Callable[
    [int], Iterator[torch.Tensor]
]  # the tensors of a machine's ranks for one chunk


class Chunk(NamedTuple):
    sources: Sequence[int]  # the ranks that send the chunk
    targets: Sequence[int]  # the ranks that receive the chunk
    length: int  # elements


def bytes_of(tensor: torch.Tensor) -> Bytes:
    """The memory of a flat tensor."""
    data: Bytes = memory_of(tensor) if tensor.numel() else np.empty(0, np.uint8)
    return data


def host_empty(length: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    return torch.empty(length, dtype=dtype, device="cpu")


class Group:
    """The collectives of a process group, with a timeout in `seconds`. Not thread-safe."""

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
        self.roster = Roster(members.client(), members.job, members.name, self.me)
        self._communicator = Communicator(
            self.roster,
            "all",
            self._worker,
            {ranks[0]: members.describe(*ranks) for ranks in workers},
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
        """Puts a warning on the dashboard of the job, or removes it."""
        with _best_effort():
            self.members.show(text)

    def leave(self) -> None:
        """Further collectives of the other ranks fail."""
        for link in self._links.values():
            link.close()
        if self.me == self._leader:
            self._communicator.leave()

    # -- The collectives. `call` is a text that must be equal on all ranks, and that determines all
    # other arguments but the contents of tensors. ------------------------------------------------

    def move(
        self, call: str, chunks: Sequence[Chunk], inputs: Mapping[int, torch.Tensor]
    ) -> Chunks:
        """Each chunk has at most one source, and consists of bytes.

        Takes and returns {number of a chunk: uint8 tensor}. The result may have the given tensors.
        """

        def across_machines(local_inputs: LocalInputs, wait: Wait) -> Chunks:
            here = {i: tensor for i in range(len(chunks)) for tensor in local_inputs(i)}
            lengths = [chunk.length if self._crosses(chunk) else 0 for chunk in chunks]
            return self._move(
                call,
                wait,
                lengths,
                here,
                [i for i, chunk in enumerate(chunks) if self._is_wanted(chunk) and i not in here],
            )

        return self._run(call, chunks, torch.uint8, inputs, across_machines)

    def reduce(
        self,
        call: str,
        operation: str,
        tensors: Sequence[torch.Tensor],
        targets: Sequence[Sequence[int]],
    ) -> Chunks:
        """Reduces each tensor over all ranks.

        Returns {number of a tensor: result} for the tensors that have this rank among their
        targets. A single tensor may be reduced in place.

        Args:
            operation: "SUM", "AVG", "MAX", ...
        """
        dtype = tensors[0].dtype
        chunks = [Chunk(self.all, to, tensor.numel()) for tensor, to in zip(tensors, targets)]
        reduce_across = self._combine if operation in _arithmetic.OTHER_OPERATIONS else self._sum
        return self._run(
            call,
            chunks,
            dtype,
            dict(enumerate(tensors)),
            lambda local_inputs, wait: reduce_across(
                call, operation, chunks, dtype, local_inputs, wait
            ),
        )

    def average(self, call: str, bucket: Bucket, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the mean of gradients, which are compressed between machines.

        The result may be the given tensor.
        """

        def across_machines(local_inputs: LocalInputs, wait: Wait) -> Chunks:
            count = len(self._local)
            mean = _arithmetic.sum_of_machine(local_inputs(0), is_mean=True, in_place=True)
            if self._workers == 1:
                self._communicator.exchange(call, wait)
            else:
                mean = mean.float()
                self._communicator.average(call, wait, bucket, mean.numpy(), count)
            return {0: mean.to(tensor.dtype)}

        return self._run(
            call,
            [Chunk(self.all, self.all, tensor.numel())],
            tensor.dtype,
            {0: tensor},
            across_machines,
        )[0]

    # -- Between machines -------------------------------------------------------------------------

    def _crosses(self, chunk: Chunk) -> bool:
        return any(
            self._worker_of[rank] != self._worker_of[source]
            for source in chunk.sources
            for rank in chunk.targets
        )

    def _is_wanted(self, chunk: Chunk) -> bool:
        return any(rank in chunk.targets for rank in self._local)

    def _is_in_place(self, chunks: Sequence[Chunk]) -> bool:
        """True: the only result replaces the only tensor of this rank."""
        return len(chunks) == 1 and self.me in chunks[0].targets

    def _move(
        self,
        call: str,
        wait: Wait,
        lengths: Sequence[int],
        here: Chunks,
        wanted: Sequence[int],
        name: str = "bytes",
    ) -> Chunks:
        """Returns the chunks of `here` and those that are wanted. Bytes travel as int64."""
        received = {i: host_empty(lengths[i]) for i in wanted}
        self._communicator.exchange(
            call,
            wait,
            kind_for(name, "i64", "move", sum(lengths)),
            lengths,
            _arrays(here),
            _arrays(received),
        )
        return {**here, **received}

    def _sum(
        self,
        call: str,
        operation: str,
        chunks: Sequence[Chunk],
        dtype: torch.dtype,
        local_inputs: LocalInputs,
        wait: Wait,
    ) -> Chunks:
        """For a mean, each machine sends its own mean, with its number of ranks as the weight."""
        is_mean, count = operation == "AVG" and dtype.is_floating_point, len(self._local)
        own = {
            i: _arithmetic.sum_of_machine(local_inputs(i), is_mean, self._is_in_place(chunks))
            for i in range(len(chunks))
        }
        if self._workers == 1:
            self._communicator.exchange(call, wait)
            sums = own
        else:
            sums = {
                i: own[i] if len(own) == 1 else torch.empty_like(own[i])
                for i in own
                if self._is_wanted(chunks[i])
            }
            lengths, name = [own[i].nbytes for i in own], _arithmetic.name_of(own[0].dtype)
            kind = kind_for(name, name, "mean" if is_mean else "sum", sum(lengths))
            self._communicator.exchange(
                call, wait, kind, lengths, _arrays(own), _arrays(sums), count if is_mean else 1
            )
        if operation == "AVG" and not is_mean:
            sums = {i: total.div(len(self.all), rounding_mode="trunc") for i, total in sums.items()}
        return {i: total.to(dtype) for i, total in sums.items()}

    def _combine(
        self,
        call: str,
        operation: str,
        chunks: Sequence[Chunk],
        dtype: torch.dtype,
        local_inputs: LocalInputs,
        wait: Wait,
    ) -> Chunks:
        """The server only adds. So the targets get the result of each machine."""
        n = self._workers
        here = {
            i * n + self._worker: torch.from_numpy(
                bytes_of(_arithmetic.combine(operation, local_inputs(i)))
            )
            for i in range(len(chunks))
        }
        lengths = [
            chunk.length * dtype.itemsize
            if any(self._worker_of[rank] != worker for rank in chunk.targets)
            else 0
            for chunk in chunks
            for worker in range(n)
        ]
        wanted = [i for i, chunk in enumerate(chunks) if self._is_wanted(chunk)]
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
        chunks: Sequence[Chunk],
        dtype: torch.dtype,
        inputs: Mapping[int, torch.Tensor],
        across_machines: Callable[[LocalInputs, Wait], Chunks],
    ) -> Chunks:
        self.calls += 1
        wait = self.wait(f"collective {self.calls}, {call[:_CALL_CHARACTERS]}")
        if self.me != self._leader:
            with self._reporting_errors(wait):
                return self._follow(call, chunks, dtype, inputs, wait)

        def local_inputs(i: int) -> Iterator[torch.Tensor]:
            if self.me in chunks[i].sources:
                yield inputs[i]
            for rank, link in self._links.items():
                if rank in chunks[i].sources:
                    yield _read(link, chunks[i].length, dtype, wait)

        with self._reporting_errors(wait):
            self._compare(call, wait)
            try:
                results = across_machines(local_inputs, wait)
            except Mismatch:
                raise self._mismatch_error(dict.fromkeys(self._local, call), wait) from None
            for i, chunk in enumerate(chunks):
                for rank, link in self._links.items():
                    if rank in chunk.targets:
                        link.write(bytes_of(results[i]), wait)
            for link in self._links.values():
                link.write(b"", wait)
        return {i: results[i] for i, chunk in enumerate(chunks) if self.me in chunk.targets}

    def _follow(
        self,
        call: str,
        chunks: Sequence[Chunk],
        dtype: torch.dtype,
        inputs: Mapping[int, torch.Tensor],
        wait: Wait,
    ) -> Chunks:
        link = self._links[self._leader]
        with contextlib.suppress(Failure):  # the leader may have left the reason
            link.write(call.encode(), wait)
        link.read(wait)  # the leader has come. It warns, and notices first if others are late
        wait.progress()
        wait = Wait(wait.who, wait.call, 2 * wait.seconds + CALL_SECONDS, self.stop)
        wait.is_quiet = True
        link.read(wait)  # the calls of this machine are equal
        with contextlib.suppress(Failure):
            for i, chunk in enumerate(chunks):
                if self.me in chunk.sources:
                    link.write(bytes_of(inputs[i]), wait)
        results = {
            i: _read(link, chunk.length, dtype, wait)
            for i, chunk in enumerate(chunks)
            if self.me in chunk.targets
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
                wait.tick(lambda: " and ".join(link.other for link in absent))
        if len(set(calls.values())) > 1:
            with contextlib.suppress(Mismatch):  # which the other machines get, too
                self._communicator.exchange("different calls", wait)
            raise self._mismatch_error(calls, wait)
        for link in self._links.values():
            link.write(b"", wait)

    def _mismatch_error(self, calls: Mapping[int, str], wait: Wait) -> Failure:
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
        descriptions = []
        for call, callers in ranks.items():
            suffix = " and others" if len(callers) > 8 else ""
            descriptions.append(f"{call} by {', '.join(callers[:8])}{suffix}")
        return Failure(
            f"the ranks make different calls in collective {self.calls}: {'; '.join(descriptions)}"
        )

    @contextlib.contextmanager
    def _reporting_errors(self, wait: Wait) -> Iterator[None]:
        """Tells an error to the other ranks of this machine, and to the dashboard."""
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
                with _best_effort():
                    self.members.show(text, if_version=0)  # the first error is the cause
            if isinstance(error, Failure):
                raise
            raise Failure(text) from error

    def end_job(self) -> None:
        """Other jobs can have the memory of this job when they need it."""
        with _best_effort():
            if self.me == self._leader:
                self.members.client().end_job(self.members.job, CALL_SECONDS)


def typed(data: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """The inverse of bytes_of()."""
    return data.view(dtype) if data.numel() else host_empty(0, dtype)


def _arrays(tensors: Mapping[int, torch.Tensor]) -> dict[int, Bytes]:
    return {i: bytes_of(tensor) for i, tensor in tensors.items()}


def _read(link: Link, length: int, dtype: torch.dtype, wait: Wait) -> torch.Tensor:
    tensor = host_empty(length, dtype)
    link.read_into(bytes_of(tensor), wait)
    return tensor


@contextlib.contextmanager
def _best_effort() -> Iterator[None]:
    """For requests that training does not depend on."""
    try:
        yield
    except errors.Error as error:
        logger.debug("cannot update the status of the job: %r", error)
