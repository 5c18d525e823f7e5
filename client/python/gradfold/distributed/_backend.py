"""The methods of the backend that PyTorch calls.

Each method checks its arguments and passes the call to `_work`, where an asynchronous collective
overlaps with the script's computation.
"""

import atexit
import datetime
import functools
import itertools
import logging
import multiprocessing.util
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import cast

import torch
import torch.distributed as dist

from _gradfold_startup.imports import after_import
from gradfold._client.program_end import has_failed
from gradfold._torch_utils import compat, internals
from gradfold._torch_utils.devices import RECORDING, check_device
from gradfold._torch_utils.interrupt import interrupt
from gradfold._util import env
from gradfold.distributed import _callbacks, _private_servers, _shapes
from gradfold.distributed import _collectives as collectives
from gradfold.distributed._bootstrap import GroupKind, Topology, rendezvous
from gradfold.distributed._collectives import Operation, Tensors
from gradfold.distributed._comm_hook import watch_ddp, why_nothing_is_compressed
from gradfold.distributed._compression import Bucket, chosen_compression
from gradfold.distributed._group import Group
from gradfold.distributed._p2p import PointToPoint
from gradfold.distributed._pieces import Finish
from gradfold.distributed._work import Coalesced, Work, WorkQueue

logger = logging.getLogger(__name__)


_EVENT_PREFIX = "gradfold"  # begins the names of the profiler's events
_WITH_SEVERAL_COLLECTIVES = ("all_to_all", "barrier", "sparse_all_reduce")

_open_backends: list[Backend] = []


def create(options: compat.BackendOptions) -> Backend:
    """Returns the backend of a new group."""
    for device in RECORDING:
        internals.refuse_collectives(device, check_device)
    if options.global_ranks_in_group:
        kind = GroupKind.SUBGROUP
    else:
        kind = GroupKind.SEPARATE if dist.is_initialized() else GroupKind.DEFAULT
    ranks = options.global_ranks_in_group or range(options.group_size)
    seconds = options.timeout.total_seconds()
    if chosen_compression() != "none":
        watch_ddp()
    _watch_fsdp2()
    _callbacks.install()
    if multiprocessing.parent_process():  # a rank that multiprocessing has forked skips atexit
        multiprocessing.util.Finalize(None, _shutdown_all, exitpriority=0)
    world = _topology_of_world() if kind is GroupKind.SUBGROUP else None
    topology = rendezvous(options.store, options.group_rank, ranks, seconds, kind, world)
    return Backend(topology, seconds, kind, owns_servers=world is None)


def _topology_of_world() -> Topology | None:
    """Returns None if the default group has a different backend."""
    backends = (backend for backend in _open_backends if backend.process == os.getpid())
    return next(
        (backend.topology for backend in backends if backend.kind is GroupKind.DEFAULT), None
    )


@functools.cache  # once
def _watch_fsdp2() -> None:
    def has_backend(group: dist.ProcessGroup) -> bool:
        backend = internals.backend_of(group)
        return isinstance(backend, Backend) and not backend.is_local_subgroup

    after_import(
        internals.FSDP_GROUP_MODULE,
        lambda module: internals.prefetch_asynchronously(module, has_backend),
    )


@atexit.register
def _shutdown_all() -> None:
    """Cleans up at exit, because many scripts do not destroy their process groups."""
    backends = [backend for backend in _open_backends if backend.process == os.getpid()]
    for backend in backends:
        backend.begin_shutdown()
    for backend in reversed(backends):
        backend.end(has_died=has_failed(sys.exception()))
    if not has_failed(sys.exception()):
        _private_servers.wait_for_other_machines()


def _operation(options: internals.ReduceOptions, tensors: Tensors) -> Operation:
    reduce_op = cast(dist.ReduceOp, options.reduceOp)
    name = reduce_op.op.name
    if name not in ("SUM", "AVG", "PREMUL_SUM"):
        if any(tensor.is_complex() or tensor.is_sparse for tensor in tensors):
            raise ValueError(f"cannot reduce complex or sparse tensors with {name}")
        if name in ("BAND", "BOR", "BXOR") and any(map(torch.is_floating_point, tensors)):
            raise ValueError(f"cannot reduce floats with {name}")
    if name == "PREMUL_SUM":
        return Operation("SUM", compat.premul_factor(reduce_op))
    return Operation(name)


