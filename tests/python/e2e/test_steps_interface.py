# Tests gradfold/torch.py, loss_scale.py.
"""What a script asks of Steps: the end of the training, the backward pass and the reports."""

import itertools

import pytest

torch = pytest.importorskip("torch")

from steps_trainings import ACCUMULATION, Rows, hash_of, loss_of, new_model  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import gradfold  # noqa: E402
import gradfold.testing  # noqa: E402
from gradfold._cli.member import Presence  # noqa: E402
from gradfold.torch import Steps  # noqa: E402


@pytest.fixture(autouse=True)
def address(monkeypatch):
    with gradfold.testing.server() as server:
        monkeypatch.setenv("GRADFOLD_SERVER", server.address)
        monkeypatch.setenv("GRADFOLD_JOB", "job")
        yield server.address


class Worker:
    def __init__(self, loader=None, state=None, **options):
        self.model, self.optimizer = new_model()
        loader = DataLoader(Rows(), 4) if loader is None else loader
        state = {"optimizer": self.optimizer, **(state or {})}
        self.steps = Steps(self.model, loader, ACCUMULATION, state, **options)

    def each_step(self, *count, **epochs):
        for step in self.steps.until(*count, **epochs):
            for rows in self.steps.batches():
                self.steps.backward(loss_of(self.model, rows))
            self.optimizer.step()
            yield step


# -- The end of the training -----------------------------------------------------------------------


class GrowingEpochs:
    """A sampler without a length. With batches of 4, its epochs have 2, 3, 4, ... steps."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(range(20 + 16 * self.epoch))


class TooShort(GrowingEpochs):
    def __len__(self):
        return 4


class TooLong(GrowingEpochs):
    def __len__(self):
        return 900


def has_result(address):
    presence = Presence("job", address, None)
    presence.close()
    return presence.has_result()


@pytest.mark.slow
@pytest.mark.parametrize("sampler", [GrowingEpochs, TooShort, TooLong])
def test_the_epochs_end_with_the_data_for_all_workers(address, sampler):
    def new_worker():
        loader = DataLoader(Rows(), 4, sampler=sampler())
        return Worker(loader, checkpoint_every=2, check_determinism=False)

    assert list(new_worker().each_step(epochs=1)) == [0, 1]
    assert has_result(address)
    assert list(itertools.islice(new_worker().each_step(epochs=3), 3)) == [2, 3, 4]
    assert not has_result(address)
    late, resumed = new_worker(), new_worker()
    rest_of_late = late.each_step(epochs=3)
    assert next(rest_of_late) == 4
    assert list(resumed.each_step(epochs=3))[-1] == 8
    assert has_result(address)
    assert all(step <= 8 for step in rest_of_late)
    after_the_end = new_worker()
    assert list(after_the_end.each_step(epochs=3)) == []
    assert hash_of(late.model) == hash_of(resumed.model) == hash_of(after_the_end.model)
    with pytest.raises(ValueError, match="has gone beyond"):
        list(new_worker().each_step(epochs=2))


def test_finish_ends_the_epochs_also_for_a_later_worker():
    first = Worker()
    for step in first.each_step(epochs=3):
        if step == 7 and first.steps.should_report:
            first.steps.finish()
    later = Worker()
    assert step == 7 and list(later.each_step(epochs=3)) == []
    assert hash_of(later.model) == hash_of(first.model)


@pytest.mark.slow
def test_a_second_until_gets_one_warning(caplog, capfd):
    worker = Worker()
    for epochs, warnings in (1, 0), (2, 1), (3, 0):
        caplog.clear()
        list(worker.each_step(epochs=epochs))
        assert (caplog.text + capfd.readouterr().err).count("a second time") == warnings


# -- The backward pass -----------------------------------------------------------------------------


def test_the_scripts_own_backward_is_not_corrected_in_a_short_step():
    model = torch.nn.Linear(1, 1)
    steps = Steps(model, [torch.ones(1)] * 3, 4, {}, check_determinism=False)
    for _ in steps.until(epochs=1):
        for row in steps.batches():
            loss = model(row).sum()
            (loss / 4).backward()
            steps.report(loss)
        assert (model.bias.grad.item(), steps.loss) == (3 / 4, pytest.approx(loss.item()))


def with_fabric(scaler, model, optimizer):
    from lightning_fabric import Fabric
    from lightning_fabric.plugins import MixedPrecision
    from lightning_fabric.plugins.environments import LightningEnvironment

    plugins = [MixedPrecision("16-mixed", "cpu", scaler), LightningEnvironment()]
    fabric = Fabric(accelerator="cpu", plugins=plugins)
    model, optimizer = fabric.setup(model, optimizer)
    return model, {"optimizer": optimizer}, optimizer.step


class ScalerHolder:
    """As timm's NativeScaler, but it does not even save its scaler."""

    def __init__(self, scaler):
        self.scaler = scaler

    def state_dict(self):
        return {}

    def load_state_dict(self, _):
        pass


def with_holder(scaler, model, optimizer):
    def update():
        scaler.step(optimizer)
        scaler.update()

    return model, {"optimizer": optimizer, "holder": ScalerHolder(scaler)}, update


@pytest.mark.slow
@pytest.mark.parametrize("prepare", [with_fabric, with_holder])
def test_a_hidden_scaler_skips_overflows_and_survives_a_restart(prepare):
    def train(job, count):
        scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        model, state, update = prepare(scaler, *new_model())
        steps = Steps(model, DataLoader(Rows(), 4), ACCUMULATION, state, job=job)
        for step in steps.until(count):
            for rows in steps.batches():
                steps.backward(loss_of(model, rows) * (1e38 if step == 2 else 1))
            update()
        assert all(weight.isfinite().all() for weight in model.parameters())
        return hash_of(model), scaler.state_dict()

    train("restarted", 4)
    assert train("restarted", 8) == train("undisturbed", 8)


# -- Mistakes --------------------------------------------------------------------------------------


def test_a_scaler_that_the_update_ignores_is_refused():
    worker = Worker(state={"scaler": torch.amp.GradScaler("cpu", init_scale=2.0)})
    with pytest.raises(RuntimeError, match=r"Call scaler.step\(optimizer\)"):
        list(worker.each_step(2))


def test_a_loss_that_is_scaled_already_is_refused():
    scaler = torch.amp.GradScaler("cpu")
    worker = Worker(state={"scaler": scaler})
    with pytest.raises(RuntimeError, match="cannot scale the loss twice"):
        for _ in worker.steps.until(1):
            for rows in worker.steps.batches():
                worker.steps.backward(scaler.scale(loss_of(worker.model, rows)))


def test_local_steps_are_refused():
    with pytest.raises(TypeError, match="LocalSteps"):
        Worker(local_steps=4)


def test_a_loader_in_the_state_is_refused():
    loader = DataLoader(Rows(), 4)
    with pytest.raises(ValueError, match="Remove the loader"):
        Worker(loader, state={"loader": loader})


def test_calls_outside_of_their_place_are_refused():
    worker = Worker()
    list(worker.each_step(1))
    with pytest.raises(RuntimeError, match="only within a step"):
        assert worker.steps.should_report
    with pytest.raises(RuntimeError, match="outside of the loop"):
        worker.steps.backward(torch.zeros((), requires_grad=True))
    with pytest.raises(TypeError, match="either a number of steps"):
        list(worker.each_step(6, epochs=1))
