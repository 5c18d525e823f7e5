# Tests _fragment.py, _common.py, _weights.py.
"""gradfold.torch.DiLoCo."""

import gc
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time

import numpy as np
import pytest
from conftest import HERE, die_with_the_tests
from proxy import Proxy
from server import SCALE, Server, wait_until

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from gradfold.torch import _patience  # noqa: E402
from loops import build, run_workers  # noqa: E402


def linear():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 2)


def wrap(address, name, model, lr=0.01, **options):
    inner = torch.optim.SGD(model.parameters(), lr=lr)
    options = {"sync_every": 4, "overlap": False, "wire": "f32", "grace": 0.1, **options}
    return inner, gt.DiLoCo(inner, model, address, job=name, **options)


def train(model, inner, steps):
    for _ in range(steps):
        (model(torch.ones(5, 3)) - 1).square().sum().backward()
        inner.step()
        inner.zero_grad()


def parameters(model):
    return [parameter.detach().clone() for parameter in model.parameters()]


def play(address, folder, histories):
    """Random histories of real processes. After each round, all have the same weights."""
    seed = random.randrange(10**6)
    done = subprocess.run(
        [sys.executable, os.path.join(HERE, "diloco_histories.py"), address, str(folder),
         str(seed), str(histories)],
        capture_output=True, text=True, timeout=20 * histories * SCALE, check=False)
    assert done.returncode == 0, f"diloco_histories.py … {seed} {histories}:\n{done.stderr}"
    assert done.stdout.count("each the same everywhere") == histories


def test_processes_that_start_and_die_have_the_same_weights_after_each_round(address, tmp_path):
    play(address, tmp_path, 3)


@pytest.mark.training
def test_random_histories(address, tmp_path):
    play(address, tmp_path, 25)


@pytest.mark.parametrize("wire, error", [("f32", 1e-6), ("bf16", 1e-2), ("int8", 1e-2)])
def test_the_outer_step_takes_the_mean_change_of_all_steps(address, name, client, wire, error):
    """The other worker has made 12 steps without a change. So a quarter of this worker's change
    remains. The outer step adds half of the velocity, as Nesterov momentum does."""
    model = linear()
    inner, outer = wrap(address, name, model, wire=wire, min_workers=2, outer_momentum=0.5)
    with outer:
        start = parameters(model)
        train(model, inner, 3)
        moved = linear()
        moved.load_state_dict(model.state_dict())
        train(moved, torch.optim.SGD(moved.parameters(), lr=0.01), 1)
        job = client.describe(name)
        still = [(i, gradfold.quantize(np.zeros(node.shape)) if wire == "int8" else
                  np.zeros(node.shape, gradfold._arrays.NUMPY[node.dtype]))
                 for i, node in enumerate(job.nodes[:-1])]
        still.append((len(still), np.zeros(job.nodes[-1].shape)))
        [number] = client.read(job)[1]
        client.push(job, None, (int(number) + 1) % 1024, 1, still, final=True, weight=12)
        train(model, inner, 1)
        assert outer.round == 1 and outer.total_steps == 16
        for now, before, local in zip(parameters(model), start, parameters(moved)):
            assert torch.allclose(now, before + 1.5 * (local - before) / 4, atol=error)


@pytest.mark.parametrize("wire, size", [("bf16", 2), ("int4", 0.5 + 4 / 128)])
def test_start_and_states_add_little_to_the_traffic(running, name, wire, size):
    rounds, shape = 64, (1000, 500)

    def work(number):
        model = build(lambda: torch.nn.Linear(*shape, bias=False))
        model.register_buffer("mask", torch.ones(50_000))
        inner, outer = wrap(proxy.address, name, model, wire=wire, sync_every=1, rounds=rounds,
                            min_workers=4, shared_memory=False)
        model.weight.grad = torch.full_like(model.weight, number + 0.1)
        with outer:
            while not outer.done:
                inner.step()

    with Proxy(running.address) as proxy:
        run_workers(4, work)
    assert 0.99 < proxy.bytes / (4 * 2 * rounds * np.prod(shape) * size) < 1.1


