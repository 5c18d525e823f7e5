"""Lets gradfold's threads wait for a GPU while the script captures a CUDA graph.

`torch.cuda.graph()` captures in CUDA's global mode by default. A wait in any other thread then
fails, and invalidates the capture, unless that thread has changed its own mode. PyTorch offers that
change only in C++, so this module calls the runtime that PyTorch has loaded.
"""

import contextlib
import ctypes
import functools
from collections.abc import Iterator
from typing import Any

import torch

_THREAD_LOCAL = 1  # cudaStreamCaptureModeThreadLocal, and the same mode of HIP


@functools.cache
def _exchange_function() -> Any:
    """Returns None for a build of PyTorch that hides its runtime, as by static linking."""
    runtime = "hip" if torch.version.hip else "cuda"
    # PyDLL keeps Python's lock, for which the thread would otherwise have to wait again.
    return getattr(ctypes.PyDLL(None), f"{runtime}ThreadExchangeStreamCaptureMode", None)


@contextlib.contextmanager
def ignoring_other_threads() -> Iterator[None]:
    """In this block, only a capture of the calling thread restricts that thread's calls."""
    exchange = _exchange_function()
    mode = ctypes.c_int(_THREAD_LOCAL)
    has_changed = exchange is not None and exchange(ctypes.byref(mode)) == 0
    try:
        yield
    finally:
        if has_changed:
            exchange(ctypes.byref(mode))