def _has_tensor_factor(argument: object) -> bool:
    return isinstance(argument, Operation) and isinstance(argument.factor, torch.Tensor)


def _check(name: str, tensors: Tensors, count: int, like: torch.Tensor, times: int = 1) -> None:
    """There must be `count` tensors, each with the dtype of `like` and `times` its elements,
    in a shape that fits. With `times` 0, any size is allowed."""
    if len(tensors) != count:
        raise ValueError(f"cannot start {name}: it needs {count} tensors, not {len(tensors)}")
    for tensor in tensors:
        if tensor.dtype != like.dtype or times and tensor.numel() != times * like.numel():
            raise ValueError(
                f"cannot start {name}: a tensor has {tensor.numel()} elements of "
                f"{tensor.dtype}, but needs {times * like.numel() or 'any'} of "
                f"{like.dtype}"
            )
    if times:
        _shapes.check_fit(name, tensors, like, times)


def _only[T](tensors: Sequence[T]) -> T:
    if len(tensors) != 1:
        raise ValueError(
            f"cannot use {len(tensors)} tensors of one rank: start a process for each device"
        )
    return tensors[0]


class Backend(compat.Backend):
    """One process group. The names of the methods are those of c10d's Backend."""

    def __init__(self, topology: Topology, seconds: float, kind: GroupKind, owns_servers: bool):
        super().__init__(topology.me, len(topology.ranks))
        self.topology = topology
        self.process = os.getpid()
        self.models = itertools.count(1)  # numbers for those that get a hook
        self._size = len(topology.ranks)
        self.kind, self._owns_servers = kind, owns_servers
        # A part of the world within one machine, whose accelerators may use another backend.
        self.is_local_subgroup = (
            not owns_servers
            and self._size < dist.get_world_size()
            and len(set(topology.machines)) == 1
        )
        self._group = Group(topology, seconds, is_shown=kind is GroupKind.DEFAULT)
        self._queue = WorkQueue(self._leave)
        self._p2p = PointToPoint(self._group)
        self._is_ending = False
        # Queues and threads that must be joined.
        self._routes: list[WorkQueue | threading.Thread] = []
        self._coalesced: list[Work] | None = None  # the calls since start_coalescing()
        _open_backends.append(self)
        interrupt.watch()

    def getBackendName(self) -> str:
        return "gradfold"

    def set_timeout(self, timeout: datetime.timedelta) -> None:
        self._group.seconds = timeout.total_seconds()

    def calls_made(self) -> int:
        return self._group.calls

    def begin_shutdown(self) -> None:
        """Calls in progress are completed, unless the script ends because of an exception."""
        if has_failed(sys.exception()):
            self._group.stop.set()
        if not self._is_ending:
            self._is_ending = True
            self._routes = self._p2p.close()
            self._queue.close()

    def _leave(self) -> None:
        """The routes of messages belong to the group, so they end first."""
        for thread in self._routes:
            thread.join()
        self._group.leave()

    def shutdown(self) -> None:
        self.end(has_died=False)

    def end(self, has_died: bool) -> None:
        """has_died: an exception has ended the script, which has not destroyed the group"""
        if self in _open_backends and self.process == os.getpid():
            _open_backends.remove(self)
            self.begin_shutdown()
            self._queue.join()
            if self.kind is GroupKind.DEFAULT and not (has_died or has_failed(sys.exception())):
                self._end_job()
            if self.topology.servers and self._owns_servers:
                self.topology.servers.close(has_died)

    def _end_job(self) -> None:
        if not self.topology.servers:
            self._group.end_job()
        if self.topology.me == 0 and chosen_compression() != "none":
            if reason := why_nothing_is_compressed():
                logger.warning("%s has had no effect: %s", env.COMPRESSION, reason)

    def abort(self) -> None:
        self._group.stop.set()
        self.shutdown()

    def start_coalescing(self) -> None:
        self._coalesced = []

    def end_coalescing(self) -> Coalesced:
        works, self._coalesced = self._coalesced or [], None
        return Coalesced(works)

    def _work(self, title: str, inputs: Tensors, outputs: Tensors) -> Work:
        work = Work(f"{_EVENT_PREFIX}:{title}", inputs, outputs)
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _start(
        self,
        title: str,
        inputs: Tensors,
        outputs: Tensors,
        options: object,
        collective: Callable[..., Finish | None],
        *calls: Sequence[object],
        is_bucket: bool = False,
        is_compound: bool = False,
    ) -> Work:
        """Queues `collective(group, *arguments)` for the arguments of each call."""

        def start() -> Finish | None:
            if len(calls) == 1:
                return collective(self._group, *calls[0])
            for arguments in calls:  # the calls may share tensors
                if finish := collective(self._group, *arguments):
                    finish()
            return None

        work = self._work(title, inputs, outputs)
        work.is_compound = is_compound or len(calls) != 1 or title in _WITH_SEVERAL_COLLECTIVES
        if not work.is_compound:  # an earlier call may write the factor, which is not an input
            work.is_compound = any(map(_has_tensor_factor, calls[0]))
        work.is_bucket = is_bucket and not work.is_compound
        return self._queue.submit(work, start, not getattr(options, "asyncOp", True))

    def _root(self, options: internals.RootOptions) -> int:
        return self._rank(options.rootRank)

    def _rank(self, rank: int) -> int:
        if not 0 <= rank < self._size:
            raise ValueError(f"invalid rank {rank}: the group has {self._size} ranks")
        return rank

    # -- Reductions -------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, options: internals.ReduceOptions) -> Work:
        return self.allreduce_coalesced([_only(tensors)], options)

    allreduce_sparse = allreduce

    def allreduce_coalesced(self, tensors: Tensors, options: internals.ReduceOptions) -> Work:
        operation = _operation(options, tensors)
        title = "sparse_all_reduce" if any(tensor.is_sparse for tensor in tensors) else "all_reduce"
        return self._start(
            title,
            tensors,
            tensors,
            options,
            collectives.all_reduce,
            *((tensor, operation) for tensor in tensors),
            is_bucket=internals.is_called_by_ddp_reducer(),
        )

    def average(self, tensor: torch.Tensor, bucket: Bucket | None) -> Work:
        """The mean of all ranks, in place. With a bucket, the tensor is sent compressed."""
        collective = collectives.average if bucket else collectives.all_reduce
        arguments = tensor, bucket or Operation("AVG")
        title = "sparse_all_reduce" if tensor.is_sparse else "all_reduce"
        return self._start(title, [tensor], [tensor], None, collective, arguments, is_bucket=True)

    def reduce(self, tensors: Tensors, options: internals.RootedReduceOptions) -> Work:
        arguments = _only(tensors), _operation(options, tensors), self._root(options)
        return self._start("reduce", tensors, tensors, options, collectives.reduce, arguments)

    def reduce_scatter(
        self, outputs: Tensors, inputs: Sequence[Tensors], options: internals.ReduceOptions
    ) -> Work:
        output, rows, operation = _only(outputs), _only(inputs), _operation(options, outputs)
        _check("reduce_scatter", rows, self._size, output, times=0)
        _check("reduce_scatter", [rows[self._group.me]], 1, output)
        return self._start(
            "reduce_scatter",
            rows,
            outputs,
            options,
            collectives.reduce_scatter,
            (output, rows, operation),
        )

    def reduce_scatter_single(
        self, output: torch.Tensor, tensor: torch.Tensor, options: internals.ReduceOptions
    ) -> Work:
        return self.reduce_scatter_single_coalesced([output], [tensor], options)

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, options: internals.ReduceOptions
    ) -> Work:
        operation = _operation(options, outputs)
        for output, tensor in zip(outputs, inputs):
            _check("reduce_scatter", [tensor], 1, output, times=self._size)
        _shapes.check_separate("reduce_scatter", outputs)
        return self._start(
            "reduce_scatter",
            inputs,
            outputs,
            options,
            collectives.reduce_scatter_single,
            *((*pair, operation) for pair in zip(outputs, inputs)),
        )

    # -- Bytes ------------------------------------------------------------------------------------

    def broadcast(self, tensors: Tensors, options: internals.RootOptions) -> Work:
        arguments = _only(tensors), self._root(options)
        return self._start(
            "broadcast",
            tensors,
            tensors,
            options,
            collectives.broadcast,
            arguments,
            is_compound=tensors[0].numel() * tensors[0].element_size() > collectives.COMPARED_BYTES,
        )

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, options: object) -> Work:
        return self.allgather_coalesced(
            [[output] for output in _only(outputs)], [_only(inputs)], options
        )

    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, options: object
    ) -> Work:
        """`outputs[rank][i]` receives `inputs[i]` of that rank."""
        columns = [[row[i] for row in outputs] for i in range(len(inputs))]
        for column, tensor in zip(columns, inputs):
            _check("all_gather", column, self._size, tensor, times=0)
            _check("all_gather", [column[self._group.me]], 1, tensor)
        written = [tensor for row in outputs for tensor in row]
        _shapes.check_separate("all_gather", written)
        return self._start(
            "all_gather",
            inputs,
            written,
            options,
            collectives.all_gather,
            *zip(columns, inputs),
        )

    def all_gather_single(
        self, output: torch.Tensor, tensor: torch.Tensor, options: object
    ) -> Work:
        return self.all_gather_single_coalesced([output], [tensor], options)

    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, options: object
    ) -> Work:
        for output, tensor in zip(outputs, inputs):
            _check("all_gather", [output], 1, tensor, times=self._size)
        _shapes.check_separate("all_gather", outputs)
        return self._start(
            "all_gather",
            inputs,
            outputs,
            options,
            collectives.all_gather_single,
            *zip(outputs, inputs),
        )

    def gather(
        self, outputs: Sequence[Tensors], inputs: Tensors, options: internals.RootOptions
    ) -> Work:
        tensor, root = _only(inputs), self._root(options)
        rows = _only(outputs) if root == self._group.me else []
        _check("gather", rows, self._size if root == self._group.me else 0, tensor)
        _shapes.check_separate("gather", rows)
        return self._start(
            "gather", inputs, rows, options, collectives.gather, (rows, tensor, root)
        )

    def gather_single(
        self, output: torch.Tensor, tensor: torch.Tensor, options: internals.RootOptions
    ) -> Work:
        if self._root(options) != self._group.me:
            return self.gather([], [tensor], options)
        _check("gather", [output], 1, tensor, times=self._size)
        return self.gather([output.view(self._size, tensor.numel()).unbind()], [tensor], options)

    def scatter(
        self, outputs: Tensors, inputs: Sequence[Tensors], options: internals.RootOptions
    ) -> Work:
        output, root = _only(outputs), self._root(options)
        rows = _only(inputs) if root == self._group.me else []
        _check("scatter", rows, self._size if root == self._group.me else 0, output)
        return self._start(
            "scatter", rows, outputs, options, collectives.scatter, (output, rows, root)
        )

    def alltoall(self, outputs: Tensors, inputs: Tensors, options: object) -> Work:
        for tensors in (outputs, inputs):
            _check("all_to_all", tensors, self._size, inputs[0], times=0)
        _shapes.check_separate("all_to_all", outputs)
        return self._start(
            "all_to_all", inputs, outputs, options, collectives.all_to_all, (outputs, inputs)
        )

    def all_to_all_single(
        self,
        output: torch.Tensor,
        tensor: torch.Tensor,
        output_rows: list[int],
        input_rows: list[int],
        options: object,
    ) -> Work:
        outputs, inputs = (
            torch.split(whole.data, rows or [len(whole) // self._size] * self._size)
            for whole, rows in ((output, output_rows), (tensor, input_rows))
        )
        for tensors in (outputs, inputs):
            _check("all_to_all", tensors, self._size, tensor, times=0)
        return self._start(
            "all_to_all", [tensor], [output], options, collectives.all_to_all, (outputs, inputs)
        )

    def barrier(self, options: internals.BarrierOptions) -> Work:
        """The options have a negative timeout if the script has given none."""
        seconds = options.timeout.total_seconds()
        arguments = (seconds if seconds >= 0 else None,)
        return self._start("barrier", [], [], options, collectives.barrier, arguments)

    def monitored_barrier(
        self, options: internals.BarrierOptions, _wait_all_ranks: bool = False
    ) -> None:
        self.barrier(options).wait()

    # -- Two ranks --------------------------------------------------------------------------------

    def send(self, tensors: Tensors, target: int, tag: int) -> Work:
        return self._p2p.send(
            self._work("send", tensors, []), _only(tensors), self._rank(target), tag
        )

    def recv(self, tensors: Tensors, source: int, tag: int) -> Work:
        return self._p2p.receive(
            self._work("recv", tensors, tensors), _only(tensors), self._rank(source), tag
        )

    def recv_anysource(self, tensors: Tensors, tag: int) -> Work:
        return self._p2p.receive(
            self._work("recvAnySource", tensors, tensors), _only(tensors), None, tag
        )


internals.hide_from_compiler(Backend, Work, compat.ProcessGroup)
