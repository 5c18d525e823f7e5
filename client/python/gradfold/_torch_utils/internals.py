"""Uses of names that PyTorch does not promise to keep. `compat` has those that vary by version.

Each of these names needs a row in _gradfold_startup/patches.py.
"""

import contextlib
import datetime
import functools
import importlib
import inspect
import operator
import socket
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

import torch
import torch.distributed as dist
from torch._C import _autograd, _distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from _gradfold_startup import patches
from gradfold._torch_utils import compat

if TYPE_CHECKING:
    from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState

T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., object])

# -- Tensors and modules --------------------------------------------------------------------------

version_of = operator.attrgetter("_version")  # a tensor's version changes with each ordinary write
# These getters return a module's own containers, without the contents of its submodules.
own_buffers = operator.attrgetter("_buffers")
own_parameters = operator.attrgetter("_parameters")
own_modules = operator.attrgetter("_modules")
# Names of the buffers that state_dict() omits.
unsaved_buffers = operator.attrgetter("_non_persistent_buffers_set")


def not_compiled(function: Function) -> Function:
    """Keeps torch.compile() out of a function, and out of all that it calls. Unlike
    torch.compiler.disable(), this imports the compiler only at the first call."""
    from torch._compile import _disable_dynamo  # the launcher must start without this name

    return cast(Function, _disable_dynamo(function))


# -- The backend and the launcher -----------------------------------------------------------------

BarrierOptions = _distributed_c10d.BarrierOptions
RootedReduceOptions = _distributed_c10d.ReduceOptions
ReduceOptions = (
    _distributed_c10d.AllreduceOptions
    | _distributed_c10d.ReduceScatterOptions
    | RootedReduceOptions
)
RootOptions = (
    _distributed_c10d.BroadcastOptions
    | _distributed_c10d.GatherOptions
    | _distributed_c10d.ScatterOptions
    | RootedReduceOptions
)
Store = _distributed_c10d.Store
TCPStore = _distributed_c10d.TCPStore
FileStore = _distributed_c10d.FileStore
GradBucket = _distributed_c10d.GradBucket


def hide_from_compiler(*classes: type) -> None:
    """torch.compile() would trace the methods of these classes, and what they call. The public way
    to prevent that, torch.compiler.disable(), imports the compiler, which takes seconds."""
    frames = torch._C._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    for owner in classes:
        for _, method in inspect.getmembers(owner, inspect.isfunction):
            frames.set_code_exec_strategy(method.__code__, skip)


@functools.cache  # the kernels exist for as long as the result
def refuse_collectives(
    device: str, refuse: Callable[[torch.device], None]
) -> torch.library.Library:
    """Calls refuse() in place of each collective that a type of device has no kernel for. PyTorch
    would give the backend a copy in host memory, and copy it back before the result is there."""
    dispatch_key: Any = torch._C._dispatch_key_for_device(device)
    library = torch.library.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
    for name in torch._C._dispatch_get_all_op_names():
        if name.startswith("c10d::") and not torch._C._dispatch_has_kernel_for_dispatch_key(
            name, dispatch_key
        ):
            library.impl(name, lambda *_, **__: refuse(torch.device(device)), dispatch_key)  # type: ignore[no-untyped-call]
    return library


def backend_of(process_group: dist.ProcessGroup) -> Any:
    """The backend for tensors on the CPU, or None."""
    try:
        backend = process_group._get_backend(torch.device("cpu"))
    except RuntimeError:
        return None
    return getattr(backend, "wrapped_pg", backend)  # TORCH_DISTRIBUTED_DEBUG=DETAIL wraps it


def default_store() -> Store:
    return dist.distributed_c10d._get_default_store()


class GroupRequest(NamedTuple):
    """The arguments with which PyTorch creates a process group, on members and on other ranks."""

    backend: str  # the backend's name as the script has given it
    ranks: list[int]  # empty for the default group
    store: Store
    timeout: datetime.timedelta


def intercept_new_groups(
    handler: Callable[[GroupRequest, Callable[[str], object]], object],
) -> None:
    """From now on, the handler makes each process group. It gets a function that creates the group
    with any backend. PyTorch still reports the backend that the script has asked for."""
    module: Any = dist.distributed_c10d

    def new_group(*args: Any, **kwargs: Any) -> object:
        call = inspect.signature(original).bind(*args, **kwargs)
        given, stores = call.arguments, []
        asked = given["backend"]

        def create(backend: str) -> object:
            if backend == asked:
                group, store = original(*args, **kwargs)
            else:
                config = str(module.BackendConfig(asked))  # BackendConfig raises for a wrong name
                given["backend"] = module.Backend(backend)
                group, store = original(*call.args, **call.kwargs)
                if module._world.pg_map.get(group, [None])[0] == backend:
                    module._world.pg_map[group] = asked, store
                    module._world.pg_backend_config[group] = config
            stores.append(store)
            return group

        ranks, timeout = list(given["global_ranks_in_group"]), given.get("timeout")
        request = GroupRequest(
            str(asked), ranks, given["store"], timeout or dist.default_pg_timeout
        )
        return handler(request, create), stores[0]

    original = patches.wrap(module, "_new_process_group_helper", new_group)


