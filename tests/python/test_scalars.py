"""Numbers that a training logs, and what the server tells about them."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
from conftest import HERE

import gradfold

EXAMPLES = os.path.join(HERE, "../../client/examples")
sys.path.insert(0, EXAMPLES)

import curves  # noqa: E402

torch = pytest.importorskip("torch")

import gradfold.torch as gt  # noqa: E402


def logged(running, name):
    """Returns the scalars of each worker in the closed rounds."""
    rounds = json.loads(running.http(f"/v1/jobs/{name}/rounds"))["rounds"]
    return [worker["scalars"] for round in rounds for worker in round["workers"]]


def model_and_optimizer():
    model = torch.nn.Linear(3, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def backward(model):
    model(torch.ones(5, 3)).sum().backward()


def test_a_push_takes_numbers_along(client, name, running):
    client.create_job(name, {"w": np.zeros(1)}, world_size=1)
    client.push(name, 0, 0, 0, {"w": np.ones(1)}, final=True, scalars={"loss": 2, "a.b": 0.5})
    client.pull(name, 0)
    assert logged(running, name) == [{"loss": 2, "a.b": 0.5}]
    with pytest.raises(gradfold.InvalidArgument, match="name of a scalar"):
        client.push(name, 1, 0, 0, scalars={"a b": 1})


def test_distributed_optimizer(address, name, running):
    model, inner = model_and_optimizer()
    with gt.DistributedOptimizer(inner, model, address, rank=0, world_size=1, job=name) as opt:
        for losses in ((1, 3), (7,), ()):
            for loss in losses:
                opt.log(loss=torch.tensor(float(loss)))
            backward(model)
            opt.step()
    assert logged(running, name)[-3:] == [{"loss": 2}, {"loss": 7}, {}]


def test_elastic_optimizer(address, name, running):
    model, inner = model_and_optimizer()
    with gt.ElasticOptimizer(inner, model, address, micro_batches=2, job=name) as opt:
        for _ in opt.steps(1):
            for j in opt.mine():
                backward(model)
                opt.log(loss=10 + j)
            opt.step()
    assert {numbers["loss"] for numbers in logged(running, name) if numbers} == {10, 11}


def test_diloco(address, name, running):
    model, inner = model_and_optimizer()
    with gt.DiLoCo(inner, model, address, sync_every=4, fragments=2, overlap=False, grace=0.1,
                   job=name) as outer:
        for loss in range(8):
            backward(model)
            outer.log(loss=loss)
            inner.step()
    assert [numbers for numbers in logged(running, name) if numbers] == [
        {"loss": 1.5, "weight": 4}, {"loss": 5.5, "weight": 4}]


def log_curve(client, name):
    """Two workers, three rounds. One worker has logged NaN."""
    client.create_job(name, {"w": np.zeros(1)}, world_size=2)
    for round in range(3):
        for worker in range(2):
            loss = np.nan if round == worker == 1 else 10 * round + worker
            client.push(name, round, worker, 0, final=True, scalars={"loss": loss})
    client.pull(name, 2)


def test_the_example_reads_the_mean_of_all_workers(client, name, running):
    log_curve(client, name)
    server = "{}:{}".format(*running.admin)
    assert [numbers["loss"] for numbers in curves.rounds(name, server)] == [0.5, 10, 20.5]
    weighted = [{"scalars": {"a": a, "weight": weight}} for a, weight in ((1, 3), (5, 1), (9, 0))]
    assert curves.means(weighted) == {"a": 2}


@pytest.mark.parametrize("target", ["tensorboard", "wandb"])
def test_curves_are_copied(client, name, running, tmp_path, target):
    pytest.importorskip(target)
    log_curve(client, name)
    subprocess.run([sys.executable, f"{EXAMPLES}/curves.py", name, "--once", "--server",
                    "{}:{}".format(*running.admin), f"--{target}", "runs"],
                   check=True, cwd=tmp_path, timeout=120,
                   env={**os.environ, "WANDB_MODE": "offline", "WANDB_SILENT": "true"})
    if target == "wandb":
        [record] = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
        assert b"loss" in record.read_bytes()
        return
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    events = EventAccumulator(str(tmp_path / "runs")).Reload()
    assert [event.value for event in events.Scalars("loss")] == [0.5, 10, 20.5]


def test_too_many_numbers_are_refused_at_once(address, name):
    model, inner = model_and_optimizer()
    with gt.DistributedOptimizer(inner, model, address, rank=0, world_size=1, job=name) as opt:
        opt.log(**{f"n{i}": i for i in range(7)})
        for wrong in ({"train/loss": 1}, {"ä": 1}, {"n" * 32: 1}, {"": 1}):
            with pytest.raises(ValueError, match="characters"):
                opt.log(**wrong)
        opt.log(n7=7)
        for wrong in ({"n8": 1}, {"n9": 1, "n0": 1}):
            with pytest.raises(ValueError, match="8 numbers"):
                opt.log(**wrong)
