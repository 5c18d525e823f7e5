"""A stand-in for CUDA and NCCL, on which PyPI's CUDA build of PyTorch trains without a GPU.

Tests use it through gpus.py. By hand: `PYTHONPATH=tests/support python -m fakecuda COMMAND...`.
This module has the functions for a process that has the stand-in's GPUs.

Real: torch.cuda, both caching allocators, streams, events, futures, generators, autocast, the
copies between host and device, PyTorch's process group for NCCL, and all that c10d, DDP, FSDP2 and
the frameworks choose for "cuda".

Not real: the runtime, the driver and NVML (the C files, through LD_PRELOAD), NCCL (nccl.c), and the
kernels, which are the CPU's (kernels.cpp). As with a GPU:
- The host cannot read a device pointer.
- A copy to pinned memory arrives only when the host waits for it.
- After fault(), and in the fork of a process that has used CUDA, each call fails.

The log has a line for each context, pinned block and communicator, and for each race: two accesses
of device memory from different streams that nothing orders.

The stand-in shows nothing about time, or about the rounding of a GPU. It lacks CUDA graphs, Triton,
cuDNN, flash attention, kernels that the CPU lacks (SyncBatchNorm), sparse tensors, and NCCL's send
and receive.

Variables:
    FAKECUDA_DEVICES           the number of GPUs [2]
    FAKECUDA_MEGABYTES         the device memory of a process [24576]
    FAKECUDA_PINNED_MEGABYTES  a limit for the pinned memory of a process
    FAKECUDA_INTEGRATED=1      the GPUs report that they share the host's memory
    FAKECUDA_MACHINE           the machine's number, with which NCCL tells GPUs apart [0]
    FAKECUDA_DIRECTORY         where NCCL's ranks exchange files
    FAKECUDA_LAG               seconds for which a query finds an event incomplete [0.005]
    FAKECUDA_ALL_FAIL=1        after a fault, cudaGetDevice() fails too
    FAKECUDA_LOG               the file for the log
    FAKECUDA_VERBOSE=1         the log also has each wait and each pageable copy
    FAKECUDA_TRACE=WORD        each line of the log with that word is followed by the stacks
    FAKECUDA_BUILD             where to compile [~/.cache/gradfold-fakecuda]
"""

import contextlib
import ctypes
import os
import types
from collections.abc import Iterator


def replace_kernels() -> None:
    """Runs during `import torch`, through an entry point."""
    import torch

    _kernels().fakecuda_replace_kernels()
    torch._C._set_cudnn_enabled(False)
    for attention in ("flash", "mem_efficient", "cudnn"):
        getattr(torch._C, f"_set_sdp_use_{attention}")(False)


def _kernels() -> ctypes.CDLL:
    return ctypes.CDLL(os.environ["FAKECUDA_KERNELS"])


def counters() -> dict[str, int]:
    """Returns what all threads of this process have done so far.

    calls, kernels, nccl_calls:  calls that can fail, and launches among them
    event_waits, stream_waits, device_waits:  waits of the host
    spinning_waits:  waits for an event without the flag `blocking`
    to_host, to_device, pageable:  copies, each also with the suffix _bytes
    pinned_allocations, pinned_bytes, device_bytes:  memory that PyTorch's allocators have taken
    pinned_peak, device_peak:  the most bytes since the start, or since reset_peaks()
    contexts:  a bit for each device with a context
    races, events:  races so far, and events that exist
    """
    function = ctypes.CDLL(None).fakecuda_counters
    function.restype = ctypes.c_char_p
    pairs = (word.split("=") for word in function().decode().split())
    return {name: int(value) for name, value in pairs}


def reset_peaks() -> None:
    """Sets pinned_peak and device_peak to the bytes that are allocated now."""
    ctypes.CDLL(None).fakecuda_reset_peaks()


@contextlib.contextmanager
def counting() -> Iterator[types.SimpleNamespace]:
    """Yields an object that has, after the block, the growth of each of the counters().

    Its `waits` is the sum of the three kinds of waits. Its peaks are those within the block, above
    the bytes at the start of the block. To see where the host waits, set FAKECUDA_VERBOSE=1 and
    FAKECUDA_TRACE=wait.
    """
    growth = types.SimpleNamespace()
    reset_peaks()
    before = counters()
    try:
        yield growth
    finally:
        for name, value in counters().items():
            setattr(growth, name, value - before[name])
        growth.waits = growth.event_waits + growth.stream_waits + growth.device_waits


def fault(after: int = 0) -> None:
    """After so many more CUDA calls, each one fails, as after a fault in a kernel. -1 ends that."""
    ctypes.CDLL(None).fakecuda_fault(ctypes.c_long(after))


def pretend_capture(captures: bool = True) -> None:
    """Lets waits fail as during torch.cuda.graph(), unless their thread has changed its mode."""
    ctypes.CDLL(None).fakecuda_pretend_capture(ctypes.c_bool(captures))


def refuse_float64(refuses: bool = True) -> None:
    """Lets kernels raise a TypeError for float64, as those of Apple's GPUs do."""
    _kernels().fakecuda_refuse_float64(ctypes.c_bool(refuses))
