"""Runs functions in processes that have the simulated accelerator of the folder simgpu.

A test file that imports this module is skipped without PyTorch. A function must be at the top
level of its file. Its arguments and its result are pickled, so they have no tensors of the device.
Within the function, torch.simgpu is the simulator:

    with torch.simgpu.counting() as count:
        train_one_step()
    assert count.waits <= 3, count.places
"""

import functools
import hashlib
import importlib
import os
import pickle
import signal
import tempfile
import traceback
from pathlib import Path

import ranks
from ranks import torch

DEVICE = "simgpu"


def _main(path, body, arguments):
    ranks._die_with_parent()
    torch.set_num_threads(1)
    try:
        importlib.import_module("simgpu")
        result = body(*arguments)
    except BaseException:
        result = AssertionError(traceback.format_exc())
    Path(path).write_bytes(pickle.dumps(result))
    os._exit(0)


class Process:
    """Calls body(*arguments). The end of a `with` block kills the process."""

    def __init__(self, body, *arguments):
        _compile()
        self._file = tempfile.NamedTemporaryFile()
        self._process = ranks.fork(_main, self._file.name, body, arguments)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        self._process.join()
        self._file.close()

    def result(self):
        """Waits for the end. Returns None after SIGKILL. An exception becomes an AssertionError."""
        self._process.join(2 * ranks.SECONDS)
        if self._process.exitcode == -signal.SIGKILL:
            return None
        assert self._process.exitcode == 0, f"the exit status is {self._process.exitcode}"
        result = pickle.loads(Path(self._file.name).read_bytes())
        if isinstance(result, AssertionError):
            raise result
        return result


@functools.cache
def _compile():
    """The deadlines of a test do not include the compiler's time."""
    process = ranks.fork(importlib.import_module, "simgpu")
    process.join()
    assert process.exitcode == 0, "cannot build the simulator: run deploy/install-deps --test"


def call(body, *arguments):
    """Returns body(*arguments) of one process."""
    with Process(body, *arguments) as process:
        return process.result()


def _in_backend(body, rank):
    importlib.import_module("simgpu").pass_collectives()
    ranks.join("gradfold")
    return body(rank)


def with_backend(body, *arguments, **options):
    """Like ranks.run(), with the backend "gradfold" for the CPU and the device."""
    _compile()
    return ranks.run(functools.partial(_in_backend, body), *arguments, backend=None, **options)


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def sha_of(tensors):
    """A hash of the values of tensors on any device."""
    return hashlib.sha256(
        b"".join(
            tensor.detach().cpu().double().contiguous().numpy().tobytes() for tensor in tensors
        )
    ).hexdigest()[:16]


def batch(step, part, device, width=8):
    """An input of shape [16, width] that is equal in all processes and on all devices."""
    generator = torch.Generator().manual_seed(1000 * step + part)
    return torch.randn(16, width, generator=generator, device="cpu").to(device, non_blocking=True)
