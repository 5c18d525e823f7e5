# Tests checks/accelerate_backward.py, findings.py, forgotten_schedulers.py, survey.py.
"""What `Steps` refuses only in a new job, the sound scripts that look alike, and the override."""

import itertools

import pytest

torch = pytest.importorskip("torch")

from torch.utils.data import DataLoader, IterableDataset  # noqa: E402

import gradfold  # noqa: E402
from gradfold._elastic import libraries  # noqa: E402
from gradfold._training.upgrade import adapters  # noqa: E402
from gradfold.torch import Steps  # noqa: E402


@pytest.fixture(autouse=True)
def job(monkeypatch, address, name):
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    monkeypatch.setenv("GRADFOLD_JOB", name)


def batches(last=15):
    return [torch.full((2, 8), row) for row in (*range(15), last)]


def new_steps(loader=None, rate=0.001):
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    steps = Steps(model, batches() if loader is None else loader, 2, {"optimizer": optimizer})
    return steps, lambda rows: model(rows.float()).tanh().sum(), optimizer


def train(steps, loss_of, optimizer, count=None, epochs=None, backward=None):
    made = []
    for step in steps.until(count, epochs=epochs):
        for rows in steps.batches():
            (backward or steps.backward)(loss_of(rows))
        optimizer.step()
        made.append(step)
    return made


def test_other_data_continue_only_with_the_override_of_their_step(monkeypatch):
    train(*new_steps(), 3)
    other = [rows + 1 for rows in batches()]
    monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", "2")
    with pytest.raises(gradfold.AlreadyExists, match="different data.*CONTINUE_ANYWAY=3"):
        new_steps(other)
    monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", "3")
    assert train(*new_steps(other), 5)[-1] == 4
    assert train(*new_steps(other), 7)[-1] == 6


def test_other_data_continue_after_an_upgrade_of_a_library(monkeypatch, caplog, capfd):
    train(*new_steps(), 3)
    upgraded = libraries.versions() | {"numpy": "99"}
    monkeypatch.setattr(libraries, "versions", lambda: upgraded)
    assert train(*new_steps(batches(last=0)), 5)[-1] == 4
    assert "numpy 99 in place of" in caplog.text + capfd.readouterr().err


def test_a_row_that_the_training_never_reads_may_be_broken():
    class Broken:
        def __iter__(self):
            yield from batches()
            raise OSError

    train(*new_steps(Broken()), 2)
    assert train(*new_steps(Broken()), 4)[-1] == 3


def test_a_number_that_moves_toward_a_bias_is_no_average_of_it():
    steps, loss_of, optimizer = new_steps()
    countdown = torch.tensor([100.0])
    for _ in steps.until(5):
        for rows in steps.batches():
            steps.backward(loss_of(rows))
        optimizer.step()
        countdown -= 1
    assert countdown <= 95  # the checks repeat a step


def test_an_optimizer_may_keep_a_counter_beside_its_moments():
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    optimizer.state["calls"] = torch.ones(1)
    steps = Steps(model, batches(), 2, {"optimizer": optimizer})
    assert train(steps, lambda rows: model(rows.float()).sum(), optimizer, 2)[-1] == 1


def test_an_optimizer_may_have_nested_options():
    model = torch.nn.Linear(8, 1)
    optimizer = torch.optim.SGD([{"params": model.parameters(), "ranges": ((0, 1), (1, 2))}], 0.001)
    steps = Steps(model, batches(), 2, {"optimizer": optimizer})
    assert train(steps, lambda rows: model(rows.float()).sum(), optimizer, 2)[-1] == 1