@pytest.mark.parametrize("wire", ["f32", "bf16", "int8", "int4"])
def test_changes_and_means_in_shared_memory_avoid_the_socket_and_keep_their_bits(wire):
    """The model also has a scalar, an empty parameter, and one that is frozen later."""
    rounds, size = 3, 1 << 21

    def socket_bytes():
        return sum(map(float, re.findall(r"(?m)^gradfoldd_(?:received|sent)_bytes_total (\S+)",
                                         server.http("/metrics"))))

    def run(shared):
        model = torch.nn.ParameterList(torch.zeros(shape) for shape in (size + 1, (), 0, (3, 5)))
        inner, outer = wrap(f"unix:{server.unix}", f"shared-{shared}", model, wire=wire,
                            sync_every=1, state_every=rounds + 1, shared_memory=shared)
        draw = torch.Generator().manual_seed(0)
        with outer:
            before = socket_bytes()
            for number in range(rounds):
                model[3].requires_grad_(number == 0)
                for p in model:
                    p.grad = torch.randn(p.shape, generator=draw) if p.requires_grad else None
                inner.step()
            return socket_bytes() - before, parameters(model)

    with Server(unix=True, preexec=die_with_the_tests) as server:
        (few, weights), (many, expected) = run(True), run(False)
    assert few < size / 4 and many > rounds * size / 2  # a push has more than size / 2 bytes
    assert weights[0].any() and all(map(torch.equal, weights, expected))


def test_the_memory_of_a_failed_push_is_not_written_again(address, name, monkeypatch):
    """The server may still read the buffer of a push without a verdict."""
    model, buffers, fails = linear(), [], []
    push, buffer = gradfold.Client.push, gradfold.Client.buffer

    def push_or_fail(*arguments, **keywords):
        if fails:
            fails.clear()
            raise gradfold.DeadlineExceeded("no verdict")
        return push(*arguments, **keywords)

    monkeypatch.setattr(gradfold.Client, "push", push_or_fail)
    monkeypatch.setattr(gradfold.Client, "buffer", lambda *a: buffers.append(1) or buffer(*a))
    inner, outer = wrap(address, name, model, sync_every=1, shared_memory=False)
    with outer:
        train(model, inner, 2)
        assert len(buffers) == 1
        fails.append(True)
        with pytest.raises(gradfold.DeadlineExceeded):
            train(model, inner, 1)
        gc.collect()  # the traceback has the arrays of the push
        train(model, inner, 1)
        assert len(buffers) == 2 and outer.round == 3


@pytest.mark.parametrize("frozen, steps", [(1, [1] * 10 + [1.75, 1.875]), (2, [1.5, 1.75])])
def test_the_outer_momentum_begins_late_but_for_adapters(address, name, frozen, steps):
    model = torch.nn.Linear(1, 1, bias=False)
    model.base = torch.nn.Parameter(torch.ones(frozen), requires_grad=False)
    torch.nn.init.zeros_(model.weight).grad = -torch.ones(1, 1)
    (inner, outer), seen = wrap(address, name, model, lr=1, sync_every=1), [0]
    with outer:
        for _ in steps:
            inner.step()
            seen.append(model.weight.item())
    assert np.diff(seen).tolist() == steps


def test_running_averages_get_the_exact_mean_of_all_workers(address, name):
    """Four bits and the outer momentum would make the variance negative. A third worker comes
    after the end, and needs a state and the means of a later round."""
    def work(number):
        model = build(lambda: torch.nn.BatchNorm1d(2, momentum=1))
        inner, outer = wrap(address, name, model, wire="int4", sync_every=1, rounds=3, fragments=2,
                            min_workers=2, outer_momentum=0.9, state_every=2)
        with outer:
            while not outer.done:
                size = (1 + 2 * number) / 16**outer.round
                model(torch.tensor([[0.0, 0.0], [size, 256 * size]])).sum().backward()
                inner.step()
        assert torch.equal(outer.weights["running_var"], model.running_var)
        return [buffer.tolist() for buffer in model.buffers()]

    assert [*run_workers(2, work), work(2)] == 3 * [[[1 / 256, 1], [2.5 / 256**2, 2.5], 3]]


@pytest.mark.parametrize("wire", ["f32", "bf16", "int8", "int4"])
def test_the_size_of_the_blocks_does_not_change_the_weights(address, name, monkeypatch, wire):
    def run(block):
        monkeypatch.setattr(gt._weights, "BLOCK", block)
        monkeypatch.setattr(gt._weights, "_PIECE", 8 * block)
        model = build(lambda: torch.nn.Conv2d(3, 401, 3).to(memory_format=torch.channels_last))
        inner, outer = wrap(address, f"{name}-{block}", model, wire=wire, sync_every=1,
                            outer_momentum=0.5)
        with outer:
            for _ in range(3):
                model(torch.arange(27.0).view(1, 3, 3, 3)).sin().sum().backward()
                inner.step()
        assert torch.equal(outer.weights["weight"], model.weight)
        return model.weight

    assert torch.equal(run(2048), run(1 << 18))


