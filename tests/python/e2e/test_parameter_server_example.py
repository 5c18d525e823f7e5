"""Tests client/examples/parameter_server.py, with kills of each of its processes.

The oracle applies each round's sum once, in order, and must get the bits of the example.
"""

import contextlib
import pickle
import re

import numpy as np
import pytest
from cluster import run_script
from server import SCALE, wait_until
from test_examples import EXAMPLES, assert_same_trained_weights, digits, run_all, start

import gradfold
import gradfold.testing

WORKERS, STEPS, JOB = 4, 240, "parameter-server"
# Runs the example, and notes its pulls in a folder. While the file `limit` has a number, the
# optimizer does not go beyond that round, so that no host is too fast for the test's kills.
WATCHED = f"""
import os, pathlib, pickle, sys, time
sys.path.insert(0, {EXAMPLES!r})
import gradfold, parameter_server

folder, original = pathlib.Path(sys.argv.pop(1)), gradfold.Client.pull

def pull(client, job, round, **options):
    if job.name != {JOB!r}:
        (folder / f"{{os.getpid()}}.wants.{{round}}").touch()
        return original(client, job, round, **options)
    sums = original(client, job, round, **options)
    (folder / "new").write_bytes(pickle.dumps((round, sums.arrays)))
    (folder / "new").rename(folder / f"{{os.getpid()}}.{{round}}.sum")
    while round >= int((folder / "limit").read_text() or 0):
        time.sleep(0.01)
    return sums

gradfold.Client.pull = pull
parameter_server.main()
"""


class Training(contextlib.ExitStack):
    def __init__(self, folder, address, quorum):
        super().__init__()
        self._folder, self._address, self._quorum = folder, address, quorum
        self.processes = {}

    def start(self, role):
        """`role` is "optimizer", or the number of a worker. Kills that role's earlier process."""
        self.kill(role)
        options = [f"--workers={WORKERS}", f"--steps={STEPS}", f"--quorum={self._quorum}"]
        options.append("--optimizer" if role == "optimizer" else f"--worker={role}")
        options.append(f"--step-seconds={0.05 if role == 0 else 0.005}")
        process = start(["-c", WATCHED, self._folder, *options], GRADFOLD_SERVER=self._address)
        self.processes[role] = self.enter_context(process)
        self.callback(process.kill)

    def kill(self, role):
        if role in self.processes:
            self.processes[role].kill()
            self.processes[role].wait()

    def run_until(self, round, limit):
        """Returns when the optimizer has pulled `round`. It goes on until it has pulled `limit`."""
        (self._folder / "limit").write_text(str(limit))
        wait_until(lambda: any(self._folder.glob(f"*.{round}.sum")), f"round {round}", 60 * SCALE)

    def await_blocked_worker(self, worker, missing_version):
        note = self._folder / f"{self.processes[worker].pid}.wants.{missing_version}"
        wait_until(note.exists, f"worker {worker} to wait for the optimizer", 60 * SCALE)


def replay(folder):
    """Returns the weights that SGD with momentum gets from the sums that optimizers have pulled."""
    sums = {}
    for file in folder.glob("*.sum"):
        round, arrays = pickle.loads(file.read_bytes())
        earlier = sums.setdefault(round, arrays)
        assert all(np.array_equal(earlier[name], arrays[name]) for name in arrays), round
    weights = digits.initial_weights()
    for name, array in weights.items():
        velocity = np.zeros_like(array)
        for round in range(STEPS):
            velocity = np.float32(0.5) * velocity + sums[round][name]
            array -= np.float32(0.2) * velocity
    return weights


@pytest.mark.slow
@pytest.mark.parametrize("quorum", [1, 3])
@pytest.mark.sampled
def test_each_sum_is_applied_once_although_every_process_is_killed(tmp_path, quorum):
    with gradfold.testing.server() as server, Training(tmp_path, server.address, quorum) as job:
        (tmp_path / "limit").write_text("0")
        for role in (0, 1, 2, "optimizer"):
            job.start(role)
        job.run_until(20, limit=40)
        job.start(3)  # late
        job.start(1)
        job.run_until(60, limit=80)
        job.start("optimizer")
        job.run_until(100, limit=120)
        server.kill()
        server.start()

        job.run_until(140, limit=140)
        job.kill("optimizer")  # after the pull of a sum, and before the push of its update
        for _ in range(3):
            for worker in range(WORKERS):
                job.start(worker)
            for worker in range(WORKERS):
                job.await_blocked_worker(worker, 141)
        job.start("optimizer")
        job.run_until(STEPS - 1, limit=STEPS)
        outputs = [own.communicate(timeout=60 * SCALE)[0] for own in job.processes.values()]
        assert [own.returncode for own in job.processes.values()] == [0] * 5, outputs
    assert_same_trained_weights([*outputs, digits.summary(replay(tmp_path), *digits.load()[1])])


def test_a_second_run_says_that_the_job_has_finished_and_prints_no_model(address, name):
    command = [f"{EXAMPLES}/parameter_server.py", f"--server={address}", f"--job={name}"]
    commands = [[*command, "--steps=3", role] for role in ("--optimizer", "--worker=0")]
    assert all("test accuracy" in said for said in run_all(commands))
    for said in run_all(commands):
        assert "has finished already" in said and "accuracy" not in said


def test_other_jobs_cannot_take_the_memory_of_the_trained_model():
    with (
        gradfold.testing.server(memory="16MiB") as server,
        gradfold.connect(server.address) as client,
    ):
        command = [f"{EXAMPLES}/parameter_server.py", f"--server={server.address}", "--steps=3"]
        run_all([[*command, role] for role in ("--optimizer", "--worker=0")])
        for number in range(64):
            with contextlib.suppress(gradfold.ResourceExhausted):
                node = gradfold.Node("w", (2**20 >> number // 4,), "f32")
                client.create_job(f"other-{number}", [node], 1)
        assert client.pull("parameter-server.state", None).round == 3


def test_the_commands_of_the_docstring_train(tmp_path):
    (tmp_path / "client").symlink_to(f"{EXAMPLES}/..")
    source = (tmp_path / "client/examples/parameter_server.py").read_text("utf-8")
    commands = "\n".join(re.findall(r"(?m)^    .*client/examples/.*", source))
    said = run_script(tmp_path, f"serve '{JOB}*'\ndisown\n{commands}\nwait")
    results = re.findall(r"test accuracy \S+ %, weights \w{16}", said)  # lines can join
    assert len(results) + said.count("has finished already") == 5, said  # a worker may be late
    assert_same_trained_weights(results)


@pytest.mark.parametrize("workers, quorum, models", [(8, 1, 24), (100, 10, 29)])
def test_the_jobs_reserve_the_memory_that_the_docstring_states(workers, quorum, models):
    model = np.zeros(1_000_000, np.float32)
    with gradfold.testing.server() as server, gradfold.connect(server.address) as client:
        before = client.ping().memory_left
        client.create_job("state", {"weight": model, "momentum": model}, 1)
        retained = workers // quorum + 1
        client.create_job("gradients", {"w": model}, workers, quorum=quorum, retain_rounds=retained)
        reserved = (before - client.ping().memory_left) / model.nbytes
    assert round(reserved) == models