def test_the_constants_of_a_scheduler_that_is_told_the_step_stay_plain(tmp_path):
    class Schedule:
        def __init__(self, optimizer):
            self.optimizer, self.offset, self.now = optimizer, 1, 0

        def step(self, step):
            self.now = self.offset + step
            self.optimizer.param_groups[0]["lr"] = 0.001 / self.now

    steps, loss_of, optimizer = new_steps()
    schedule = Schedule(optimizer)
    for step in steps.until(4):
        schedule.step(step)
        for rows in steps.batches():
            steps.backward(loss_of(rows))
        optimizer.step()
        torch.save([schedule.offset, schedule.now], tmp_path / "own.pt")
    assert torch.load(tmp_path / "own.pt") == [1, 4]


def test_an_own_scheduler_that_counts_its_steps_is_refused():
    class Schedule:
        def __init__(self, optimizer):
            self.optimizer, self.now = optimizer, 0

        @torch.no_grad()
        def step(self):
            self.now += 1

    steps, loss_of, optimizer = new_steps()
    schedule = Schedule(optimizer)
    with pytest.raises(TypeError, match="the scheduler 'schedule'"):
        for _ in steps.until(4):
            for rows in steps.batches():
                steps.backward(loss_of(rows))
            optimizer.step()
            schedule.step()


def train_with_forgotten_scheduler(epochs):
    steps, loss_of, optimizer = new_steps()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    for _ in steps.until(epochs=epochs):
        for rows in steps.batches():
            steps.backward(loss_of(rows))
        optimizer.step()
        if steps.ends_epoch:
            scheduler.step()
    return scheduler.last_epoch


def test_a_scheduler_of_epochs_is_refused_in_the_first_step(monkeypatch):
    with pytest.raises(TypeError, match="the scheduler 'scheduler'.*CONTINUE_ANYWAY=0"):
        train_with_forgotten_scheduler(2)
    monkeypatch.setenv("GRADFOLD_CONTINUE_ANYWAY", "0")
    last_epoch = train_with_forgotten_scheduler(2)
    assert last_epoch == 2 and type(last_epoch) is int


def test_a_job_of_format_1_keeps_its_checks(monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(adapters, "FORMAT", 1)
        train(*new_steps(), 2)
    assert train(*new_steps(batches(last=0), rate=0.5), 3)[-1] == 2
    assert train_with_forgotten_scheduler(2) == 2


class Stream(IterableDataset):
    def __init__(self, turn):
        self.turn, self.passes = turn, 0

    def __iter__(self):
        yield from (rows + self.turn * self.passes for rows in batches()[:4])
        self.passes += 1


def persistent_loader(turn):
    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    return DataLoader(Stream(turn), None, **options)


def test_a_stream_that_needs_persistent_processes_is_refused():
    with pytest.raises(TypeError, match="epoch 1 begins with the same batches"):
        train(*new_steps(persistent_loader(turn=1)), epochs=2)


def test_a_stream_with_one_order_may_have_persistent_processes():
    assert train(*new_steps(persistent_loader(turn=0)), epochs=2)[-1] == 3


def test_epochs_that_are_counted_from_a_wrong_length_are_refused():
    class ShortLength:
        def __iter__(self):
            return itertools.islice(batches(), 6)

        def __len__(self):
            return 4

    steps, *script = new_steps(ShortLength())
    with pytest.raises(TypeError, match="steps_in_epoch is too small"):
        train(steps, *script, 2 * steps.steps_in_epoch)
    assert train(*new_steps(ShortLength()), epochs=2)[-1] == 5


def test_the_first_loss_that_is_not_zero_shows_whether_accelerate_gets_it_divided():
    accelerate = pytest.importorskip("accelerate")
    accelerator = accelerate.Accelerator(cpu=True)

    def train_with(divisor):
        steps, loss_of, optimizer = new_steps()

        def backward(loss):
            accelerator.backward(loss, gradient=torch.tensor(1 / divisor))
            steps.report(loss)

        return train(steps, lambda rows: loss_of(rows) * rows.max(), optimizer, 2, None, backward)

    try:
        with pytest.raises(TypeError, match="does not divide the loss"):
            train_with(1)
        assert train_with(2)[-1] == 1
    finally:
        accelerate.state.AcceleratorState._reset_state(True)
