"""Numbers that a training logs, and what the server tells about them."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
from harness import ROOT

import gradfold

EXAMPLES = os.path.join(ROOT, "client/examples")
sys.path.insert(0, EXAMPLES)

import curves  # noqa: E402


def logged(running, name):
    """Returns the scalars of each worker in the closed rounds."""
    rounds = json.loads(running.http(f"/v1/jobs/{name}/rounds"))["rounds"]
    return [worker["scalars"] for round in rounds for worker in round["workers"]]


def test_a_push_takes_numbers_along(client, name, running):
    client.create_job(name, {"w": np.zeros(1)}, world_size=1)
    client.push(name, 0, 0, 0, {"w": np.ones(1)}, final=True, scalars={"loss": 2, "a.b": 0.5})
    client.pull(name, 0)
    assert logged(running, name) == [{"loss": 2, "a.b": 0.5}]
    with pytest.raises(gradfold.InvalidArgument, match="name of a scalar"):
        client.push(name, 1, 0, 0, scalars={"a\nb": 1})


def log_curve(client, name):
    """Two workers, three rounds. One worker has logged NaN."""
    client.create_job(name, {"w": np.zeros(1)}, world_size=2)
    for round in range(3):
        for worker in range(2):
            loss = np.nan if round == worker == 1 else 10 * round + worker
            client.push(name, round, worker, 0, final=True, scalars={"loss": loss})
    client.pull(name, 2)


def test_the_example_reads_the_mean_of_all_workers(client, name, running, address, monkeypatch):
    log_curve(client, name)
    server = "{}:{}".format(*running.admin)
    assert [numbers["loss"] for numbers in curves.rounds(name, server)] == [0.5, 10, 20.5]
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    assert len(list(curves.rounds(name))) == 3
    weighted = [{"scalars": {"a": a, "weight": weight}} for a, weight in ((1, 3), (5, 1), (9, 0))]
    assert curves.means(weighted) == {"a": 2}


@pytest.mark.slow
@pytest.mark.parametrize("target", ["tensorboard", "wandb"])
@pytest.mark.sampled
def test_curves_are_copied(client, name, running, tmp_path, target):
    pytest.importorskip(target)
    log_curve(client, name)
    subprocess.run(
        [
            sys.executable,
            f"{EXAMPLES}/curves.py",
            name,
            "--once",
            "--server",
            "{}:{}".format(*running.admin),
            f"--{target}",
            "runs",
        ],
        check=True,
        cwd=tmp_path,
        timeout=120,
        env={**os.environ, "WANDB_MODE": "offline", "WANDB_SILENT": "true"},
    )
    if target == "wandb":
        [record] = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
        assert b"loss" in record.read_bytes()
        return
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(tmp_path / "runs")).Reload()
    assert [event.value for event in events.Scalars("loss")] == [0.5, 10, 20.5]
