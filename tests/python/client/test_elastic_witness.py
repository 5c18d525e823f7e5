# Tests elastic/state/witness.c, witness_text.c, recomputation.c, worker_arithmetic.c,
# core/elastic/witnesses.c, _elastic/arithmetic.py, libraries.py.
"""A worker reproduces the witness of its checkpoint or ends, and a gross difference stops a job."""

import concurrent.futures
import contextlib
import json
import re
import subprocess
import threading

import numpy as np
import pytest
from server import SCALE, Server

import gradfold

EVERY = 4  # steps from one checkpoint to the next


class Worker:
    """Fits a linear model. `change` may alter each gradient, or return None to skip it."""

    def __init__(self, client, name, change=lambda step, gradient: gradient, **options):
        self.state, self.change, self.computed = {"w": np.zeros(40)}, change, []
        options = {"checkpoint_every": EVERY, "repeat_steps": False} | options
        self.loop = gradfold.ElasticLoop(client, name, self.state, self.state["w"], 4, **options)

    def compute(self, step):
        for index in self.loop.microbatches():
            self.computed.append((step, index))
            x = np.random.default_rng([step, index]).normal(size=(8, 40))
            errors = x @ self.state["w"] - x[:, 0]
            gradient = self.change(step, x.T @ errors / 8)
            self.loop.push(index, gradient, np.mean(errors**2), int(gradient is not None))
        self.state["w"] -= self.loop.mean() / 50

    def run(self, steps=12, lost_after=None):
        with self.loop:
            for step in self.loop.steps(steps):
                self.compute(step)
                if step == lost_after:
                    break
        return self.state["w"].tobytes()


def other_script(step, gradient):
    return gradient * 1.001


@pytest.fixture
def right(client, name):
    return Worker(client, f"{name}-undisturbed", check_determinism=False).run()


def expect_refusal(client, name, step, **options):
    with pytest.raises(gradfold.AlreadyExists, match=f"from step {step}: .*ANYWAY={step}$"):
        Worker(client, name, other_script, **options).run()


def connect(*servers):
    return gradfold.connect(",".join("{}:{}".format(*server.address) for server in servers))


def ctl(address, *arguments):
    subprocess.run(["gradfoldctl", *arguments, "--server", address], check=True)


# -- The witness ----------------------------------------------------------------------------------


def test_a_worker_that_restarts_alone_is_checked_first(client, name, right):
    Worker(client, name).run(lost_after=9)
    expect_refusal(client, name, 8)
    worker = Worker(client, name)
    assert worker.run() == right
    assert worker.computed[:3] == [(8, 0)] * 3  # the witness, and its own first micro-batch twice


@pytest.mark.parametrize("accepted", [7, 8])
def test_the_override_holds_for_its_step_only(client, name, monkeypatch, right, accepted):
    Worker(client, name).run(lost_after=9)
    monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", str(accepted))
    if accepted == 8:
        assert Worker(client, name, other_script).run() != right
    else:
        expect_refusal(client, name, 8)


def test_a_program_that_cannot_repeat_itself_has_no_witness(client, name):
    Worker(client, name, periodic_check=False).run(lost_after=9)
    worker = Worker(client, name, other_script)
    worker.run()
    assert worker.computed[:3] == [(8, 0), (8, 0), (8, 1)]


