"""Runs docs/optimizer.md and the recommender under torchrun, with kills, and their recipes."""

import contextlib
import re
import shlex
import subprocess
import sys

import harness
import numpy as np
import pytest
from cluster import text_of
from pages import pasted
from ranks import torch
from server import SCALE, wait_until
from test_examples import EXAMPLES, start

import gradfold

STEPS = 100
OPTIONS = f"--steps={STEPS}", "--nouns=nouns"

# torchrun forks its workers, so that a restart imports nothing. With KILLS, each of these places
# kills a worker, once: its push is on its way, or it is before, within or after the job's end.
TORCHRUN = """
import os, signal, time, torch.distributed.run, gradfold.torch
from gradfold import Client

def die(place):
    os.makedirs(place, exist_ok=True)
    os.kill(os.getpid(), signal.SIGKILL)

def disturb(owner, name, is_due):
    original = getattr(owner, name)
    def disturbed(*arguments, **options):
        if not is_due(*arguments) or os.path.exists(f"killed after {name}"):
            return original(*arguments, **options)
        if not os.path.exists(f"killed before {name}"):
            die(f"killed before {name}")
        # After the other worker's death, torchrun's SIGTERM could come before the next kill.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        original(*arguments, **options)
        time.sleep(0.01)
        die(f"killed after {name}")
    setattr(owner, name, disturbed)

if os.environ["KILLS"]:
    step = (0x475246 << 40) + 20
    disturb(Client, "push_pull_async", lambda *call: call[3:5] == (1, step))
    disturb(gradfold.torch.ServerOptimizer, "finish", lambda optimizer: optimizer.worker == 0)
    disturb(Client, "end_job", lambda *call: True)
torch.distributed.run.main()
"""


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    with harness.checked_server(state_dir=tmp_path / "state") as started:
        monkeypatch.setenv("GRADFOLD_SERVER", started.address)
        yield started


def torchrun(server, job, arguments, kills=True):
    """Returns the output and the job's tensors. With kills, also restarts the server."""
    command = ["-c", TORCHRUN, "--run-path", "--start-method=fork", *arguments]
    with gradfold.connect() as client, start(command, KILLS="1" * kills) as process:
        try:
            if kills:
                wait_until(lambda: job in client.jobs(), "the job", 120 * SCALE)
                client.pull(job, into=["gradfold.steps"])
                wait_until(lambda: client.describe(job).version > 40, "40 steps", 120 * SCALE)
                harness.restart(server)
            said = process.communicate(timeout=200 * SCALE)[0]
        finally:
            process.terminate()
        assert process.returncode == 0, said
        arrays = client.pull(job).arrays
    return said, {key: getattr(array, "values", array) for key, array in arrays.items()}


def assert_killed_and_ended(server, folder, job):
    assert len(list(folder.glob("killed *"))) == 6
    harness.restart(server)  # so that the server has surely noticed that all clients have left
    with gradfold.connect() as client, pytest.raises(gradfold.AlreadyExists, match="has ended"):
        client.create_job(job, client.describe(job).nodes, 2, initial={})


@pytest.mark.slow
def test_the_guide_leads_to_a_served_model_despite_kills(server, tmp_path):
    (tmp_path / "wrapped.py").write_text(pasted("docs/optimizer.md", "# wrapped.py", "python"))
    train, export = map(shlex.split, pasted("docs/optimizer.md", "torchrun").splitlines())
    _, tensors = torchrun(server, "sums", train[1:])
    assert tensors["gradfold.steps"].tolist() == [[200], [200]]
    assert_killed_and_ended(server, tmp_path, "sums")
    subprocess.run(export, check=True)
    said = []
    exec(pasted("docs/optimizer.md", "# serve.py", "python"), {"print": said.append})
    assert said == [3.0]


