"""Starts gradfold on the machines of support/network.py."""

import os
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

import network

TOP = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("GRADFOLD_BUILD", TOP / "build/release")).resolve()
JOB = "benchmark"


def environment(build, home, checkout=TOP):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != "VIRTUAL_ENV" and not name.startswith("XDG_")
    }
    programs = [str(build / "bin"), os.path.dirname(sys.executable), os.environ["PATH"]]
    return {
        **inherited,
        "HOME": home,
        "TMPDIR": home,
        "PATH": os.pathsep.join(programs),
        "PYTHONPATH": f"{checkout}/client/python:{build}/python",
        "GLOO_SOCKET_IFNAME": "eth0",
        "GRADFOLD_LIBRARY": str(build / "client/libgradfold.so.0"),
        "GRADFOLDD_IDENTITY": f"{home}/identity",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
    }


def new_token(variables):
    """Makes the secrets that all servers share, and returns a worker's token."""
    for words in (["init", variables["GRADFOLDD_IDENTITY"]], ["new", "--quiet", "--job", JOB]):
        done = subprocess.run(
            ["gradfoldctl", "token", *words],
            env=variables,
            check=True,
            capture_output=True,
            text=True,
        )
    return done.stdout.strip()


def torchrun(machine, machines, ranks=1):
    """Returns the command that starts the ranks of one machine. A script must follow."""
    size = [f"--nnodes={machines}", f"--nproc-per-node={ranks}"]
    place = [f"--node-rank={machine}", f"--master-addr={network.address(0)}"]
    return [sys.executable, "-m", "torch.distributed.run", *size, *place]


def wait_for_all(processes, seconds):
    """Returns the exit statuses when all processes have ended, one has failed, or at a timeout."""
    deadline = time.monotonic() + seconds
    while True:
        statuses = [process.poll() for process in processes]
        if None not in statuses or any(statuses) or time.monotonic() > deadline:
            return statuses
        time.sleep(0.2)