def split_groups_by_hand(cannot_split: Callable[[dist.ProcessGroup], bool]) -> None:
    """Lets split_group() create new groups, for a parent whose backend cannot split itself.
    PyTorch's own way gives a part one backend for all devices, where it needs NCCL and gloo."""
    module: Any = dist.distributed_c10d

    def split_group(*args: Any, **kwargs: Any) -> object:
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        parent = given.get("parent_pg") or module._get_default_group()
        if not (given.get("split_ranks") and cannot_split(parent)):
            return original(*args, **kwargs)
        options = {key: given.get(key) for key in ("timeout", "pg_options", "group_desc")}
        options["backend"] = given.get("backend") or dist.get_backend(parent)
        if "sort_ranks" in inspect.signature(dist.new_group).parameters:
            options["sort_ranks"] = False
        is_whole_world = parent.size() == dist.get_world_size()
        own = dist.GroupMember.NON_GROUP_MEMBER
        for part in given["split_ranks"]:
            ranks = [dist.get_global_rank(parent, rank) for rank in part]
            group = module.new_group(ranks, use_local_synchronization=not is_whole_world, **options)
            own = group if parent.rank() in part else own
        if not is_whole_world and own is dist.GroupMember.NON_GROUP_MEMBER:
            module._process_group_name([], use_hashed_name=True)  # members have counted a group
        return own

    original = patches.wrap(module, "split_group", split_group)
    if hasattr(dist, "split_group"):
        patches.wrap(dist, "split_group", split_group)


def dtensor_of(shard: torch.Tensor, mesh: Any, placements: Any, shape: Any, stride: Any) -> Any:
    """Like DTensor.from_local(), which would move the shard to the device of the mesh."""
    from torch.distributed.tensor import DTensor  # slow, and needed only with FSDP2

    empty = DTensor.from_local(shard.to("meta"), mesh, placements, shape=shape, stride=stride)
    return cast(Any, DTensor)(shard, empty._spec, requires_grad=False)


def divides_by_active_ranks(ddp: DistributedDataParallel) -> bool:
    """True within join(divide_by_initial_world_size=False)."""
    return bool(ddp._join_config.enable) and not getattr(ddp, "_divide_by_initial_world_size", True)


def add_communication_hook(
    ddp: DistributedDataParallel,
    hook: Callable[[None, GradBucket], torch.futures.Future[torch.Tensor]],
) -> None:
    """The public method would make the hook a part of each copy and pickle of the model."""
    _distributed_c10d._register_comm_hook(ddp.reducer, None, hook)


def is_profiling() -> bool:
    """The profiler calls an event asynchronous only if another thread ends it."""
    return _autograd._profiler_enabled()


def begin_event(title: str, inputs: Sequence[torch.Tensor]) -> Callable[[], None]:
    """Begins an event of the profiler. Returns a function that ends it, in any thread."""
    if not is_profiling():
        return lambda: None
    begin: Any = _autograd._record_function_with_args_enter
    handle = begin(title, *inputs)
    if not compat.HAS_ASYNCHRONOUS_EVENTS:
        _autograd._record_function_with_args_exit(handle)
        return lambda: None
    return lambda: _autograd._record_function_with_args_exit(handle)


def wrap_rendezvous_handler(scheme: str, handler: Callable[..., object]) -> None:
    """PyTorch refuses a second handler for env:// or tcp://.

    handler: takes the original handler, and then the arguments of that one"""
    handlers = importlib.import_module("torch.distributed.rendezvous")._rendezvous_handlers
    patches.wrap(handlers, scheme, functools.partial(handler, handlers[scheme]))


