"""Runs a function in several ranks of torch.distributed, which are forks of one process."""

import ctypes
import datetime
import logging
import os
import pickle
import signal
import socket
import tempfile
import traceback
from pathlib import Path

import forkserver
import pytest
from server import SCALE, wait_until

torch = pytest.importorskip("torch")
import torch.distributed as dist  # noqa: E402

SECONDS = 60 * SCALE
said = []  # the warnings of gradfold in this rank


def join(backend, name="store", seconds=SECONDS):
    """Creates the default group in a rank. name: another one for each time"""
    dist.init_process_group(
        backend,
        f"file://{os.environ['FOLDER']}/{name}",
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        timeout=datetime.timedelta(seconds=seconds),
    )


def await_file(path):
    wait_until(path.exists, f"the file {path.name}", SECONDS)


def _die_with_parent():
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)


def _rank(body, rank, folder, environment, backend, seconds):
    _die_with_parent()
    os.environ.update(environment)
    socket.gethostname = lambda: environment["HOST"]
    torch.set_num_threads(1)
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("gradfold").addHandler(handler)
    try:
        if backend:
            join(backend, seconds=seconds)
        result = body(rank)
        if dist.is_initialized():
            dist.destroy_process_group()
    except BaseException:
        result = AssertionError(f"rank {rank}:\n{traceback.format_exc()}")
    Path(folder, str(rank)).write_bytes(pickle.dumps(result))


def run(
    body,
    machines,
    server,
    job="job",
    *,
    backend="gradfold",
    seconds=SECONDS,
    meanwhile=None,
    fork=forkserver.fork,
    **variables,
):
    """Returns the results of body(rank), with None for a rank that has ended without one.

    machines:  the number of ranks of each machine, whose hosts are host0, host1, ...
    server:    an address, or one for each machine, or None for private servers
    meanwhile: called again and again while ranks run
    fork:      starts the process of a rank"""
    places = [(machine, local) for machine, size in enumerate(machines) for local in range(size)]
    with tempfile.TemporaryDirectory() as folder:
        processes = [
            fork(
                _rank,
                body,
                rank,
                folder,
                {
                    "RANK": str(rank),
                    "WORLD_SIZE": str(len(places)),
                    "GROUP_RANK": str(machine),
                    "LOCAL_RANK": str(local),
                    "LOCAL_WORLD_SIZE": str(machines[machine]),
                    "HOST": f"host{machine}",
                    "GRADFOLD_JOB": job,
                    "GLOO_SOCKET_IFNAME": "lo",
                    "GRADFOLD_SERVER": server[machine]
                    if isinstance(server, list)
                    else server or "",
                    "FOLDER": folder,
                    **variables,
                },
                backend,
                seconds,
            )
            for rank, (machine, local) in enumerate(places)
        ]
        try:
            for process in processes:
                while meanwhile and process.is_alive():
                    meanwhile()
                process.join(10 * SECONDS)
        finally:
            for process in processes:
                if process.is_alive():
                    process.kill()
        files = [Path(folder, str(rank)) for rank in range(len(places))]
        results = [pickle.loads(file.read_bytes()) if file.exists() else None for file in files]
    failures = [str(result) for result in results if isinstance(result, AssertionError)]
    assert not failures, "\n".join(failures)
    return results
