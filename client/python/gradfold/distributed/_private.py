"""All uses of names that PyTorch does not promise to keep. test_private.py checks each."""

import contextlib
import functools
import importlib
import inspect
import operator
import threading
import weakref
from typing import Any, Callable, Dict, Sequence, TypeVar, cast

import torch
import torch.distributed as dist
from torch._C import _autograd, _distributed_c10d

Function = TypeVar("Function", bound=Callable[..., Any])

# -- Tensors and modules --------------------------------------------------------------------------

version_of = operator.attrgetter("_version")  # of a tensor: changes with each ordinary write
# Of a module, without those of its submodules. These are the module's own containers.
own_buffers = operator.attrgetter("_buffers")
own_parameters = operator.attrgetter("_parameters")
own_modules = operator.attrgetter("_modules")
unsaved_buffers = operator.attrgetter("_non_persistent_buffers_set")  # their names


def not_compiled(function: Function) -> Function:
    """Keeps torch.compile() out of a function, and out of all that it calls. Unlike
    torch.compiler.disable(), this imports the compiler only at the first call."""
    return cast(Function, torch._disable_dynamo(function))


# -- The backend and the launcher -----------------------------------------------------------------

_Work: Any = _distributed_c10d.Work
_Backend: Any = _distributed_c10d.Backend
_replaced: Dict[str, Any] = {}  # PyTorch's own backends, by their names
_asked = threading.local()  # .work: refers to the last Work whose future this thread has asked for


class Work(_Work):  # type: ignore[misc]
    """The base of calls in progress. `future` is set by the subclass."""

    future: Any

    def get_future(self) -> Any:
        _asked.work = weakref.ref(self)
        return self.future


@functools.lru_cache(maxsize=None)  # once for each name
def _forward(name: str, to: str) -> None:
    """Before 2.16, PyTorch wraps each Work in one that passes on only wait() and get_future(). So
    is_completed() would never be true. The call of get_future() finds the Work inside."""
    original = getattr(_Work, name)

    def method(wrapper: Any) -> Any:
        _asked.work = None
        with contextlib.suppress(RuntimeError):  # some backends have no futures
            wrapper.get_future()
        found: Any = _asked.work
        return getattr(found(), to)() if found else original(wrapper)

    setattr(_Work, name, method)


class Backend(_Backend):  # type: ignore[misc]
    """The base of backends. A subclass of ProcessGroup would fail in functional collectives."""

    # In PyTorch 2.14, the inherited properties call themselves without end.
    supports_coalescing = supports_reconfigure = supports_shrinking = False
    supports_splitting = supports_time_estimate = supports_window = False

    def calls_made(self) -> int:
        raise NotImplementedError

    def _set_sequence_number_for_group(self) -> None:
        pass

    def _get_sequence_number_for_group(self) -> int:
        return self.calls_made()


def hide_from_compiler(*classes: type) -> None:
    """torch.compile() would trace the methods of these classes, and what they call. The public way
    to prevent that, torch.compiler.disable(), imports the compiler, which takes seconds."""
    frames = torch._C._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    for owner in classes:
        for _, method in inspect.getmembers(owner, inspect.isfunction):
            frames.set_code_exec_strategy(method.__code__, skip)


@functools.lru_cache(maxsize=None)  # the kernels exist for as long as the result
def refuse_collectives(device: str, refuse: Callable[[torch.device], None]) -> Any:
    """Calls refuse() in place of each collective that a type of device has no kernel for. PyTorch
    would give the backend a copy in host memory, and copy it back before the result is there."""
    dispatch_key: Any = torch._C._dispatch_key_for_device(device)
    library = cast(Any, torch.library).Library("c10d", "IMPL")
    for name in torch._C._dispatch_get_all_op_names():
        if name.startswith("c10d::") and \
                not torch._C._dispatch_has_kernel_for_dispatch_key(name, dispatch_key):
            library.impl(name, lambda *_, **__: refuse(torch.device(device)), dispatch_key)
    return library


def _own_backend(name: str) -> Any:
    """Returns how PyTorch made a backend before gradfold took its name. PyTorch registers its own
    backends when they are first needed."""
    if name not in _replaced:
        dist.Backend._ensure_backend_registered(name)
        _replaced[name] = dist.Backend._plugins.get(name.upper())
    return _replaced[name]


def register_backend(name: str, create: Callable[[Any, Any], Any], devices: Sequence[str]) -> None:
    """create: takes the options of the group, and those that the program gives to the backend"""
    version: Any = torch.__version__  # which can be compared with numbers
    if version < (2, 16):
        for method in ("is_completed", "result", "source_rank", "_source_rank"):
            _forward(method, method.lstrip("_"))
    if name != "gradfold":
        _own_backend(name)
    dist.Backend.register_backend(name, create, extended_api=True, devices=list(devices))


def create_own_backend(name: str, options: Any, own_options: Any) -> Any:
    """Returns gloo if the program has asked for it or has no accelerator, else the usual backend
    of the accelerator."""
    device = torch.accelerator.current_accelerator(check_available=True)
    usual = dist.Backend.default_device_backend_map.get(device.type if device else "cpu")
    chosen = "gloo" if name == "gloo" or usual in (None, "gradfold") else usual
    plugin = _own_backend(str(chosen))
    if plugin.extended_api:
        return plugin.creator_fn(options, own_options)
    return plugin.creator_fn(options.store, options.group_rank, options.group_size, options.timeout)


def backend_of(process_group: Any) -> Any:
    """The backend for tensors on the CPU, or None."""
    with contextlib.suppress(RuntimeError):
        return process_group._get_backend(torch.device("cpu"))


def divides_by_active_ranks(ddp: Any) -> bool:
    """True within join(divide_by_initial_world_size=False)."""
    return bool(ddp._join_config.enable) and not getattr(ddp, "_divide_by_initial_world_size", True)


def add_communication_hook(ddp: Any, hook: Callable[[None, Any], Any]) -> None:
    """The public method would make the hook a part of each copy and pickle of the model."""
    _distributed_c10d._register_comm_hook(ddp.reducer, None, hook)


def begin_event(title: str, inputs: Sequence[torch.Tensor]) -> Callable[[], None]:
    """Begins an event of the profiler. Returns a function that ends it, in any thread."""
    if not _autograd._profiler_enabled():
        return lambda: None
    begin: Any = _autograd._record_function_with_args_enter
    handle = begin(title, *inputs)
    return lambda: _autograd._record_function_with_args_exit(handle)


def wrap_rendezvous_handler(scheme: str, handler: Callable[..., Any]) -> None:
    """PyTorch refuses a second handler for env:// or tcp://.

    handler: takes the original handler, and then the arguments of that one"""
    handlers = importlib.import_module("torch.distributed.rendezvous")._rendezvous_handlers
    handlers[scheme] = functools.partial(handler, handlers[scheme])


def limit_wait_for_stopped_workers(seconds: int) -> None:
    """Sets the time from torchrun's SIGTERM to its SIGKILL. After the failure of a worker, torchrun
    ignores its own option for this time, and waits 30 s for the other workers."""
    context: Any = importlib.import_module("torch.distributed.elastic.multiprocessing").PContext
    close = context.close
    context.close = lambda self, death_sig=None, timeout=None: close(self, death_sig, seconds)