def take_over_from_torchrun(
    on_signal: Callable[[int, FrameType | None], None],
    stop_workers: Callable[[list[int]], int],
) -> None:
    """Changes how torchrun stops workers. It also no longer waits for other machines at the end.

    Args:
        on_signal: Replaces torchrun's signal handler, which raises an exception at any moment.
        stop_workers: Gets the ids of the workers before torchrun stops those that still live.
            Returns the seconds for which torchrun may wait. It would wait 30 s in any case.
    """
    if not patches.LAUNCHER.is_available():
        return
    elastic = "torch.distributed.elastic"
    processes: Any = importlib.import_module(f"{elastic}.multiprocessing.api")

    def close(self: Any, death_sig: int | None = None, timeout: int | None = None) -> None:
        original(self, death_sig, stop_workers(list(self.pids().values())))

    original = patches.wrap(processes.PContext, "close", close)
    patches.wrap(processes, "_terminate_process_handler", on_signal)
    agent = importlib.import_module(f"{elastic}.agent.server.api").SimpleElasticAgent
    patches.wrap(agent, "_exit_barrier", lambda self: None)
    # Without an answer of DNS, a failed worker would go unreported for many seconds.
    patches.wrap(socket, "getfqdn", lambda name="": name or socket.gethostname())


# -- DDP and FSDP2, for DiLoCo --------------------------------------------------------------------


def call_before(owner: type[T], method: str, callback: Callable[[T], None]) -> None:
    """From now on, each call of the method first passes its object to the callback."""
    callback = not_compiled(callback)

    def wrapper(self: T, /, *args: object, **kwargs: object) -> object:
        callback(self)
        return original(self, *args, **kwargs)

    original = patches.wrap(owner, method, wrapper)


def call_after(owner: type[T], method: str, callback: Callable[[T], None]) -> None:
    """From now on, each call of the method passes its object to the callback before it returns."""

    def wrapper(self: T, /, *args: object, **kwargs: object) -> object:
        result = original(self, *args, **kwargs)
        callback(self)
        return result

    original = patches.wrap(owner, method, wrapper)


def before_ddp_forward(callback: Callable[[DistributedDataParallel], None]) -> None:
    call_before(DistributedDataParallel, "_pre_forward", callback)


def allow_copies_of_ddp_on_subgroups() -> None:
    """Otherwise deepcopy() and torch.save() of such a model raise an error."""
    patches.wrap(DistributedDataParallel, "_check_default_group", lambda self: None)


def set_ddp_process_group(ddp: DistributedDataParallel, group: dist.ProcessGroup) -> None:
    ddp._update_process_group(group)  # type: ignore[no-untyped-call]


def ddp_parameters(ddp: DistributedDataParallel) -> list[torch.Tensor]:
    """The parameters that DDP keeps equal on all ranks."""
    return list(ddp._module_parameters)


def ddp_buffers(ddp: DistributedDataParallel) -> Callable[[], list[torch.Tensor]]:
    """Returns a function for the buffers that DDP broadcasts. It does not keep the model alive."""
    if not vars(ddp).get("forward_sync_buffers", vars(ddp).get("broadcast_buffers")):
        return list
    module, ignored = weakref.proxy(ddp.module), ddp.parameters_to_ignore
    return lambda: [buffer for name, buffer in module.named_buffers() if name not in ignored]


def bypasses_ddp_reducer(ddp: DistributedDataParallel) -> bool:
    """True if some gradients are all-reduced without the communication hook."""
    return bool(ddp._delay_all_reduce_params or ddp._use_python_reducer)


def is_joining(ddp: DistributedDataParallel) -> bool:
    return bool(ddp._join_config.enable)


def has_reduced_gradients(ddp: DistributedDataParallel) -> bool:
    """True if the last forward pass has prepared an all-reduce in which all ranks take part."""
    return bool(ddp._lazy_init_ran and ddp.require_forward_param_sync) and not is_joining(ddp)


def is_within_reduction(ddp: DistributedDataParallel) -> bool:
    """True if a backward pass has left out some parameters, so DDP has not averaged all gradients.
    The next forward pass then raises an error that says what to do."""
    try:
        if hasattr(ddp, "reducer"):
            ddp.reducer._check_reducer_finalized()
    except RuntimeError:
        return True
    return False


def owes_buffer_broadcast(ddp: DistributedDataParallel) -> bool:
    """True if a forward pass would broadcast the buffers first, and no thread is doing that now."""
    if ddp._use_python_reducer or ddp._delay_all_reduce_all_params or hasattr(ddp, "buffer_hook"):
        return False
    if not ddp.will_sync_module_buffers():  # type: ignore[no-untyped-call]
        return False
    return not any(
        "_sync_buffers" in frame.f_code.co_name and frame.f_locals.get("self") is ddp
        for thread, top in sys._current_frames().items()
        if thread != threading.get_ident()
        for frame, _ in traceback.walk_stack(top)
    )


def broadcast_buffers_early(ddp: DistributedDataParallel) -> None:
    """Makes the broadcast of the next forward pass now, as a pass without gradients would."""
    ddp._sync_buffers()  # type: ignore[no-untyped-call]
    ddp.require_forward_param_sync = False


