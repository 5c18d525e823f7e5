# Tests _run.py, _rendezvous.py, _patience.py.
"""Frequent mistakes and failures with DistributedOptimizer, and what users then see. The workers
are real processes.
"""

import os
import random
import re
import subprocess
import sys

import pytest
from conftest import HERE, die_with_the_tests
from server import SCALE, Server, wait_until
from test_examples import run_all
from workers import Workers

torch = pytest.importorskip("torch")

import gradfold.torch  # noqa: E402


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    with Workers(tmp_path_factory.mktemp("workers")) as started:
        yield started


@pytest.fixture(scope="module")
def undisturbed(workers, running):
    """Returns the weights of two workers without failures."""
    address = "{}:{}".format(*running.address)
    both = [workers.start(address, "undisturbed", rank, 2) for rank in range(2)]
    first, second = (worker.weights() for worker in both)
    assert first == second
    return first


def start_all(workers, address, name, size=2, **options):
    return [workers.start(address, name, rank, size, **options) for rank in range(size)]


def test_a_crashed_run_leaves_nothing_behind(workers, address, client, name, undisturbed):
    """The crashed run had other weights. Its gradients must not count."""
    crashed = [workers.start(address, name, rank, 2, seed=7, hold=0 if rank else None)
               for rank in range(2)]
    crashed[1].wait_for("joined at 0")
    wait_until(lambda: client.describe(name).rounds[0].pushes, "the gradients of worker 0")
    for worker in crashed:
        worker.kill()
    assert {w.weights() for w in start_all(workers, address, name)} == {undisturbed}


def test_a_killed_worker_returns_without_a_checkpoint(workers, address, name, undisturbed):
    """Kills both workers several times, worker 0 included."""
    both = [workers.start(address, name, rank, 2, delay=0.08, hold=hold)
            for rank, hold in enumerate((18, 10))]
    for victim, step, hold in ((1, 5, 30), (0, 12, None), (1, 20, None)):
        both[victim].wait_for(f"step {step}\n")
        both[victim].kill()
        both[victim] = workers.start(address, name, victim, 2, delay=0.08, hold=hold)
        both[victim].wait_for("joined at ")
        assert int(re.search(r"joined at (\d+)", both[victim].log())[1]) >= step - 1
    assert {w.weights() for w in both} == {undisturbed}


def test_all_are_killed_and_go_on_from_checkpoints(workers, address, name, tmp_path, undisturbed):
    """torchrun stops all workers if one fails. Only worker 0 writes a checkpoint."""
    def start(hold=None):
        return [workers.start(address, name, rank, 2, delay=0.03, every=5, hold=hold,
                              checkpoint=str(tmp_path / "saved") if rank == 0 else "")
                for rank in range(2)]

    both = start(hold=30)
    both[0].wait_for("step 12\n")
    for worker in both:
        worker.kill()
    both = start()
    assert {w.weights() for w in both} == {undisturbed}
    steps = [int(re.search(r"joined at (\d+)", worker.log())[1]) for worker in both]
    assert steps[0] == steps[1] >= 10 and steps[0] % 5 == 0


def test_two_processes_with_one_rank_are_told(workers, address, name):
    both = [workers.start(address, name, 0, 2) for _ in range(2)]
    for worker in both:
        assert worker.wait(10 * SCALE) == 1
        assert "2 processes have rank 0, and none has rank 1" in worker.log()


def test_another_model_is_told(workers, address, name):
    both = [workers.start(address, name, rank, 2, width=8 + rank) for rank in range(2)]
    for worker in both:
        assert worker.wait(10 * SCALE) == 1
        assert "workers 0 and 1 have different models" in worker.log()


def test_another_world_size_is_told(workers, address, name):
    first = workers.start(address, name, 0, 2)
    wait_until(lambda: first.status() is None, "a start")
    other = workers.start(address, name, 1, 3)
    told = wait_until(lambda: next((w for w in (first, other) if w.status() == 1), None),
                      "an error", 15 * SCALE)
    assert "others use the job with world_size" in told.log()
    for worker in {first, other} - {told}:
        worker.kill()


def test_a_name_in_use_is_told(workers, address, name):
    """The error must reach a single process, and all workers of a second run."""
    both = start_all(workers, address, name, delay=0.1, steps=1000)
    both[0].wait_for("step 3\n")
    late = [workers.start(address, name, 1, 2)]
    assert late[0].wait(15 * SCALE) == 1 and "is in use" in late[0].log()
    late = start_all(workers, address, name)
    for worker in late:
        assert worker.wait(15 * SCALE) == 1 and "is in use" in worker.log()
    before = both[0].log().count("step")
    wait_until(lambda: both[0].log().count("step") > before + 3, "the first run goes on")
    for worker in both:
        worker.kill()


def test_another_learning_rate_is_told(workers, address, name):
    """After one step with another learning rate, the weights differ."""
    first = workers.start(address, name, 0, 2)
    wrong = workers.start(address, name, 1, 2, wrong_step=5)
    assert wrong.wait() == 1
    assert "does not train like the others" in wrong.log() and "step 7" not in wrong.log()
    first.wait_for("other weights or options")
    first.kill()


