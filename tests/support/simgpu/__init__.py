"""A simulated accelerator for PyTorch. After `import simgpu`, there is a device "simgpu".

This module is then also torch.simgpu. The import changes PyTorch for the whole process, so tests
use simulated.py. The first import compiles simgpu.cpp into ~/.cache/gradfold-simgpu.

Kernels are those of the CPU, with the same bits. As with CUDA:
- The host cannot read device memory. Mixing devices raises an exception.
- Copies and most kernels run late. A non_blocking copy to pinned memory is visible after a wait.
- A missing wait_stream() or record_stream() gives wrong numbers or NaN.
- The device has its own random numbers, and its own thread for backward().
- torch.accelerator, autocast, GradScaler, DDP and FSDP2 work. For gloo, use the backend
  "cpu:gloo,simgpu:gloo". Accelerate and Trainer need ACCELERATE_TORCH_DEVICE=simgpu.

Not simulated: time, a second device, lack of memory, NCCL, torch.cuda, torch.compile, sparse
tensors, and the rounding of GPUs. The simulator tries only few orders, so it misses some races.
"""

import collections
import contextlib
import ctypes
import fcntl
import hashlib
import os
import subprocess
import sys
import types
import warnings
from pathlib import Path

import torch
from torch.utils._pytree import tree_map_only

_COUNTERS = (
    "waits",
    "kernels",
    "to_host",
    "to_host_bytes",
    "to_device",
    "to_device_bytes",
    "pageable_bytes",
    "memory",
)
_TORCH = Path(torch.__file__).parent


def _build():
    source = Path(__file__).absolute().with_name("simgpu.cpp")
    key = hashlib.sha256(source.read_bytes() + f"{torch.__version__} {_TORCH}".encode()).hexdigest()
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "gradfold-simgpu")
    folder.mkdir(parents=True, exist_ok=True)
    library = folder / f"{key[:16]}.so"
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            subprocess.run(
                [
                    os.environ.get("CXX", "c++"),
                    "-std=c++20",
                    "-shared",
                    "-fPIC",
                    source,
                    f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}",
                    "-isystem",
                    _TORCH / "include",
                    "-L",
                    _TORCH / "lib",
                    "-lc10",
                    "-ltorch_cpu",
                    "-o",
                    f"{library}.new",
                ],
                check=True,
            )
            os.replace(f"{library}.new", library)
    return ctypes.CDLL(str(library))


_library = _build()
_library.simgpu_counter.restype = ctypes.c_int64


# -- For tests -------------------------------------------------------------------------------------


@contextlib.contextmanager
def counting():
    """Yields an object that has the numbers of _COUNTERS after the block, for all threads. Its
    `places` tell how often the host has waited in each line outside of PyTorch."""
    found = types.SimpleNamespace(places=collections.Counter())

    @ctypes.CFUNCTYPE(None)
    def note():
        frame = sys._getframe().f_back
        while frame and frame.f_back and frame.f_code.co_filename.startswith(str(_TORCH)):
            frame = frame.f_back
        place = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}" if frame else "?"
        found.places[place] += 1

    before = [_library.simgpu_counter(i) for i in range(len(_COUNTERS))]
    _library.simgpu_on_wait(note)
    try:
        yield found
    finally:
        _library.simgpu_on_wait(None)
        for i, name in enumerate(_COUNTERS):
            setattr(found, name, _library.simgpu_counter(i) - before[i])


def so_far(counter):
    """The present value of one of _COUNTERS. "memory" is the bytes of the device in use."""
    return _library.simgpu_counter(_COUNTERS.index(counter))


def refuse_float64(refuse=True):
    """Lets the device refuse float64, as MPS does."""
    _library.simgpu_has_float64(not refuse)


def pass_collectives():
    """Lets backends get the tensors of the device. Otherwise they get copies, as gloo needs."""
    _c10d._destroy()


# -- What PyTorch expects of the module of a device ------------------------------------------------

Stream, Event = torch.Stream, torch.Event
current_stream, set_stream = torch.accelerator.current_stream, torch.accelerator.set_stream
synchronize, device = torch.accelerator.synchronize, torch.accelerator.device_index


def is_available():
    return True


def is_initialized():
    return True


def _is_in_bad_fork():
    return False


def device_count():
    return 1


def current_device():
    return 0


def set_device(device):
    pass


def stream(stream):
    return stream or contextlib.nullcontext()


def _generator():
    return torch._C._accelerator_getDefaultGenerator(0)


def manual_seed(seed):
    _generator().manual_seed(seed)


manual_seed_all = manual_seed


def initial_seed():
    return _generator().initial_seed()


def get_rng_state(device=None):
    return _generator().get_state()


def set_rng_state(state, device=None):
    _generator().set_state(state)


def get_amp_supported_dtype():
    return [torch.float16, torch.bfloat16]


def _autocast(name, narrow):
    def run(*arguments, **keywords):
        dtype = torch.get_autocast_dtype("simgpu") if narrow else torch.float32
        with torch.autocast("simgpu", enabled=False):
            return getattr(torch.ops.aten, name)(
                *(
                    one.to(dtype)
                    if isinstance(one, torch.Tensor) and one.is_floating_point()
                    else one
                    for one in arguments
                ),
                **keywords,
            )

    _aten.impl(name, run, "AutocastPrivateUse1")


def _collective(name):
    """Lets gloo work on copies in host memory, so that DDP and FSDP2 run."""

    def run(*arguments):
        copies = {}

        def to_host(tensor):
            return copies.setdefault(id(tensor), (tensor, tensor.cpu()))[1]

        result = getattr(torch.ops.c10d, name)(*tree_map_only(torch.Tensor, to_host, arguments))
        work = result[-1] if isinstance(result, tuple) else result
        torch.distributed.Work.unbox(work).wait()
        for tensor, copy in copies.values():
            tensor.data.copy_(copy)
        tensors = {id(copy): tensor for tensor, copy in copies.values()}
        return tree_map_only(torch.Tensor, lambda copy: tensors[id(copy)], result)

    _c10d.impl(name, run, "PrivateUse1", allow_override=True)


torch.utils.rename_privateuse1_backend("simgpu")
_library.simgpu_start()
torch._register_device_module("simgpu", sys.modules[__name__])
torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
_all, _aten, _c10d = (torch.library.Library(name, "IMPL") for name in ("_", "aten", "c10d"))
_all.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
for _name in "linear matmul mm bmm addmm conv2d scaled_dot_product_attention".split():
    _autocast(_name, narrow=True)
for _name in "layer_norm group_norm mse_loss cross_entropy_loss".split():
    _autocast(_name, narrow=False)
with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # PyTorch warns of each kernel that is replaced
    for _name in (
        "allreduce_",
        "broadcast_",
        "allgather_",
        "_allgather_base_",
        "scatter_",
        "_reduce_scatter_base_",
        "allgather_into_tensor_coalesced_",
        "reduce_scatter_tensor_coalesced_",
    ):
        _collective(_name)