def collectives_begun(group: dist.ProcessGroup) -> int:
    """Counts the collectives of this rank in a group. Returns 0 if the backend does not tell."""
    if calls_made := getattr(backend_of(group), "calls_made", None):  # gradfold's backend
        return int(calls_made())
    count = 0
    for device in group._device_types:
        with contextlib.suppress(RuntimeError):
            backend: Any = group._get_backend(device)
            count += backend._get_sequence_number_for_group()
    return count


def without_compiler(model: object) -> object:
    """Returns the module that torch.compile() has wrapped, or any other object itself."""
    return own_modules(model)["_orig_mod"] if type(model).__name__ == "OptimizedModule" else model


def is_called_by_ddp_reducer() -> bool:
    """True if C++ has called this package, within a backward pass."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_globals.get("__name__", "").startswith("gradfold."):
        frame = frame.f_back
    # The thread of a device has no frame of Python.
    return frame is None or frame.f_code.co_name == "_engine_run_backward"


def is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


def has_own_communication_hook(ddp: DistributedDataParallel) -> bool:
    return bool(ddp._comm_hooks)


def broadcast_coalesced(
    group: dist.ProcessGroup, tensors: list[torch.Tensor], bucket_bytes: int
) -> None:
    """Broadcasts many tensors from the first rank of a group, in few collectives."""
    _distributed_c10d._broadcast_coalesced(group, tensors, bucket_bytes, 0)


class FsdpRoot:
    """The outermost module of an FSDP2 model, with all sharded modules within it.

    Attributes:
        before_forward: Is called before a forward pass all-gathers anything.
        after_reduction: Is called at the end of a backward pass that reduces gradients.
    """

    def __init__(self, state: "FSDPState") -> None:
        self._context = state._state_ctx
        self._groups = [
            group
            for inner in self._context.all_states
            for group in compat.fsdp_parameter_groups(inner)
        ]
        self.module = torch.nn.ModuleList(state._modules)
        self.meshes = [group.mesh_info.mesh for group in self._groups]
        self.parameters: list[torch.Tensor] = [
            parameter.sharded_param for group in self._groups for parameter in group.fsdp_params
        ]
        self.before_forward: Callable[[], None] = lambda: None
        self.after_reduction: Callable[[], None] = lambda: None

    @property
    def reduces_gradients(self) -> bool:
        return any(group.reduce_grads and group.all_reduce_grads for group in self._groups)

    def set_replicate_group(self, process_group: dist.ProcessGroup) -> None:
        for group in self._groups:
            group.mesh_info.replicate_process_group = process_group

    def reshard(self) -> None:
        """Makes the next forward pass see what the caller's stream now writes to the shards."""
        self._context.post_optim_event = None
        for group in self._groups:
            group.wait_for_unshard()
            group.reshard()


def on_new_fsdp_root(callback: Callable[[FsdpRoot], None]) -> None:
    """Calls the callback in the first forward pass of each model. Only then is its root known."""
    from torch.distributed.fsdp._fully_shard._fsdp_state import FSDPState

    def before_forward(state: FSDPState) -> None:
        state._lazy_init()
        shared = vars(state._state_ctx)
        if "gradfold_root" not in shared:
            callback(root := FsdpRoot(state))
            shared["gradfold_root"] = root
        if state._state_ctx.iter_forward_root is None:
            shared["gradfold_root"].before_forward()

    def after_backward(state: FSDPState) -> None:
        root = vars(state._state_ctx)["gradfold_root"]
        if root.reduces_gradients:
            root.after_reduction()

    call_before(FSDPState, "_root_pre_forward", before_forward)
    call_after(FSDPState, "_root_post_backward_final_callback", after_backward)


FSDP_GROUP_MODULE = "torch.distributed.fsdp._fully_shard._fsdp_param_group"


def prefetch_asynchronously(module: Any, has_backend: Callable[[dist.ProcessGroup], bool]) -> None:
    """Lets FSDP2 continue during a prefetch. It uses a blocking call in a side stream, which with
    NCCL blocks only that stream, but with a backend on the host blocks the script.

    Args:
        module: PyTorch's module FSDP_GROUP_MODULE.
        has_backend: Tells for which process groups to do that.
    """
    if not patches.FSDP2_PREFETCH.is_available():
        return

    def prefetch(target: Any, *args: object, **kwargs: object) -> None:
        is_async = target.unshard_async_op
        group = getattr(target.mesh_info, "shard_process_group", None)
        if not torch.compiler.is_compiling() and group is not None and has_backend(group):
            target.unshard_async_op = True
        try:
            original(target, *args, **kwargs)
        finally:
            target.unshard_async_op = is_async

    original = patches.wrap(module.FSDPParamGroup, "_prefetch_unshard", prefetch)