def test_a_state_keeps_its_values_while_later_rounds_change_the_weights(address, name, monkeypatch):
    """The state on the server is slow. Of the other two, one was saved and one was loaded."""
    send, may_send = gt._store.Store._send, threading.Event()

    def send_later(store, version, *data):
        assert version != 4 or store is not outer._fragments[0]._states or may_send.wait(60 * SCALE)
        return send(store, version, *data)

    monkeypatch.setattr(gt._store.Store, "_send", send_later)
    model, other = linear(), linear()
    options = {"sync_every": 1, "state_every": 4, "outer_momentum": 0.5}
    inner, outer = wrap(address, name, model, **options)
    with outer:
        train(model, inner, 2)
        state = outer.state_dict()
        values = [tensor.clone() for tensor in state["fragments"][0][-2:]]
        train(model, inner, 5)
        may_send.set()
        outer._fragments[0]._states.finish()
        with wrap(address, name, other, **options)[1] as second:
            assert second.round == 7 and all(map(torch.equal, *map(parameters, (model, other))))
    inner, third = wrap(address, f"{name}-2", other, **options)
    third.load_state_dict(state)
    with third:
        train(other, inner, 2)
    assert all(map(torch.equal, values, state["fragments"][0][-2:]))


def test_a_worker_that_returns_does_not_wait_at_another_fragment(address, name):
    def work(number):
        for steps in (6, 99) if number else (99,):
            model = build(linear)
            inner, outer = wrap(address, name, model, fragments=2, min_workers=2, rounds=4,
                                timeout=20 * SCALE)
            with outer:
                while not outer.done and outer.steps < steps:
                    train(model, inner, 1)
        return parameters(model)

    assert all(map(torch.equal, *run_workers(2, work)))


def test_workers_that_draw_the_same_number_get_different_ones(address, name, client, monkeypatch):
    drawn = iter([5, 5, 5, 6])
    monkeypatch.setattr(gradfold.torch._fragment.draw, "randrange", lambda _: next(drawn))
    with wrap(address, name, linear())[1], wrap(address, name, linear())[1]:
        assert list(client.read(client.describe(name))[1]) == ["5", "6"]


def test_steps_during_an_exchange_are_kept(address, name, client):
    """The round cannot close before a second worker has pushed."""
    model, alone = linear(), linear()
    inner, outer = wrap(address, name, model, overlap=True, min_workers=2, outer_momentum=0)
    with outer:
        train(model, inner, 9)
        train(alone, torch.optim.SGD(alone.parameters(), lr=0.01), 9)
        assert outer.round == 0
        assert all(map(torch.equal, parameters(model), parameters(alone)))
        job = client.describe(name)
        wait_until(lambda: client.describe(job).rounds[0].final_workers, "the push")
        [number] = client.describe(job).rounds[0].final_workers
        client.push(job, None, (number + 1) % 1024, 1, final=True)
        client.pull(job, 0)
        end = time.monotonic() + 20 * SCALE
        while outer.round == 0 and time.monotonic() < end:
            train(model, inner, 1)
            train(alone, torch.optim.SGD(alone.parameters(), lr=0.01), 1)
        assert outer.round == 1 and outer.total_steps == 4
        for a, b in zip(parameters(model), parameters(alone)):
            assert torch.allclose(a, b, atol=1e-5)


def test_a_new_worker_gets_everything_that_the_first_one_has(address, name, caplog):
    def build(seed):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 2))
        torch.nn.init.constant_(model[0].weight.requires_grad_(False), 0.1)
        model.register_buffer("scale", torch.randn(2))
        return model

    first, second = build(1), build(2)
    inner, outer = wrap(address, name, first, fragments=2, state_every=1, rounds=7)
    with outer:
        while not outer.done:
            train(first, inner, 1)
    assert inner.step.__func__ is torch.optim.SGD(first.parameters(), lr=1).step.__func__
    with wrap(address, name, second, fragments=2, state_every=1, rounds=7)[1] as outer:
        assert outer.done and "joins job" in caplog.text
    for key, value in first.state_dict().items():
        assert torch.equal(value, second.state_dict()[key])


def test_a_worker_alone_tells_what_it_waits_for(address, name, caplog, monkeypatch):
    monkeypatch.setattr(_patience, "FIRST_REPORT", 0.2)
    model = linear()
    inner, outer = wrap(address, name, model, min_workers=2, timeout=1)
    with pytest.raises(gradfold.DeadlineExceeded, match="round has 1, and min_workers is 2"), outer:
        while True:
            train(model, inner, 1)
    assert "have changed after the last step" not in caplog.text
    assert f"round 0 of job '{name}' has" in caplog.text and "needs at least 2" in caplog.text