def test_the_variable_of_the_periodic_check_keeps_the_witness(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_PERIODIC_CHECK", "0")
    Worker(client, name).run(lost_after=9)
    expect_refusal(client, name, 8)


def test_a_corrected_program_takes_over_once_no_old_gradient_is_left(tmp_path, right):
    with Server("--state-dir", str(tmp_path)) as server, connect(server) as client:
        Worker(client, "job", lambda _, gradient: -gradient).run(lost_after=0)
        expect_refusal(client, "job", 0)
    with Server("--state-dir", str(tmp_path)) as server, connect(server) as client:
        assert Worker(client, "job").run() == right


def test_a_joiner_waits_for_a_witness_that_is_being_computed(client, name, right):
    is_computing, has_joined, has_ended = (threading.Event() for _ in range(3))

    def wait_for_joiner(step, gradient):
        is_computing.set()
        assert (has_joined if step < 2 else has_ended).wait(20 * SCALE)
        return gradient

    with concurrent.futures.ThreadPoolExecutor() as pool:
        first = pool.submit(Worker(client, name, wait_for_joiner).run)
        assert is_computing.wait(20 * SCALE)
        joiner = Worker(client, name, other_script)
        threading.Timer(0.1, has_joined.set).start()
        with pytest.raises(gradfold.AlreadyExists, match="does not compute what the job has"):
            joiner.run()
        has_ended.set()
        assert first.result() == right


@pytest.mark.parametrize(
    "variable, value, cause",
    [("OMP_NUM_THREADS", "7", "different hardware"), (None, "0.1", "saved with numpy=[1-9]")],
)
def test_a_difference_without_a_tolerance_is_only_reported(
    client, name, caplog, monkeypatch, variable, value, cause
):
    Worker(client, name).run(lost_after=9)
    if variable:
        monkeypatch.setenv(variable, value)
    else:
        monkeypatch.setattr(np, "__version__", value)
    Worker(client, name, lambda _, gradient: 2 * gradient).run()
    assert gradfold.read_checkpoint(client, name).step == 12
    (warning,) = [line for line in caplog.messages if "does not compute" in line]
    assert re.search(f"It continues, because the cause may be .*{cause}", warning)


def test_the_rounding_of_a_converged_training_is_no_fault(client, name):
    def train(order, last_step):
        state = {"w": np.zeros(3)}
        with gradfold.ElasticLoop(client, name, state, state["w"], 2, checkpoint_every=120) as loop:
            for step in loop.steps(140):
                for index in loop.microbatches():
                    x = np.random.default_rng([step, index]).normal(size=(32, 3))
                    errors = (x * state["w"])[:, ::order].sum(1) - x @ [1.1, 2.2, 3.3]
                    loop.push(index, x.T @ errors / 32, np.mean(errors**2))
                state["w"] -= loop.mean() / 2
                if step == last_step:
                    break
        return state["w"]

    train(1, 121)
    assert train(-1, None) == pytest.approx([1.1, 2.2, 3.3])


# -- The witness travels --------------------------------------------------------------------------


def test_a_witness_survives_a_kill_of_the_server(tmp_path):
    killed = Server("--state-dir", str(tmp_path))
    killed.start()
    try:
        with connect(killed) as client:
            Worker(client, "job").run(lost_after=9)
    finally:
        killed.kill()
    with Server("--state-dir", str(tmp_path)) as server, connect(server) as client:
        expect_refusal(client, "job", 8)


def test_a_witness_lies_beside_its_file_and_is_deleted_with_it(address, client, name, tmp_path):
    with Server() as lost, connect(lost) as first:
        Worker(first, name, checkpoint_dir=tmp_path).run(lost_after=2)
    (witness,) = (tmp_path / name).glob(".witness-00000001-*")
    assert json.loads(witness.read_text())["index"] == 0
    expect_refusal(client, name, 1, checkpoint_dir=tmp_path)
    ctl(address, "delete", name, "--checkpoint-dir", tmp_path)
    assert [path.name[:8] for path in (tmp_path / name).iterdir()] == ["deleted-"]


@pytest.mark.parametrize("text", ["", '{"format":1,"subj', '{"format":2}', "\0\xff"])
def test_a_checkpoint_with_a_damaged_witness_loads(client, name, tmp_path, right, text):
    with Server() as lost, connect(lost) as first:
        Worker(first, name, checkpoint_dir=tmp_path).run(lost_after=2)
    (witness,) = (tmp_path / name).glob(".witness-*")
    witness.write_text(text)
    assert Worker(client, name, checkpoint_dir=tmp_path).run() == right


@pytest.mark.parametrize("settings", ["", "another seed"])
def test_an_export_has_the_witness_for_equal_settings(address, client, name, tmp_path, settings):
    Worker(client, name).run(lost_after=9)
    ctl(address, "export", "--allow-older", name, tmp_path / "file")
    ctl(address, "import", f"{name}-copy", tmp_path / "file")
    if settings:
        Worker(client, f"{name}-copy", other_script, settings=settings).run()
        assert gradfold.read_checkpoint(client, f"{name}-copy").step == 12
    else:
        expect_refusal(client, f"{name}-copy", 8)


def test_the_last_witness_reaches_all_servers_and_the_folder(tmp_path):
    with Server() as one, Server() as other:
        with connect(one, other) as client:
            worker = Worker(client, "job", checkpoint_dir=tmp_path)
            worker.loop._adapter.exits_after_leave = True
            with pytest.raises(SystemExit):
                for step in worker.loop.steps(12):
                    worker.compute(step)
                    if step == 5:
                        worker.loop.leave()
            assert worker.loop.has_left and worker.computed[-1] == (6, 0)
        for server in one, other:
            with connect(server) as client:
                expect_refusal(client, "job", 6)
    with Server() as new, connect(new) as client:
        expect_refusal(client, "job", 6, checkpoint_dir=tmp_path)


# -- Workers that have both contributed -----------------------------------------------------------


def take_turns(workers, steps=20):
    """Each step is computed by one worker, in turn. Returns each worker's exception, or None."""
    barrier = threading.Barrier(len(workers), timeout=20 * SCALE)

    def meet():
        with contextlib.suppress(threading.BrokenBarrierError):
            barrier.wait()

    def run(number):
        try:
            for step in workers[number].loop.steps(steps):
                meet()
                for turn in True, False:
                    if (step % len(workers) == number) == turn:
                        workers[number].compute(step)
                    meet()
        finally:
            barrier.abort()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        return [done.exception() for done in [pool.submit(run, n) for n in range(len(workers))]]


def faulty_from(first_step, factor, last_step=99):
    return lambda step, gradient: gradient * (factor if first_step <= step <= last_step else 1)


@pytest.mark.parametrize("faulty", [0, 1])
def test_two_gross_differences_stop_the_job_until_the_user_accepts(tmp_path, monkeypatch, faulty):
    with Server("--state-dir", str(tmp_path)) as server, connect(server) as client:
        workers = [Worker(client, "job") for _ in range(2)]
        workers[faulty].change = faulty_from(5, 1.5)
        errors = take_turns(workers)
        assert [type(error) for error in errors] == [gradfold.Conflict] * 2
        assert any("cannot be reproduced: in micro-batch" in str(error) for error in errors)
    with Server("--state-dir", str(tmp_path)) as server, connect(server) as client:
        step = gradfold.read_checkpoint(client, "job", allow_older=True).step
        with pytest.raises(gradfold.Conflict, match=f"has stopped.*ANYWAY={step}$"):
            Worker(client, "job")
        monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", str(step))
        Worker(client, "job").run(20, lost_after=17)
        monkeypatch.delenv("GRADFOLD_CONTINUE_ANYWAY")
        Worker(client, "job").run(20)
        assert gradfold.read_checkpoint(client, "job").step == 20


@pytest.mark.parametrize("survivor", [0, 1])
def test_no_failover_gets_around_a_dispute(monkeypatch, survivor):
    """The servers of members end with their workers, so any of them may be the last one."""
    with contextlib.ExitStack() as stack:
        one, other = Server(), Server()
        for server in one, other:
            stack.callback(server.start().kill)
        with connect(one, other) as client:
            workers = [Worker(client, "job"), Worker(client, "job", faulty_from(5, 1.5))]
            assert [type(error) for error in take_turns(workers)] == [gradfold.Conflict] * 2
            checkpoint = gradfold.read_checkpoint(client, "job", allow_older=True)
        refusal = pytest.raises(gradfold.Conflict, match="has stopped")
        with connect([one, other][survivor]) as client, refusal:
            Worker(client, "job")
        monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", str(checkpoint.step))
        with connect(one, other) as client:
            worker = Worker(client, "job")
            with worker.loop:
                for step in worker.loop.steps(20):
                    worker.compute(step)
                    if step == checkpoint.step:
                        [one, other][1 - survivor].kill()
            assert gradfold.read_checkpoint(client, "job").step == 20


@pytest.mark.parametrize(
    "change", [faulty_from(5, 1.01), faulty_from(8, 1.5, 8)], ids=["small", "only once"]
)
def test_a_lesser_difference_causes_a_warning(client, name, caplog, change):
    workers = [Worker(client, name), Worker(client, name, change)]
    assert take_turns(workers) == [None, None]
    assert "of step 8, which another worker had computed" in caplog.text


@pytest.mark.slow
@pytest.mark.ci
def test_a_worker_that_drops_the_batches_of_another_ends_alone(client, name):
    dropping = Worker(client, name, lambda step, gradient: None if step >= 5 else gradient)
    healthy, error = take_turns([Worker(client, name), dropping])
    assert healthy is None and isinstance(error, gradfold.AlreadyExists)
    assert "skips micro-batch" in str(error) and "of step 6" in str(error)
