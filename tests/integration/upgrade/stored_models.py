"""Unfinished trainings of held weights, as the file recorded/models/VERSION.tar.gz:

models.py                     the program of the trainings
KIND-N/0, KIND-N/1, ...       the state directories of its N servers, which were killed
KIND-N/export.safetensors     an export of that moment
KIND-N/undisturbed.npz        the result of the whole training
"""

import contextlib
import shutil
import sys
from pathlib import Path

from recording import HERE

RECORDINGS = sorted(Path(HERE, "recorded", "models").glob("*.tar.gz"))
TRAININGS = "optimizers-1", "optimizers-2", "wrapped-1", "wrapped-2"
KILLED_STEP, STEPS = 5, 10
EXPORT = "export.safetensors"


@contextlib.contextmanager
def servers_of(build, training, directory):
    """Yields a function that runs a command in the training's folder, with its servers."""

    def run(*command):
        done = build.run(command, training, {"GRADFOLD_SERVER": ",".join(addresses)})
        assert done.returncode == 0, done.stderr

    with contextlib.ExitStack() as stack:
        states = [directory / str(number) for number in range(count_servers(training))]
        servers = [stack.enter_context(build.serve_until_killed(state)) for state in states]
        addresses = ["%s:%d" % server.address for server in servers]
        yield run


def count_servers(training):
    return int(training.name.partition("-")[2])


def command_for(training, steps):
    return sys.executable, "../models.py", training.name.partition("-")[0], str(steps)


def record(build, folder):
    shutil.copy(Path(HERE, "models.py"), folder)
    for training in map(folder.joinpath, TRAININGS):
        training.mkdir()
        with servers_of(build, training, training / "whole") as run:
            run(*command_for(training, STEPS))
        (training / "result.npz").rename(training / "undisturbed.npz")
        shutil.rmtree(training / "whole")
        with servers_of(build, training, training) as run:
            run(*command_for(training, KILLED_STEP))
            run("gradfoldctl", "export", "model", EXPORT)
        (training / "result.npz").unlink()