class LocalTables(torch.nn.Module):
    def __init__(self, pairs, width):
        super().__init__()
        self.ids = [torch.from_numpy(np.unique(column)) for column in pairs.T]
        first = (torch.empty(len(ids), width).uniform_(-0.01, 0.01) for ids in self.ids)
        self.rows = torch.nn.ParameterList(first)

    def forward(self, ids):
        return {
            name: rows[torch.searchsorted(known, ids[name].contiguous())]
            for name, known, rows in zip(ids, self.ids, self.rows)
        }


def auc_of_one_process(example, training, test):
    torch.manual_seed(0)
    model = example.Recommender()
    model.tables = LocalTables(np.concatenate([training, test]), example.WIDTH)
    tower = torch.optim.AdamW(model.tower.parameters())
    tables = torch.optim.Adagrad(model.tables.parameters(), example.TABLE_RATE)
    for step in range(STEPS):
        tower.param_groups[0]["lr"] = example.TOWER_RATE * (1 - step / STEPS)
        batch = example.draw_batch(training, [2, step], 2 * example.BATCH)
        example.loss_of(model, *batch).backward()
        tower.step()
        tables.step()
        model.zero_grad()
    return example.auc_of(model, test)


def aucs_in(output):
    return [float(auc) for auc in re.findall(r"test AUC (0\.\d+)", output)]


@pytest.fixture
def example(tmp_path):
    """Also writes a sixth of the data to the file `nouns`, so that a restart is quick."""
    import recommender

    if not recommender.NOUNS.exists():
        pytest.skip("needs the package wordnet-base")
    lines = recommender.NOUNS.read_text("utf-8").splitlines(keepends=True)
    (tmp_path / "nouns").write_text("".join(lines[::6]))
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield recommender
    torch.set_num_threads(threads)


@pytest.mark.slow
@pytest.mark.ci
def test_kills_change_no_bit_of_the_recommender(server, tmp_path, example, capsys, monkeypatch):
    [command] = re.findall(r" torchrun (.*) client/", example.__doc__)
    arguments = [*command.split(), example.__file__, *OPTIONS]
    _, calm = torchrun(server, "calm", [*arguments, "--job=calm"], kills=False)
    said, disturbed = torchrun(server, "recommender", arguments)
    np.testing.assert_equal(disturbed, calm)
    assert_killed_and_ended(server, tmp_path, "recommender")

    subprocess.run(["gradfoldctl", "export", "recommender", "model"], check=True)
    monkeypatch.setattr(sys, "argv", ["recommender.py", *OPTIONS, "--serve", "model"])
    example.main()
    [served] = aucs_in(capsys.readouterr().out)
    assert set(aucs_in(said)) == {served}
    alone = auc_of_one_process(example, *example.read_pairs(tmp_path / "nouns"))
    assert served > max(0.6, alone - 0.02)


@pytest.mark.exhaustive
def test_the_workers_of_the_recipes_train_without_torchrun(server, example):
    """No container starts here."""
    yaml = pytest.importorskip("yaml")
    services = yaml.safe_load(text_of("deploy/recommender/compose.yaml"))["services"]
    job = yaml.safe_load(text_of("deploy/kubernetes/recommender.yaml"))["spec"]
    [container] = job["template"]["spec"]["containers"]
    assert {"name": "WORLD_SIZE", "value": str(job["completions"])} in container["env"]
    assert container["command"] == services["worker0"]["command"]
    with contextlib.ExitStack() as stack:
        processes = []
        for worker in services["worker0"], services["worker1"]:
            place = {name: str(worker["environment"][name]) for name in ("RANK", "WORLD_SIZE")}
            command = [f"{EXAMPLES}/recommender.py", *OPTIONS, "--quorum=1"]
            processes.append(stack.enter_context(start(command, **place)))
            stack.callback(processes[-1].kill)
        said = [process.communicate(timeout=200 * SCALE)[0] for process in processes]
    assert len(aucs := aucs_in("".join(said))) == 2 and max(aucs) > 0.6, said
