# Tests batch_sum.py, gradfold/torch.py.
"""With fewer micro-batches than batches, Steps adds up the batches of each one itself."""

import json
import os
import signal
import urllib.request

import pytest

torch = pytest.importorskip("torch")

import forkserver  # noqa: E402
from server import SCALE  # noqa: E402
from tensors import sha_of  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import gradfold  # noqa: E402
import gradfold.testing  # noqa: E402
from gradfold.torch import Steps  # noqa: E402

ACCUMULATION, BATCHES, EPOCHS = 7, 17, 2  # the last step of an epoch has 3 batches


@pytest.fixture(autouse=True)
def address(monkeypatch):
    with gradfold.testing.server() as server:
        monkeypatch.setenv("GRADFOLD_SERVER", server.address)
        yield server.address


class Network(nn.Module):
    """It has statistics, a sparse gradient, and a weight that only some batches use."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 1))
        self.table = nn.Embedding(2, 1, sparse=True)
        self.rare = nn.Parameter(torch.ones(()))

    def forward(self, rows):
        outputs = self.layers(rows) + self.table((rows[:, 0] > 0).long())
        if rows[0, 0] > 0.5:
            outputs = outputs * self.rare
        return (outputs - rows[:, :1]).square().mean()


def loader():
    return DataLoader(torch.randn(4 * BATCHES, 8, generator=torch.Generator().manual_seed(0)), 4)


def metrics_of(rows):
    return {"first": rows[0, 0]} | ({"rare": 2.0 + rows[0, 1].item()} if rows[0, 0] > 0 else {})


def new_steps(job, accumulation=ACCUMULATION, **options):
    model = Network()
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    state = {"optimizer": optimizer}
    return Steps(model, loader(), accumulation, state, job=job, metrics=True, **options)


def train(job, clips=False, fatal_step=None, **options):
    """Returns the model's state, each step's loss and metrics, and the number of pushes."""
    steps, outcomes, pushes = new_steps(job, **options), {}, set()
    model, optimizer, push = steps._model, steps.state["optimizer"], steps.loop.push

    def note_push(index, *arguments, **keywords):
        pushes.add(index)
        push(index, *arguments, **keywords)

    steps.loop.push = note_push
    for step in steps.until(epochs=EPOCHS):
        for count, rows in enumerate(steps.batches()):
            if (step, count) == (fatal_step, 3):
                os.kill(os.getpid(), signal.SIGKILL)
            if clips:
                optimizer.zero_grad(set_to_none=False)
            steps.backward(model(rows), **metrics_of(rows))
            if clips:
                nn.utils.clip_grad_norm_(model.layers.parameters(), 0.05)
        optimizer.step()
        outcomes[step] = {"loss": steps.loss, **steps.metrics}
    return model.state_dict(), list(outcomes.values()), len(pushes)


def train_plainly():
    model, outcomes = Network(), []
    optimizer, batches = torch.optim.SGD(model.parameters(), 0.05), list(loader())
    for first in [*range(0, BATCHES, ACCUMULATION)] * EPOCHS:
        own, values = batches[first : first + ACCUMULATION], {}
        for rows in own:
            loss = model(rows)
            (loss / len(own)).backward()
            for name, value in {"loss": loss.detach(), **metrics_of(rows)}.items():
                values.setdefault(name, []).append(float(value))
        optimizer.step()
        optimizer.zero_grad()
        outcomes.append({name: sum(listed) / len(listed) for name, listed in values.items()})
    return model.state_dict(), outcomes


def assert_same_training(found, expected):
    torch.testing.assert_close(found[0], expected[0])
    assert found[1] == [pytest.approx(outcome, rel=1e-4, abs=1e-6) for outcome in expected[1]]


@pytest.mark.parametrize("count", [1, 2, 3, 6, 7])
@pytest.mark.sampled
def test_the_model_the_losses_and_the_metrics_are_those_of_the_plain_loop(monkeypatch, count):
    monkeypatch.setenv("GRADFOLD_MICROBATCHES", str(count))
    found = train("job")
    assert_same_training(found, train_plainly())
    assert found[2] == count


def test_clearing_and_clipping_inside_the_loop_work_as_with_single_batches(caplog):
    assert_same_training(train("sums", clips=True, microbatches=2), train("single", clips=True))
    assert "ignores" not in caplog.text


def test_a_tensor_that_the_script_uses_again_is_not_changed():
    model, gradient = nn.Linear(2, 1, bias=False), torch.zeros(1, 2)
    steps = Steps(model, range(6), 6, {}, job="job", microbatches=2, check_determinism=False)
    for _ in steps.until(1):
        for number in steps.batches():
            model.weight.grad = gradient.fill_(number)
        assert model.weight.grad.tolist() == [[15, 15]]


def work(address, fatal_step):
    os.environ["GRADFOLD_SERVER"] = address
    train("job", fatal_step=fatal_step, microbatches=3, checkpoint_every=2)


@pytest.mark.ci
def test_a_kill_within_a_micro_batch_changes_no_bit(address):
    victim = forkserver.fork(work, address, 3)
    victim.join(60 * SCALE)
    assert victim.exitcode == -signal.SIGKILL
    resumed, alone = (train(job, microbatches=3)[0] for job in ("job", "alone"))
    assert sha_of(resumed.values()) == sha_of(alone.values())


@pytest.mark.parametrize("count", [0, 8, 2.0])
def test_an_impossible_number_is_refused(count):
    with pytest.raises(ValueError, match="Give --microbatches a number from 1 to 7"):
        new_steps("job", microbatches=count)


@pytest.mark.parametrize("accumulation", [2, 6])
def test_the_accumulation_must_be_that_of_the_job(accumulation):
    first = new_steps("job", microbatches=2)
    with pytest.raises(gradfold.AlreadyExists):
        new_steps("job", accumulation, microbatches=2)
    first.loop.close()


@pytest.mark.parametrize("microbatches", [2, ACCUMULATION])
def test_the_dashboard_has_the_loss_that_the_script_gets(address, name, microbatches):
    steps, losses = new_steps(name, microbatches=microbatches), {}
    for step in steps.until(epochs=EPOCHS):
        for rows in steps.batches():
            steps.backward(steps._model(rows))
        steps.state["optimizer"].step()
        steps.state["optimizer"].zero_grad()
        losses[step] = steps.loss
    with urllib.request.urlopen(f"http://{address}/v1/jobs/{name}/rounds") as answer:
        shown = {entry["round"]: entry["loss"] for entry in json.load(answer)["rounds"]}
    assert len(shown) == 6 and shown == pytest.approx(losses, rel=1e-4)
