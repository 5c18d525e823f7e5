"""All uses of names that PyTorch does not promise to keep. test_private.py checks each."""

import contextlib
import functools
import importlib
import threading
import weakref
from typing import Any, Callable, Dict, Sequence

import torch
import torch.distributed as dist
from torch._C import _autograd, _distributed_c10d

_replaced: Dict[str, Any] = {}  # PyTorch's own backends, by their names
_asked = threading.local()  # .work: refers to the last Work whose future this thread has asked for


class Work(_distributed_c10d.Work):  # type: ignore[misc,unused-ignore]
    """The base of calls in progress. `future` is set by the subclass."""

    future: Any

    def get_future(self) -> Any:
        _asked.work = weakref.ref(self)
        return self.future


def _forward(name: str, to: str) -> None:
    """Before 2.16, PyTorch wraps each Work in one that passes on only wait() and get_future(). So
    is_completed() would never be true. The call of get_future() finds the Work inside."""
    original = getattr(_distributed_c10d.Work, name)

    def method(wrapper: Any) -> Any:
        _asked.work = None
        with contextlib.suppress(RuntimeError):  # some backends have no futures
            wrapper.get_future()
        return original(wrapper) if _asked.work is None else getattr(_asked.work(), to)()

    setattr(_distributed_c10d.Work, name, method)


if torch.__version__ < (2, 16):  # type: ignore[operator,unused-ignore]
    for _name in ("is_completed", "result", "source_rank", "_source_rank"):
        _forward(_name, _name.lstrip("_"))


class Backend(_distributed_c10d.Backend):  # type: ignore[misc,unused-ignore]
    """The base of backends. A subclass of ProcessGroup would fail in functional collectives."""

    def calls_made(self) -> int:
        raise NotImplementedError

    def _set_sequence_number_for_group(self) -> None:
        pass

    def _get_sequence_number_for_group(self) -> int:
        return self.calls_made()


def _own_backend(name: str) -> Any:
    """Returns how PyTorch made a backend before gradfold took its name. PyTorch registers its own
    backends when they are first needed."""
    if name not in _replaced:
        dist.Backend._ensure_backend_registered(name)
        _replaced[name] = dist.Backend._plugins.get(name.upper())
    return _replaced[name]


def register_backend(name: str, create: Callable[[Any, Any], Any], devices: Sequence[str]) -> None:
    """create: takes the options of the group, and those that the program gives to the backend"""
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


def begin_event(title: str, inputs: Sequence[torch.Tensor]) -> Callable[[], None]:
    """Begins an event of the profiler. Returns a function that ends it, in any thread."""
    if not _autograd._profiler_enabled():
        return lambda: None
    handle = _autograd._record_function_with_args_enter(title, *inputs)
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
