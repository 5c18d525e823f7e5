"""Starts training processes as forks of one program, so that PyTorch is imported only once. No fork
is possible after a backward pass.
"""

import contextlib
import ctypes
import hashlib
import os
import signal
import traceback

import torch

torch.optim.SGD([torch.zeros(1)], lr=1)  # PyTorch 2 imports many modules for the first optimizer

PR_SET_PDEATHSIG = 1


def fork(body, log):
    """Starts a process that runs body() and writes its output to the file `log`. The process ends
    with its parent."""
    child = os.fork()
    if child:
        return child
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    status = 1
    try:
        with (
            open(log, "a", encoding="utf-8", buffering=1) as file,
            contextlib.redirect_stdout(file),
            contextlib.redirect_stderr(file),
        ):
            try:
                body()
                status = 0
            except BaseException:
                traceback.print_exc()
    finally:
        os._exit(status)


def sha_of(model):
    """Returns a hash of all weights."""
    state = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    return hashlib.sha256(state).hexdigest()[:16]
