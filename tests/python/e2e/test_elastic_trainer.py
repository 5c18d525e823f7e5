# Tests _trainer/worker.py, _trainer/__init__.py, _trainer/state.py, _trainer/settings.py,
# gradfold/transformers.py.
"""A Trainer as an elastic worker. The plain script is the oracle, and one worker gives the bits."""

import multiprocessing
import os
import signal

import forkserver
import numpy as np
import pytest
from harness import list_of
from server import SCALE, wait_until

torch = pytest.importorskip("torch")
elastic_trainings = pytest.importorskip("elastic_trainings")

NO_LIMIT = 10**6


class Training:
    """Workers of one job, or with job=None plain scripts."""

    def __init__(self, folder, address, job, **options):
        self.folder, self._arguments, self._options = folder / str(job), (address, job), options
        self.folder.mkdir()
        self._limit = self._shared(NO_LIMIT)
        self.processes, self._steps = {}, {}

    @staticmethod
    def _shared(number):
        return multiprocessing.get_context("forkserver").RawValue("q", number)

    def start(self, name, **options):
        self._steps[name] = self._shared(0)
        arguments = *self._arguments, self._steps[name], self._limit, self._options | options
        self.processes[name] = forkserver.fork(
            elastic_trainings.work, self.folder / name, *arguments
        )
        return self

    def go_to(self, step, names=""):
        self._limit.value = step
        for name in names:
            process, at = self.processes[name], self._steps[name]
            wait_until(lambda: at.value == step or not process.is_alive(), name, 60 * SCALE)
            assert at.value == step, self.log(name)

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def status(self, name):
        self.processes[name].join(120 * SCALE)
        return self.processes[name].exitcode

    def result(self, name):
        assert self.status(name) == 0, self.log(name)
        return torch.load(self.folder / f"{name}.pt")

    def refusal(self, name):
        assert self.status(name) == 1, self.log(name)
        return self.log(name).strip().splitlines()[-1]


@pytest.fixture
def training(tmp_path, address, request):
    """The epochs also serve to test a list of servers."""
    made = []
    if "epochs" in request.node.name:
        address = list_of(request.getfixturevalue("servers"))
    yield (
        lambda job, **options: made.append(Training(tmp_path, address, job, **options)) or made[-1]
    )
    for process in (process for each in made for process in each.processes.values()):
        process.kill()


def without_work(result):
    return {key: value for key, value in result.items() if key != "computed"}


# The greatest loss is the best, so the best step is the first that was saved, long before the join.
EARLY = {"patience": 7, "eval_steps": 2, "save_steps": 2, "load_best_model_at_end": True}
EARLY |= {"metric_for_best_model": "loss", "greater_is_better": True, "save_total_limit": 1}
EPOCHS = {"eval_strategy": "epoch", "logging_strategy": "epoch", "eval_on_start": True}
EPOCHS |= {"include_num_input_tokens_seen": "non_padding", "logs_train_loss": True}


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.ci),
        pytest.param(EARLY, marks=pytest.mark.slow),
        pytest.param(EPOCHS, marks=pytest.mark.exhaustive),
    ],
    ids=["steps", "early stopping", "epochs"],
)
def test_kills_joins_and_a_freeze_change_neither_the_bits_nor_the_log(training, name, options):
    plain = training(None, **options).start("A").result("A")
    alone = training(f"{name}-alone", **options).start("A").result("A")
    assert np.allclose(alone["update"], plain["update"], rtol=0, atol=1e-5)
    assert alone["output"] == pytest.approx(plain["output"], rel=1e-5)
    assert alone["log"] == [pytest.approx(line, rel=1e-4) for line in plain["log"]]

    many = training(name, **options)
    many.go_to(2)
    for worker in "ABC":
        many.start(worker, directory=str(many.folder / "shared"))
    many.go_to(2, "ABC")
    many.go_to(14)
    many.processes["A"].kill()
    os.kill(many.processes["B"].pid, signal.SIGSTOP)
    many.go_to(14, "C")
    os.kill(many.processes["B"].pid, signal.SIGCONT)
    many.start("D").go_to(15, "BCD")
    many.go_to(NO_LIMIT)
    results = [many.result(worker) for worker in "BCD"] + [many.start("E").result("E")]
    assert all(without_work(result) == without_work(alone) for result in results)
    assert results[1]["computed"] < alone["computed"]
    logs = {worker: many.log(worker) for worker in "BCDE"}
    # If B is frozen while it still replays, the job does outrun it.
    logs["B"] = logs["B"].replace("this worker cannot catch up: it is at step", "")
    for log in logs.values():
        assert "gradfold: warning: this" not in log.replace("this worker was to report step", "")


@pytest.mark.slow
def test_a_stop_at_the_end_of_a_step_ends_only_its_worker_and_one_worker_reports(training, name):
    events = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    many = training(name, report_to=["tensorboard", "wandb"], logging_steps=1, max_steps=10)
    shared = many.folder / "shared"
    many.go_to(1)
    many.start("A", directory=str(shared), leaves_at=5).go_to(1, "A")
    many.start("B", directory=str(shared)).go_to(2, "AB")
    many.go_to(5, "AB")
    os.kill(many.processes["B"].pid, signal.SIGSTOP)
    many.go_to(NO_LIMIT)
    assert many.result("A")["output"][0] == 5 and "before its end" in many.log("A")
    os.kill(many.processes["B"].pid, signal.SIGCONT)
    assert many.result("B")["output"][0] == 10
    (run,) = (shared / "runs").iterdir()
    losses = events.EventAccumulator(str(run)).Reload().Scalars("train/loss")
    assert sorted(event.step for event in losses) == list(range(1, 11))
    runs = [path.name.split("-", 3)[3] for path in many.folder.glob("wandb/offline-run-*")]
    assert runs == [run.name] * 2


@pytest.mark.slow
def test_a_worker_that_has_left_does_not_overwrite_the_result(training, name):
    many = training(name, max_steps=6)
    shared = str(many.folder / "shared")
    many.go_to(2)
    many.start("A", directory=shared, leaves_at=2).go_to(2, "A")
    os.kill(many.processes["A"].pid, signal.SIGSTOP)
    many.go_to(NO_LIMIT)
    many.start("B", directory=shared).result("B")
    os.kill(many.processes["A"].pid, signal.SIGCONT)
    assert "must not save its model" in many.refusal("A")


def test_a_worker_that_differs_is_refused_and_the_difference_is_named(training, name):
    many = training(name, max_steps=1)
    many.start("A").result("A")
    for options, text in (
        ({"learning_rate": 1e-3}, "'learning_rate=0.005', not 'learning_rate=0.001'"),
        ({"gradient_accumulation_steps": 3}, "gradient_accumulation_steps=6"),
        ({"flaw": "one other text"}, "the data for training"),
        (
            {"flaw": "one other frozen weight"},
            "different frozen weights in 'model.base_model.model.lm_head",
        ),
    ):
        assert text in many.start("B", **options).refusal("B")


@pytest.mark.parametrize(
    "options, text",
    [
        ({"flaw": "a moving average"}, "its steps change 'trainer.callback_handler.callbacks."),
        ({"auto_find_batch_size": True}, "auto_find_batch_size"),
    ],
    ids=["an array in a callback", "an argument"],
)
def test_what_only_a_trainer_can_get_wrong_is_refused(training, name, options, text):
    """tests/python/training has the rules that Steps shares."""
    assert text in training(name, **options).start("A").refusal("A")
