"""Unfinished jobs that a release has left behind, as the file recorded/jobs/VERSION.tar.gz:

jobs.py                  the program of the jobs
directories/KIND/        the directory of a `gradfold worker` whose program has died
folder/                  the checkpoint folder of all jobs
KIND.safetensors         an export of the job
undisturbed/KIND.npz     the result of a run without a fault
machine.json             what the bits of those results depend on
valid.token, revoked.token   tokens for the job "loop", which is also the one with members.json
"""

import contextlib
import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
from recording import HERE, Server

RECORDINGS = sorted(Path(HERE, "recorded", "jobs").glob("*.tar.gz"))
SOURCES = ["directory", "folder", "export"]
MEMBER_ADDRESS = "127.0.0.1:7433"  # in a network namespace


def unpack(recording, folder):
    subprocess.run(["tar", "-xzf", recording, "-C", folder, "--no-same-owner"], check=True)


def describe_machine():
    """Returns what decides on PyTorch's kernels, and so on the bits of a training."""
    lines = Path("/proc/cpuinfo").read_text("utf-8").partition("\n\n")[0].splitlines()
    cpu = [line for line in lines if re.match("model|flags|cache size|CPU part|Features", line)]
    settings = [item for item in os.environ.items() if re.match("ATEN_|MKL_|ONEDNN_", item[0])]
    libraries = "torch", "transformers", "peft", "accelerate", "numpy"
    return {
        "cpu": hashlib.sha256(repr((cpu, sorted(settings))).encode()).hexdigest(),
        **{name: importlib.metadata.version(name) for name in libraries},
    }


def serve_directory(directory, program=None):
    """Returns a server like the one that `gradfold worker` starts in the directory."""
    options = f"--state-dir={directory}/state", f"--identity={directory}/identity", "--local=token"
    return Server(*options, program=program)


def variables_for(server, directory):
    return {
        "GRADFOLD_SERVER": "%s:%d" % server.address,
        "GRADFOLD_TOKEN_FILE": f"{directory}/identity/root.token",
    }


@contextlib.contextmanager
def offered(folder, kind, source):
    """Yields the variables with which a worker finds the job in that source, and in no other."""
    directory = folder / "directories" / kind
    if source != "directory":
        shutil.rmtree(directory / "state")
    with serve_directory(directory) as server:
        variables = variables_for(server, directory)
        if source == "folder":
            variables["GRADFOLD_CHECKPOINT_DIR"] = str(folder / "folder")
        if source == "export":
            command = "gradfoldctl", "import", kind, folder / f"{kind}.safetensors"
            subprocess.run(command, env=os.environ | variables, check=True)
        yield variables


def run_loop(folder, variables):
    command = sys.executable, "jobs.py", "loop"
    return subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=120
    )


def weights_of(folder, kind):
    """Returns the weights of the continued job, and those of the undisturbed one."""
    with np.load(folder / f"{kind}.npz") as result:
        assert result["first_step"] > 0, "the job has begun again"
        with np.load(folder / "undisturbed" / f"{kind}.npz") as undisturbed:
            return result["weights"], undisturbed["weights"]
