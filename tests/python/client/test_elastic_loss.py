# Tests joining.c, tombstone_list.c, recovery.c.
"""A worker outlives the disk of its server. tests/fault_injection/elastic has random faults."""

import concurrent.futures
import itertools
import os
import shutil
import subprocess
import time

import numpy as np
import pytest
from harness import BUILD, checked_server, restart
from server import wait_until
from test_elastic import LIKE, N, Worker, bits, expected, gradient, new_state, update

import gradfold


class Machine:
    """A server whose disk can be lost."""

    def __init__(self, server, folder):
        self.server, self._state, self._backup = server, folder / "state", folder / "backup"

    def worker(self, **options):
        return Worker(
            gradfold.connect(self.server.address), "job", check_determinism=False, **options
        )

    def back_up(self):
        restart(self.server, meanwhile=lambda: shutil.copytree(self._state, self._backup))

    def lose_disk(self):
        """The new disk has the backup, if there is one."""

        def replace():
            shutil.rmtree(self._state)
            if self._backup.exists():
                shutil.copytree(self._backup, self._state)

        restart(self.server, meanwhile=replace)

    def delete_job(self):
        with gradfold.connect(self.server.address) as client:
            client.delete_job("job")


@pytest.fixture
def machine(tmp_path):
    with checked_server(state_dir=tmp_path / "state") as server:
        yield Machine(server, tmp_path)


def paused(worker, steps, after):
    """Runs so many steps, and returns the rest."""
    rest = worker.each_step(steps)
    list(itertools.islice(rest, after))
    return rest


def other_training(machine, steps):
    """A worker with other initial weights, after its first steps."""
    worker = Worker.__new__(Worker)
    worker.state, worker.seen = new_state() | {"w": np.ones(5, np.float32)}, []
    client = gradfold.connect(machine.server.address)
    worker.loop = gradfold.ElasticLoop(
        client, "job", worker.state, LIKE, N, checkpoint_every=4, check_determinism=False
    )
    return worker, paused(worker, 20, steps)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("has_backup", [False, True])
@pytest.mark.parametrize("lost_after", [7, 8, 20], ids=["a step", "a checkpoint", "the last step"])
def test_a_worker_recovers_its_job_and_repeats_no_step(machine, caplog, has_backup, lost_after):
    worker = machine.worker()
    rest = paused(worker, 20, 2)
    if has_backup:
        machine.back_up()
    list(itertools.islice(rest, lost_after - 2))
    machine.lose_disk()
    list(rest)
    restart(machine.server)
    assert [step for step, _, _ in worker.seen] == list(range(20))
    assert bits(worker.state) == bits(machine.worker().state) == expected(20)
    assert caplog.text.count("has lost job 'job'") == (not has_backup)


def test_a_loss_within_a_step_changes_no_bit(machine):
    worker = machine.worker()
    for step in worker.loop.steps(7):
        for number, index in enumerate(worker.loop.microbatches()):
            if (step, number) == (5, 1):
                machine.lose_disk()
            worker.loop.push(index, gradient(worker.state, step, index))
        update(worker.state, worker.loop.mean())
    assert bits(worker.state) == expected(7)


@pytest.mark.slow
def test_a_pull_that_met_the_empty_server_does_not_lose_the_last_update(machine):
    first, second = machine.worker(), machine.worker()
    rest = paused(second, 9, 5)
    for step in first.loop.steps(9):
        for number, index in enumerate(first.loop.microbatches()):
            if (step, number) == (5, 0):
                machine.lose_disk()
                time.sleep(1)  # the pulls are repeated, and refused
                next(rest)
            first.loop.push(index, gradient(first.state, step, index))
        update(first.state, first.loop.mean())
        if step == 5:
            first.loop.finish()
    assert bits(first.state) == expected(6)


def test_a_new_worker_at_the_empty_server_mixes_nothing_in(machine, caplog):
    survivor = machine.worker()
    rest = paused(survivor, 20, 10)
    machine.lose_disk()
    newcomer, its_rest = other_training(machine, 3)
    next(rest)
    restart(machine.server)
    list(its_rest)
    list(rest)
    assert bits(newcomer.state) == bits(survivor.state) == expected(20)
    assert caplog.text.count("The original training is back") == 1
    with gradfold.connect(machine.server.address) as client:
        (kept,) = set(client.jobs()) - {"job"}
        assert kept in caplog.text and gradfold.read_checkpoint(client, kept).step == 1


def test_a_survivor_that_is_behind_waits_and_neither_training_is_lost(machine, caplog):
    survivor = machine.worker()
    rest = paused(survivor, 20, 3)
    machine.lose_disk()
    newcomer, its_rest = other_training(machine, 10)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        ended = pool.submit(list, rest)
        try:
            wait_until(lambda: "has a different training" in caplog.text, "the warning")
            list(its_rest)
            assert bits(machine.worker().state) == bits(newcomer.state) != expected(20)
        finally:
            machine.delete_job()
        ended.result()
    assert bits(survivor.state) == expected(20)


def test_a_failover_saves_no_state_from_the_middle_of_a_step(machine):
    def train(loses_disk):
        worker = machine.worker()
        for step in worker.loop.steps(9):
            worker.state["begun"] = worker.state.get("begun", 0) + 1
            if loses_disk and step == 5:
                machine.lose_disk()
            for index in worker.loop.microbatches():
                worker.loop.push(index, gradient(worker.state, step, index))
            update(worker.state, worker.loop.mean())
            if loses_disk and step == 6:
                break
        return worker.state

    train(loses_disk=True)
    state = train(loses_disk=False)
    assert (state["begun"], bits(state)) == (9, expected(9))


def test_a_deleted_job_stays_deleted_after_a_restart(machine):
    rest = paused(machine.worker(), 20, 5)
    machine.delete_job()
    restart(machine.server)
    restart(machine.server)
    with pytest.raises(gradfold.NotFound, match="it was deleted"):
        list(rest)
    assert gradfold.connect(machine.server.address).jobs() == []


def test_a_backup_does_not_give_a_deleted_model_to_a_new_training(machine):
    _, sleeper = other_training(machine, 15)
    machine.back_up()
    machine.delete_job()
    new = machine.worker()
    rest = paused(new, 9, 5)
    machine.lose_disk()
    list(rest)
    assert bits(new.state) == expected(9)
    with pytest.raises(gradfold.NotFound, match="it was deleted"):
        list(sleeper)


@pytest.mark.slow
@pytest.mark.ci
def test_a_worker_waits_for_a_token_of_a_new_key(tmp_path, monkeypatch, caplog):
    variables = {**os.environ, "GRADFOLDD_IDENTITY": str(tmp_path / "identity")}

    def write_token():
        command = [f"{BUILD}/bin/gradfoldctl", "token", "new", "--quiet", "--job=job"]
        (tmp_path / "new").write_bytes(subprocess.check_output(command, env=variables))
        (tmp_path / "new").rename(tmp_path / "token")

    reason = "this is not the server that the token is for"
    monkeypatch.setenv("GRADFOLD_TOKEN_FILE", str(tmp_path / "token"))
    with checked_server(local="token", identity=tmp_path / "identity") as server:
        write_token()
        worker = Worker(gradfold.connect(server.address), "job")
        rest = paused(worker, 9, 5)
        restart(server, meanwhile=lambda: shutil.rmtree(tmp_path / "identity"))
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            ended = pool.submit(list, rest)
            wait_until(lambda: reason in caplog.text or ended.done(), "the line")
            assert not ended.done(), ended.exception()
            write_token()
            ended.result()
    assert bits(worker.state) == expected(9)
    assert caplog.text.count(reason) == 1