@pytest.mark.parametrize("keeps", [False, True])
def test_training_goes_on_when_the_server_is_restarted(workers, name, tmp_path, undisturbed, keeps):
    """The restarted server has lost the run, and may have kept older states of the training."""
    state = ("--state-dir", str(tmp_path / "state") if keeps else "off")
    first = Server(*state, preexec=die_with_the_tests).start()
    try:
        listen = "{}:{}".format(*first.address)
        both = start_all(workers, listen, name, delay=0.03)
        both[0].wait_for("step 8\n")
    finally:
        first.kill()
        first.folder.cleanup()
    with Server(*state, listen=(listen,), preexec=die_with_the_tests):
        assert {w.weights() for w in both} == {undisturbed}


@pytest.mark.training
def test_who_waits_says_for_whom(workers, address, name):
    worker = workers.start(address, name, 0, 3, timeout=13)
    assert worker.wait() == 1
    assert re.search(r"gradfold: .* has waited 1\d s for workers 1, 2: slow, dead, or never "
                     "started", worker.log())
    assert "DeadlineExceeded: worker 0" in worker.log()


def test_torchrun_and_slurm_tell_who_is_who(workers, address, name):
    launchers = (
        lambda rank: {"RANK": str(rank), "WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": f"{name}-t"},
        lambda rank: {"SLURM_PROCID": str(rank), "SLURM_NTASKS": "2", "SLURM_JOB_ID": "1234567"})
    for environment in launchers:
        both = [workers.start(address, None, None, None, seed=0, steps=3,
                              environment=environment(rank)) for rank in range(2)]
        assert len({w.weights() for w in both}) == 1
    alone = workers.start(address, None, 0, 1, environment={"TORCHELASTIC_RUN_ID": "none"})
    assert alone.wait() == 1 and "GRADFOLD_JOB" in alone.log()


@pytest.mark.training
def test_random_histories_end_with_the_same_weights(tmp_path):
    """Workers and the server are killed, four times in each history."""
    seed, histories = random.randrange(10**6), 20
    done = subprocess.run(
        [sys.executable, os.path.join(HERE, "run_histories.py"), str(tmp_path), str(seed),
         str(histories)],
        capture_output=True, text=True, timeout=30 * histories * SCALE, check=False)
    print(done.stdout)
    assert done.returncode == 0, f"run_histories.py … {seed} {histories}:\n{done.stderr}"
    undisturbed, *lines = done.stdout.splitlines()
    assert len(lines) == histories
    assert {word for line in lines for word in line.split(": ")[-1].split()} == {undisturbed}
    print(f"figure: DistributedOptimizer: {histories} random histories of 3 workers and a server "
          "that are killed: one hash in all")


def train_without_an_end(kind, address, job):
    """A plain loop, and no close()."""
    torch.manual_seed(0)
    model = torch.nn.Linear(400, 400)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    opt = (gradfold.torch.ElasticOptimizer(inner, model, address, job=job, micro_batches=1,
                                         state_every=1)
           if kind == "elastic" else
           gradfold.torch.DistributedOptimizer(inner, model, address, job=job, rank=0,
                                               world_size=1))
    for _ in range(opt.round, 3):
        opt.zero_grad()
        for _ in opt.mine() if kind == "elastic" else range(1):
            model(torch.ones(1, 400)).square().mean().backward()
        opt.step()


@pytest.mark.parametrize("kind", ["distributed", "elastic"])
def test_a_small_server_has_room_for_trainings_in_a_row(name, kind):
    with Server("--memory", "16MiB", preexec=die_with_the_tests) as server:
        for number in range(12):
            train_without_an_end(kind, "{}:{}".format(*server.address), f"{name}-{number}")


def test_a_training_that_fails_does_not_end(address, name, monkeypatch):
    ended = []
    monkeypatch.setattr(gradfold.Client, "end_job", lambda _, job, timeout: ended.append(job))
    train_without_an_end("distributed", address, name)
    monkeypatch.setattr(sys, "last_value", ValueError(), raising=False)
    train_without_an_end("distributed", address, f"{name}-b")
    assert ended == [name]


UNCLOSED = """
import os, sys, torch, gradfold.torch
end_job = gradfold.Client.end_job
def tell(*arguments):
    end_job(*arguments)
    print("ended", *arguments[1:])
gradfold.Client.end_job = tell
model = torch.nn.Linear(3, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.1)
opt = gradfold.torch.DistributedOptimizer(opt, model, sys.argv[1], job=sys.argv[2], rank=0,
                                          world_size=1)
if os.fork():
    os.wait()
"""


def test_a_job_ends_with_its_program_but_not_with_a_fork(address, name):
    [said] = run_all([["-c", UNCLOSED, address, name]])
    assert said == f"ended {name} 2.0\n"