def test_a_worker_that_was_away_for_long_catches_up(address, name):
    """The server keeps the sums of three rounds only. The worker loads a state that is newer."""
    models = linear(), linear()
    options = {"rounds": 12, "state_every": 1, "grace": 0}
    [(inner, slow), (other, quick)] = [wrap(address, name, model, **options) for model in models]
    with slow, quick:
        train(models[0], inner, 7)
        assert slow.round == 1
        while not quick.done:
            train(models[1], other, 1)
        while not slow.done:
            train(models[0], inner, 1)
    assert all(map(torch.equal, *map(parameters, models)))


def test_a_slow_store_leaves_out_no_state_that_a_later_worker_needs(address, name, monkeypatch):
    """The first state takes longer than all rounds, and its sums are deleted."""
    send, models = gt._store.Store._send, (linear(), linear())

    def send_slowly(store, version, *data):
        if version == 1 and store is outer._fragments[0]._states:
            time.sleep(0.5)
        return send(store, version, *data)

    monkeypatch.setattr(gt._store.Store, "_send", send_slowly)
    for model in models:
        inner, outer = wrap(address, name, model, rounds=7, state_every=1, timeout=20 * SCALE)
        with outer:
            while not outer.done:
                train(model, inner, 1)
    assert all(map(torch.equal, *map(parameters, models)))


def test_the_first_round_ends_when_the_needed_workers_are_there(address, name):
    """With a grace period of an hour, the training would not end."""
    def work(model):
        inner, outer = wrap(address, name, model, min_workers=2, rounds=2, grace=3600)
        with outer:
            while not outer.done:
                train(model, inner, 1)

    models = linear(), linear()
    threads = [threading.Thread(target=work, args=(model,), daemon=True) for model in models]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30 * SCALE)
    assert not any(thread.is_alive() for thread in threads)
    assert all(map(torch.equal, *map(parameters, models)))


def test_the_same_workers_get_the_same_weights_again(address, name):
    def run(job):
        model = linear()
        inner, outer = wrap(address, job, model, wire="bf16")
        schedule = torch.optim.lr_scheduler.StepLR(inner, 3)
        with outer:
            for _ in range(3):
                train(model, inner, 5)
                schedule.step()
        return parameters(model)

    assert all(map(torch.equal, run(f"{name}-a"), run(f"{name}-b")))


def test_training_goes_on_without_a_server(name):
    """The server stops for a while. The exchange is complete when it continues."""
    with Server(preexec=die_with_the_tests) as server:
        model = linear()
        inner, outer = wrap("{}:{}".format(*server.address), name, model, overlap=True)
        with outer:
            os.kill(server.process.pid, signal.SIGSTOP)
            try:
                train(model, inner, 50)
                assert outer.round == 0
            finally:
                os.kill(server.process.pid, signal.SIGCONT)
            end = time.monotonic() + 20 * SCALE
            while outer.round == 0 and time.monotonic() < end:
                train(model, inner, 1)
            assert outer.round > 0


def test_a_restarted_server_is_told_in_one_sentence(name):
    """Also if a new training has begun there under the same name."""
    first = Server(preexec=die_with_the_tests).start()
    address = "{}:{}".format(*first.address)
    model = linear()
    inner, outer = wrap(address, name, model)
    with outer:
        train(model, inner, 4)
        first.kill()
        first.folder.cleanup()
        with Server(listen=(address,), preexec=die_with_the_tests), \
                wrap(address, name, linear())[1]:
            with pytest.raises(gradfold.NotFound, match="has lost job .* under a new job name"):
                train(model, inner, 4)


def test_misuse_is_refused(address, name):
    model = linear()
    with pytest.raises(ValueError, match="wire is 'f8'"):
        wrap(address, name, model, wire="f8")
    norm = torch.nn.Sequential(linear(), torch.nn.BatchNorm1d(2))
    inner, outer = wrap(address, f"{name}-norm", norm)
    with pytest.raises(RuntimeError, match="has removed the buffer 1.running_mean"), outer:
        norm[1].running_mean = norm[1].running_var = None
        train(norm, inner, 4)
    inner, outer = wrap(address, name, model)
    with outer:
        with pytest.raises(gradfold.AlreadyExists, match="need the same model and options"):
            with wrap(address, name, torch.nn.Linear(4, 2))[1]:
                pass
        with pytest.raises(gradfold.AlreadyExists, match="its outer_lr and outer_momentum are 1.0"):
            with wrap(address, name, linear(), outer_lr=0.5)[1]:
                pass
        with torch.no_grad():
            model.bias[0] = float("nan")
        with pytest.raises(gradfold.NonFinite, match="this worker has diverged"):
            train(model, inner, 4)
