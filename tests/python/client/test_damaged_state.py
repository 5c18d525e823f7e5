"""Flipped bits in the state directory cost only what they hit, and the server reports them."""

import contextlib
import re
import shutil

import numpy as np
import pytest
import server
from harness import die_with_the_tests

import gradfold

STEPS = 8
LEFT_AFTER = 6
SIZES = {"small": 500, "large": 20_000}  # the checkpoints lie in `log` and in `tensors`


def start(folder, listen="127.0.0.1:0"):
    return server.Server("--state-dir", str(folder), listen=(listen,), preexec=die_with_the_tests)


def connect(running):
    return gradfold.connect("{}:{}".format(*running.address), shared_memory=False)


def train(client, job, leave_after=None, interruption=None):
    """Returns the final weights, and the steps that were computed and not replayed."""
    state = {"w": np.random.default_rng(0).random(SIZES[job], np.float32)}
    loop = gradfold.ElasticLoop(client, job, state, state["w"], 1, checkpoint_every=4)
    computed = []
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            loop.push(index, state["w"] / 7 + step)
        state["w"] -= loop.mean()
        if not loop.is_replay:
            computed.append(step)
        if step == 5 and interruption:
            interruption()
        if step == leave_after:
            break
    return state["w"].tobytes(), computed


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A state directory with two unfinished jobs, and the weights with which they must end."""
    top = tmp_path_factory.mktemp("trained")
    with start(top / "unfinished") as running, connect(running) as client:
        for job in SIZES:
            train(client, job, LEFT_AFTER)
    with start(top / "finished") as running, connect(running) as client:
        return top / "unfinished", {job: train(client, job)[0] for job in SIZES}


def places_to_flip(name, whole, generator):
    first = 4096 + 32 if name == "log" else 0  # behind the heads of the log and of its only batch
    used = first + np.flatnonzero(np.frombuffer(whole, np.uint8)[first:])
    return [int(generator.choice(stretch)) for stretch in np.array_split(used, 12)]


@pytest.mark.parametrize("name", ["log", "tensors"])
@pytest.mark.slow
def test_a_flipped_bit_costs_at_most_one_job_and_is_reported(trained, tmp_path, name):
    original, weights = trained
    whole = (original / name).read_bytes()
    generator = np.random.default_rng(0)
    losses = set()
    for at in places_to_flip(name, whole, generator):
        folder = shutil.copytree(original, tmp_path / "state")
        damaged = bytearray(whole)
        damaged[at] ^= 1 << int(generator.integers(8))
        (folder / name).write_bytes(damaged)
        with start(folder) as running, connect(running) as client:
            report = re.search(r' error .*is damaged.* lost="(.*)"', running.log())
            lost = report[1] if report else ""
            if report:
                assert (folder / f"{name}.damaged").read_bytes() == damaged
            assert len(client.jobs()) >= len(SIZES) - 1
            for job in SIZES:
                result, computed = train(client, job)
                assert result == weights[job]
                if lost.startswith(f"job '{job}'"):
                    assert computed[0] == 0
                elif "unknown" not in lost:
                    assert computed[0] == 4  # the step of the checkpoint
        losses.add(lost.split(" '")[0])
        shutil.rmtree(folder)
    assert "job" in losses


def test_a_log_that_has_lost_its_end_is_reported(tmp_path):
    with start(tmp_path / "live") as running, connect(running) as client:
        for job in SIZES:
            train(client, job, LEFT_AFTER)
        shutil.copytree(tmp_path / "live", tmp_path / "state")
    whole = (tmp_path / "state/log").read_bytes()
    used = len(whole.rstrip(b"\0"))
    for size in (8192, used // 2, used // 2 // 4096 * 4096, used - 5000, used + 4096):
        folder = shutil.copytree(tmp_path / "state", tmp_path / str(size))
        (folder / "log").write_bytes(whole[:size])
        with start(folder) as running:
            is_reported = re.search(" error .*is truncated", running.log())
            assert bool(is_reported) == (folder / "log.damaged").exists() == (size < used)


def test_a_running_worker_continues_after_damage(trained, tmp_path):
    folder = tmp_path / "state"
    weights = np.random.default_rng(0).random(SIZES["small"], np.float32)
    for step in range(4):
        weights -= weights / 7 + step
    with contextlib.ExitStack() as servers:
        first = servers.enter_context(start(folder))

        def restart_with_damage():
            servers.close()
            log = bytearray((folder / "log").read_bytes())
            log[log.index(weights[8:16].tobytes())] ^= 1
            (folder / "log").write_bytes(log)
            second = servers.enter_context(start(folder, "{}:{}".format(*first.address)))
            assert "lost=\"job 'small'\"" in second.log()

        with connect(first) as client:
            result, _ = train(client, "small", interruption=restart_with_damage)
    assert result == trained[1]["small"]
