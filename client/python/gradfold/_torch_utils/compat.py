"""All differences between the versions of PyTorch. Other modules are written for the newest one.

Before 2.14, Python cannot subclass Backend. There, a subclass of ProcessGroup passes each call on
to gradfold's backend.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch._C import _distributed_c10d as c10d

from _gradfold_startup import patches
from _gradfold_startup.imports import after_import

if TYPE_CHECKING:
    BackendOptions = c10d._DistributedBackendOptions
else:  # only annotations use this private name
    BackendOptions = Any

_VERSION: Any = torch.__version__  # this object can be compared with numbers
# True from PyTorch 2.14 on.
_HAS_PYTHON_BACKENDS = hasattr(dist.Backend, "_ensure_backend_registered")
# Before 2.12, the profiler drops an event that another thread ends.
HAS_ASYNCHRONOUS_EVENTS: bool = _VERSION >= (2, 12)


def record_blocking_event(device: torch.device) -> Any:
    """Records an event in the caller's stream. A thread that waits for it sleeps, whereas CUDA's
    usual events keep a core busy. Older versions of torch.Event ignore `blocking`."""
    if device.type != "cuda":
        return torch.accelerator.current_stream(device).record_event()
    event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
    event.record(torch.cuda.current_stream(device))
    return event


# -- Calls in progress ----------------------------------------------------------------------------

_Work: Any = c10d.Work
_asked = threading.local()  # .work: refers to the last Work whose future this thread has asked for


class Work(_Work):  # type: ignore[misc]
    """The base of calls in progress."""

    def future(self) -> torch.futures.Future[list[torch.Tensor]]:
        raise NotImplementedError

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        _asked.work = weakref.ref(self)
        return self.future()


@functools.cache  # once for each name
def _forward_to_inner_work(name: str, to: str) -> None:
    """Before 2.16, PyTorch wraps each Work in one that passes on only wait() and get_future(). So
    is_completed() would never be true. The call of get_future() finds the Work inside."""

    def method(wrapper: dist.Work) -> object:
        _asked.work = None
        with contextlib.suppress(RuntimeError):  # some backends have no futures
            wrapper.get_future()
        work_ref: Any = _asked.work
        return getattr(work_ref(), to)() if work_ref else original(wrapper)

    original = patches.wrap(_Work, name, method)


def premul_factor(operation: dist.ReduceOp) -> Any:
    """The factor of PREMUL_SUM. Old versions show it only to pickle."""
    state: Any = operation.__getstate__()
    return state[1]


# -- Backends -------------------------------------------------------------------------------------


class _PlainBackend:
    """Stands for the class Backend before 2.14."""

    def __init__(self, rank: int, size: int) -> None:
        pass

    def name(self) -> str:
        return "gradfold"


_Backend: Any = c10d.Backend if _HAS_PYTHON_BACKENDS else _PlainBackend


class Backend(_Backend):  # type: ignore[misc]
    """The base of backends."""

    # In PyTorch 2.14, the inherited properties call themselves without end.
    supports_coalescing = supports_reconfigure = supports_shrinking = False
    supports_splitting = supports_time_estimate = supports_window = False

    def calls_made(self) -> int:
        raise NotImplementedError

    def _set_sequence_number_for_group(self) -> None:
        pass

    def _get_sequence_number_for_group(self) -> int:
        return self.calls_made()


def register_backend(create: Callable[[BackendOptions], Backend], devices: Sequence[str]) -> None:
    """Registers the name "gradfold"."""

    def create_plugin(options: BackendOptions, _backend_options: object) -> Any:
        backend = create(options)
        return backend if _HAS_PYTHON_BACKENDS else ProcessGroup(backend, options, devices)

    if _VERSION < (2, 16):
        for method in ("is_completed", "result", "source_rank", "_source_rank"):
            _forward_to_inner_work(method, method.lstrip("_"))
    if not _HAS_PYTHON_BACKENDS:
        _show_groups_to_compiler_later()
    dist.Backend.register_backend(
        "gradfold", create_plugin, extended_api=True, devices=list(devices)
    )


# -- Process groups before 2.14 -------------------------------------------------------------------


@functools.cache  # once
def _show_groups_to_compiler_later() -> None:
    after_import("torch._dynamo.variables.distributed", _show_groups_to_compiler)


def _show_groups_to_compiler(module: Any) -> None:
    """torch.compile() would not accept a subclass of ProcessGroup in a collective."""
    if variable := getattr(module, "ProcessGroupVariable", None):

        def is_process_group(value: object) -> bool:
            return type(value) is ProcessGroup or original(value)

        original: Callable[[object], bool] = patches.wrap(
            variable, "is_process_group", is_process_group
        )


def _collective(name: str, options_type: type) -> Callable[..., Any]:
    """Returns a method of ProcessGroup that calls the method of the backend with this name."""

    def method(group: ProcessGroup, *args: Any, opts: object = None) -> Any:
        if not (args and isinstance(args[-1], options_type)):
            args = (*args, opts or options_type())
        return getattr(group.backend, name)(*args)

    return method


def _through_base(name: str) -> Callable[..., Any]:
    """Like _collective(), for methods that the base class calls back. The base class completes
    short forms, such as `group.allreduce(tensor)`. It also wraps the Work, whose Python half would
    otherwise be freed while DDP's join() still needs it."""
    state = threading.local()  # .is_callback

    def method(group: ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        if vars(state).pop("is_callback", False):
            return getattr(group.backend, name)(*args)
        state.is_callback = True
        try:
            return getattr(dist.ProcessGroup, name)(group, *args, **kwargs)
        finally:
            state.is_callback = False

    return method


_ProcessGroup: Any = dist.ProcessGroup


class ProcessGroup(_ProcessGroup):  # type: ignore[misc]
    """Passes each call on to a backend. Names in camel case are those that C++ asks for."""

    def __init__(self, backend: Backend, options: BackendOptions, devices: Sequence[str]) -> None:
        super().__init__(options.group_rank, options.group_size)
        self.backend = backend
        self._store = options.store
        self._devices = [torch.device(device) for device in devices]
        self._name = self._description = ""

    allreduce = _through_base("allreduce")
    allgather = _through_base("allgather")
    barrier = _through_base("barrier")
    broadcast = _through_base("broadcast")
    reduce_scatter = _through_base("reduce_scatter")
    allgather_coalesced = _collective("allgather_coalesced", c10d.AllgatherOptions)
    allreduce_coalesced = _collective("allreduce_coalesced", c10d.AllreduceCoalescedOptions)
    alltoall = _collective("alltoall", c10d.AllToAllOptions)
    gather = _collective("gather", c10d.GatherOptions)
    reduce = _collective("reduce", c10d.ReduceOptions)
    scatter = _collective("scatter", c10d.ScatterOptions)
    _allgather_base = all_gather_single = _collective("all_gather_single", c10d.AllgatherOptions)
    alltoall_base = all_to_all_single = _collective("all_to_all_single", c10d.AllToAllOptions)
    _reduce_scatter_base = reduce_scatter_single = _collective(
        "reduce_scatter_single", c10d.ReduceScatterOptions
    )
    allgather_into_tensor_coalesced = all_gather_single_coalesced = _collective(
        "all_gather_single_coalesced", c10d.AllgatherOptions
    )
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced = _collective(
        "reduce_scatter_single_coalesced", c10d.ReduceScatterOptions
    )

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        options = c10d.BarrierOptions()
        if timeout is not None:
            options.timeout = timeout
        self.backend.monitored_barrier(options, wait_all_ranks)

    def send(self, *args: Any) -> Any:
        return self.backend.send(*args)

    def recv(self, *args: Any) -> Any:
        return self.backend.recv(*args)

    def recv_anysource(self, *args: Any) -> Any:
        return self.backend.recv_anysource(*args)

    def _start_coalescing(self, device: torch.device) -> None:
        self.backend.start_coalescing()

    def _end_coalescing(self, device: torch.device) -> Any:
        return self.backend.end_coalescing()

    def set_timeout(self, timeout: Any) -> None:
        self.backend.set_timeout(timeout)

    def shutdown(self) -> None:
        self.backend.shutdown()

    def abort(self) -> None:
        self.backend.abort()

    def get_group_store(self) -> c10d.Store:
        return self._store

    def getBackendName(self) -> str:
        return "gradfold"

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    @property
    def _device_types(self) -> list[torch.device]:
        return self._devices

    def _get_backend(self, device: torch.device) -> Backend:
        return self.backend

    def _get_sequence_number_for_group(self) -> int:
        return self.backend.calls_made()
