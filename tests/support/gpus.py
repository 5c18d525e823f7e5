"""Runs functions and commands in processes that have the stand-in GPUs of the folder fakecuda.

Each way skips the test if PyTorch cannot run on the stand-in. Each fails the test if the stand-in
has reported a race, or a context on another GPU than that of the rank.

A function must be at the top level of its file. Its arguments and its result are pickled, so they
have no tensors of a GPU. Within the function, the module fakecuda counts and injects faults:

    with fakecuda.counting() as count:
        train_one_step()
    assert count.waits <= 3

With GRADFOLD_TEST_REAL_GPU=1, the processes get the machine's real GPUs, and share them if there
are too few. Mark a test with `gpu` if it can run so: it must then not use the module fakecuda.
"""

import contextlib
import functools
import os
import pickle
import re
import tempfile
import traceback
from pathlib import Path

import forkserver
import network
import pytest
import ranks
from fakecuda import compiler
from ranks import torch

DEVICE = "cuda"
IS_REAL = bool(os.environ.get("GRADFOLD_TEST_REAL_GPU"))


def require(gpus=1):
    """Skips the test if PyTorch cannot run on the stand-in, or has too few real GPUs."""
    if IS_REAL:
        if torch.cuda.device_count() < gpus:
            pytest.skip(f"needs {gpus} GPUs")
    elif reason := compiler.why_unavailable():
        pytest.skip(f"cannot use the stand-in for CUDA: {reason}")


# -- The stand-in's log ----------------------------------------------------------------------------


def log_of(directory):
    """The stand-in's log of all processes that have used this directory."""
    path = Path(directory, "cuda.log")
    return path.read_text("utf-8", errors="replace") if path.exists() else ""


def check_log(directory, gpus, may_race=False):
    """Fails if the log has a race, or a context that is not on the GPU `LOCAL_RANK % gpus`. A
    process without LOCAL_RANK, such as torchrun, must have no context."""
    log = log_of(directory)
    faults = [] if may_race else re.findall(r".* race .*", log)
    for context in re.finditer(r".* local_rank=(\S+) \S+ context device=(\d+) .*", log):
        local_rank, device = context.groups()
        if local_rank == "-" or int(local_rank) % gpus != int(device):
            faults.append(context[0])
    assert not faults, "the stand-in for CUDA has reported:\n" + "\n".join(faults)


def _preload(inherited):
    return {} if IS_REAL else compiler.environment(inherited)


def _settings(directory, gpus):
    if IS_REAL:
        everything = ",".join(map(str, range(torch.cuda.device_count())))
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", everything).split(",")
        return {"CUDA_VISIBLE_DEVICES": ",".join(visible[:gpus])}
    return {
        "FAKECUDA_DIRECTORY": str(directory),
        "FAKECUDA_LOG": str(Path(directory, "cuda.log")),
        "FAKECUDA_DEVICES": str(gpus),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus))),
    }


# -- Commands --------------------------------------------------------------------------------------


def variables(directory, gpus=1, machine=0):
    """Returns the whole environment for a command such as torchrun on one machine.

    All machines of a training get the same directory. Each has its home in a folder of it. Run the
    commands within watching(), or call check_log() after them."""
    require(gpus)
    home = Path(directory, f"home{machine}")
    home.mkdir(parents=True, exist_ok=True)
    inherited = network.environment(home)
    return {
        **inherited,
        **_preload(inherited),
        **_settings(directory, gpus),
        "FAKECUDA_MACHINE": str(machine),
        "GLOO_SOCKET_IFNAME": "lo",
    }


@contextlib.contextmanager
def watching(directory, gpus=1, may_race=False):
    """Calls check_log() after the block, also if the block fails: a race may be the cause."""
    try:
        yield
    finally:
        check_log(directory, gpus, may_race)


# -- Functions -------------------------------------------------------------------------------------


@functools.cache
def _fork_server():
    """Compiles the stand-in, so that the deadlines of a test do not include that time. The server
    must not import a module that starts CUDA's driver, because its forks could not use CUDA."""
    require()
    return forkserver.ForkServer(forkserver.PYTORCH_MODULES, _preload(os.environ))


def _process(directory, environment, body, arguments):
    ranks._die_with_parent()
    os.environ.update(environment)
    torch.set_num_threads(1)
    try:
        result = body(*arguments)
    except BaseException:
        result = AssertionError(traceback.format_exc())
    Path(directory, "result").write_bytes(pickle.dumps(result))
    os._exit(0)


def call(body, *arguments, gpus=1, may_race=False, **environment):
    """Returns body(*arguments) of one process. An exception becomes an
    AssertionError. The process has LOCAL_RANK=0, unless `environment` has another value."""
    server = _fork_server()
    with tempfile.TemporaryDirectory() as directory, watching(directory, gpus, may_race):
        environment = {"LOCAL_RANK": "0", **_settings(directory, gpus), **environment}
        process = server.fork(_process, directory, environment, body, arguments)
        try:
            process.join(2 * ranks.SECONDS)
            status = process.exitcode
        finally:
            process.kill()
            process.join()
        assert status is not None, "the process has not ended"
        assert status == 0, f"the exit status is {status}"
        result = pickle.loads(Path(directory, "result").read_bytes())
        if isinstance(result, AssertionError):
            raise result
        return result


def _rank(body, gpus, backend, seconds, rank):
    os.environ["FAKECUDA_MACHINE"] = os.environ["GROUP_RANK"]
    if gpus:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    if backend:
        ranks.join(backend, seconds=seconds)
    return body(rank)


def run(
    body,
    machines,
    server,
    job="job",
    *,
    backend="gradfold",
    gpus=None,
    may_race=False,
    seconds=ranks.SECONDS,
    **options,
):
    """Like ranks.run(). Each rank has chosen its GPU before it creates the default group.

    backend:  the name for init_process_group(). With None, the body creates the group.
    gpus:     of each machine, by default one for each rank. With fewer, ranks share them.
    options:  `meanwhile`, and further variables"""
    fork = _fork_server().fork
    if gpus is None:
        gpus = max(machines)
    with tempfile.TemporaryDirectory() as directory, watching(directory, gpus, may_race):
        return ranks.run(
            functools.partial(_rank, body, gpus, backend, seconds),
            machines,
            server,
            job,
            backend=None,
            fork=fork,
            **{**_settings(directory, gpus), **options},
        )
