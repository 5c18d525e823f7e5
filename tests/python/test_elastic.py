"""Tests of gradfold.torch.ElasticOptimizer."""

import copy
import os
import random
import re
import subprocess
import sys
import threading

import pytest
from conftest import HERE, die_with_the_tests
from server import SCALE, Server, wait_until

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from gradfold.torch import _patience  # noqa: E402
from gradfold.torch import _servers  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402


def wrap(address, name, model, lr=0.1, **options):
    inner = torch.optim.SGD(model.parameters(), lr=lr)
    options = {"micro_batches": 2, "patience": 0.2, **options}
    return gt.ElasticOptimizer(inner, model, address, job=name, **options)


def linear():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 2)


def loss_of(model, step, j):
    data = torch.Generator().manual_seed(100 * step + j)
    return model(torch.randn(5, 3, generator=data)).square().sum()


def train(model, opt, steps):
    for step in opt.steps(steps):
        for j in opt.mine():
            loss_of(model, step, j).backward()
        opt.step()


def play(address, folder, histories):
    """Plays random histories. All weights must equal those of a process without a server."""
    seed = random.randrange(10**6)
    done = subprocess.run(
        [sys.executable, os.path.join(HERE, "elastic_histories.py"), address, str(folder),
         str(seed), str(histories)],
        capture_output=True, text=True, timeout=20 * histories * SCALE, check=False)
    print(done.stdout[:300 * histories])
    assert done.returncode == 0, f"elastic_histories.py … {seed} {histories}:\n{done.stderr}"
    alone, *lines = done.stdout.splitlines()
    hashes = [word for line in lines for word in line.split(": ")[-1].split()]
    assert len(lines) == histories and len(hashes) >= histories
    assert set(hashes) == {alone}
    return len(hashes)


def test_processes_that_start_and_die_end_with_the_same_weights(address, tmp_path):
    play(address, tmp_path, 3)


@pytest.mark.training
def test_a_hundred_random_histories_give_one_hash(address, tmp_path):
    processes = play(address, tmp_path, 100)
    print(f"figure: ElasticOptimizer: 100 random histories, {processes} processes came to the end: "
          "one hash in all")


def test_the_gradient_is_the_exact_mean_of_all_micro_batches(address, name):
    model, alone = linear(), linear()
    with wrap(address, name, model, micro_batches=3) as opt:
        assert sorted(_backward(model, opt)) == [0, 1, 2]
        gradients = [torch.autograd.grad(loss_of(alone, 0, j), list(alone.parameters()))
                     for j in range(3)]
        for parameter, *parts in zip(model.parameters(), *gradients):
            assert torch.equal(parameter.grad, (sum(p.double() for p in parts) / 3).float())


def _backward(model, opt):
    for j in opt.mine():
        loss_of(model, opt.round, j).backward()
        yield j


def test_a_step_that_somebody_closes_has_the_mean_of_what_was_there(address, name, client, caplog):
    """As by `gradfold close`."""
    model, alone = linear(), linear()
    with wrap(address, name, model, micro_batches=3) as opt:
        computed = _backward(model, opt)
        first, _ = next(computed), next(computed)
        wait_until(lambda: client.describe(name).rounds[-1].final_workers, "the first gradient")
        client.close_round(client.describe(name), 0)
        list(computed)
        loss_of(alone, 0, first).backward()
        assert torch.equal(model.weight.grad, alone.weight.grad)
    assert "only 1 of 3 micro-batches" in caplog.text


def test_claims_cost_one_trip_each_and_one_to_find_that_none_is_left(address, name, monkeypatch):
    puts, put = [], gradfold.Client.put
    monkeypatch.setattr(gradfold.Client, "put", lambda *a, **k: puts.append(a) or put(*a, **k))
    first, second = linear(), linear()
    with wrap(address, name, first, micro_batches=5) as fast, \
            wrap(address, name, second, micro_batches=5) as slow:
        for step in range(3):
            for model, opt, computed in ((first, fast, 5), (second, slow, 0)):
                assert len(list(_backward(model, opt))) == computed
                opt.step()
            assert len(puts) == 6 * (step + 1)


def test_a_process_claims_nothing_in_a_new_training_under_its_name(address, name, client):
    model, other = linear(), linear()
    with wrap(address, name, model) as old:
        train(model, old, 2)
        old._states.finish()
        client.delete_job(name)
        with wrap(address, name, other):
            with pytest.raises(gradfold.NotFound, match="has lost job"):
                train(model, old, 3)
            assert not client.read(Parts(name).claims)[1]


def test_a_gradient_of_an_earlier_step_is_not_used_again(address, name):
    model = linear()
    unused = torch.nn.Parameter(torch.ones(1))
    model.register_parameter("unused", unused)
    with wrap(address, name, model) as opt:
        for step in opt.steps(2):
            for j in opt.mine():
                loss = loss_of(model, step, j)
                (loss + unused.sum() if step == 0 else loss).backward()
            assert (unused.grad is None) == (step == 1)
            opt.step()


def test_a_loop_may_skip_a_step(address, name):
    model = linear()
    with wrap(address, name, model) as opt:
        seen = []
        for step in opt.steps(3):
            seen.append(step)
            for j in opt.mine():
                loss_of(model, step, j).backward()
            if step != 1:
                opt.step()
        assert seen == [0, 1, 2]


def fail(_):
    raise MemoryError("no memory")


def test_a_step_is_repeated_at_once_after_a_failed_backward_pass(address, name, caplog):
    """Also the micro-batches that the process has claimed before the failure."""
    model, once = linear(), linear()
    with wrap(address, name, model, micro_batches=3, patience=5) as opt:
        failures = 0
        for step in opt.steps(3):
            try:
                for number, j in enumerate(opt.mine()):
                    output = model(torch.ones(1, 3))
                    if step == 1 and number == 1 and failures < 2:
                        failures += 1
                        output.register_hook(fail)
                        output.sum().backward()
                    loss_of(model, step, j).backward()
            except MemoryError:
                opt.zero_grad()
                continue
            opt.step()
        assert failures == 2 and opt.round == 3
    assert not caplog.text
    with wrap(address, f"{name}-once", once, micro_batches=3) as opt:
        train(once, opt, 3)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), once.parameters()))


def test_a_training_goes_on_under_its_name(address, name, caplog):
    model, once = linear(), linear()
    with wrap(address, name, model, state_every=2) as opt:
        train(model, opt, 5)
    other = torch.nn.Linear(3, 2)
    with wrap(address, name, other, state_every=2) as opt:
        assert opt.round == 4 and "joins job" in caplog.text
        train(other, opt, 9)
    with wrap(address, f"{name}-once", once) as opt:
        train(once, opt, 9)
    assert all(torch.equal(a, b) for a, b in zip(other.parameters(), once.parameters()))


@pytest.mark.parametrize("made", [0, 3])
def test_after_a_restart_of_all_nobody_waits_for_the_dead(address, name, client, caplog, made):
    """Step 0 must be older than the patience: processes that start together repeat no work."""
    model, other, once = linear(), linear(), linear()
    with wrap(address, name, model, state_every=2) as dead:
        for _ in range(made):
            list(_backward(model, dead))
            dead.step()
        next(dead.mine())
        old = 0.2 + 2 * client.describe(Parts(name).gradients).rounds[0].age
        wait_until(lambda: client.describe(Parts(name).gradients).rounds[-1].age > old, "old age")
        with wrap(address, name, other, state_every=2, patience=5 if made else 0.2) as opt:
            train(other, opt, 5)
    assert "slow or dead" not in caplog.text
    with wrap(address, f"{name}-once", once) as opt:
        train(once, opt, 5)
    assert all(torch.equal(a, b) for a, b in zip(other.parameters(), once.parameters()))


def test_a_second_run_under_one_name_is_told(address, name, caplog):
    """Also if the first run was too short to store a state after its start."""
    model = linear()
    with wrap(address, name, model) as opt:
        train(model, opt, 3)
    assert "joins job" not in caplog.text
    with wrap(address, name, linear()):
        assert "joins job" in caplog.text and "which has made 3 steps" in caplog.text


def test_a_run_that_failed_before_its_first_step_is_told(address, name, caplog, monkeypatch):
    monkeypatch.setattr(_servers, "_START_SECONDS", 0)
    with wrap(address, name, linear()):
        pass
    caplog.clear()
    with wrap(address, name, linear()):
        assert re.search(f"joins job '{name}', which began \\d+ s ago", caplog.text)


def test_a_new_process_waits_for_the_next_state_if_some_were_lost(address, name, client, caplog):
    """The server keeps the sums of 4 rounds. The processes that wrote states 1 to 6 were killed."""
    for version in range(1, 7):
        client.create_job(Parts(name).states[version], [gradfold.Node("", (2,), "i64")], 1,
                          helper=True)
    model, other = linear(), linear()

    def join():
        with wrap(address, name, other, state_every=1, patience=0.05) as late:
            joined.append(late.round)
            train(other, late, 9)

    joined = []
    with wrap(address, name, model, state_every=1) as opt:
        train(model, opt, 7)
        thread = threading.Thread(target=join, daemon=True)
        thread.start()
        wait_until(lambda: "waits for the next state" in caplog.text, "a line about the state")
        train(model, opt, 9)
        thread.join(20 * SCALE)
    assert joined and joined[0] in (7, 8)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters()))


def test_a_checkpoint_begins_a_new_job(address, name, tmp_path):
    model, path = linear(), str(tmp_path / "checkpoint")
    with wrap(address, name, model) as opt:
        train(model, opt, 3)
        gt.save_checkpoint(path, model, opt)
        train(model, opt, 6)
    other = torch.nn.Linear(3, 2)
    inner = torch.optim.SGD(other.parameters(), lr=7)
    gt.load_checkpoint(path, other, inner)
    with gt.ElasticOptimizer(inner, other, address, job=f"{name}-b", micro_batches=2) as opt:
        assert opt.round == 3
        train(other, opt, 6)
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), other.parameters()))


def test_a_process_with_another_learning_rate_stops(address, name):
    model, other = linear(), linear()
    with wrap(address, name, model) as opt, wrap(address, name, other) as wrong:
        train(model, opt, 2)
        wrong.param_groups[0]["lr"] = 0.2
        with pytest.raises(RuntimeError, match="does not train like the others"):
            train(other, wrong, 2)


def test_different_gradients_of_one_micro_batch_are_an_error(address, name):
    """Different processors can cause this error. The first process is slow, so the second one
    repeats its micro-batches after 0.2 s."""
    model, other = linear(), linear()
    with wrap(address, name, model) as slow, wrap(address, name, other) as opt:
        numbers = slow.mine()
        next(numbers)
        loss_of(model, 0, 0).backward()
        for _ in opt.mine():
            (loss_of(other, 0, 0) * 1.0001).backward()
        with pytest.raises(gradfold.Conflict, match="equal processors"):
            list(numbers)


def test_a_restarted_server_is_told_in_one_sentence(name):
    model = linear()
    first = Server(preexec=die_with_the_tests).start()
    address = "{}:{}".format(*first.address)
    with wrap(address, name, model) as opt:
        train(model, opt, 2)
        first.kill()
        first.folder.cleanup()
        with Server(listen=(address,), preexec=die_with_the_tests):
            with pytest.raises(gradfold.NotFound, match="has lost job .* from a checkpoint"):
                train(model, opt, 4)


@pytest.mark.parametrize("moment", ["claim", "gradient", "means"])
def test_a_process_waits_for_the_server_and_says_so_until_the_timeout(
        name, moment, monkeypatch, caplog):
    """The server stops before the claim of a micro-batch, before its gradient is sent, or while the
    process waits for the gradient of another process."""
    monkeypatch.setattr(_patience, "FIRST_REPORT", 0.3)
    server = Server(preexec=die_with_the_tests).start()
    address, model = "{}:{}".format(*server.address), linear()
    options = {"timeout": 1, "call_timeout": 20 * SCALE}
    with wrap(address, name, linear(), **options) as other, \
            wrap(address, name, model, **options) as opt:
        claimed = other.mine()
        if moment == "claim":
            server.kill()
        if moment == "means":
            next(claimed)
            describe = opt._client.describe  # called to find out whose gradient is missing
            opt._client.describe = lambda *a, **k: server.kill() or describe(*a, **k)
        with pytest.raises(gradfold.DeadlineExceeded, match=(
                rf"cannot continue job '{name}': the server {address} has not answered for \d+ s\. "
                "Start this process again when the server is back")):
            for number, j in enumerate(opt.mine()):
                if moment == "gradient" and number == 1:  # the last one
                    server.kill()
                loss_of(model, 0, j).backward()
    server.folder.cleanup()
    assert "s for an answer of the server" in caplog.text


def test_a_call_that_is_repeated_gets_more_time(address, name, monkeypatch):
    """A pull of large buffers over a slow link needs longer than the first attempt has."""
    monkeypatch.setattr(_patience, "FIRST_REPORT", 0.01)

    def slow(timeout):
        if timeout < 0.1:
            raise gradfold.DeadlineExceeded("received only in part")
        return "sums"

    with wrap(address, name, linear(), timeout=5 * SCALE) as opt:
        assert opt._servers.ask(slow) == "sums"


def test_a_step_goes_on_when_the_server_is_back(name, tmp_path, monkeypatch):
    """The server keeps its state on a disk. It is killed before a gradient is sent, and started
    again when the process says that it waits."""
    monkeypatch.setattr(_patience, "FIRST_REPORT", 0.1)
    model, once = linear(), linear()
    state = ("--state-dir", str(tmp_path / "state"))
    first = Server(*state, preexec=die_with_the_tests).start()
    address = "{}:{}".format(*first.address)
    second = Server(*state, listen=(address,), preexec=die_with_the_tests)

    def on_warning(_):
        if first.process.returncode and not second.process:  # a slow disk causes warnings, too
            second.start()

    monkeypatch.setattr(_servers, "warn", on_warning)
    with wrap(address, name, model) as opt:
        for step in opt.steps(3):
            for number, j in enumerate(opt.mine()):
                if step == 1 and number == 1:
                    first.kill()
                loss_of(model, step, j).backward()
            opt.step()
    first.folder.cleanup()
    with wrap(address, f"{name}-once", once) as opt:
        train(once, opt, 3)
    second.stop()
    assert all(torch.equal(a, b) for a, b in zip(model.parameters(), once.parameters()))


def test_misuse_is_refused(address, name):
    model = linear()
    with wrap(address, name, model) as opt:
        with pytest.raises(RuntimeError, match="complete loop over mine"):
            opt.step()
        with pytest.raises(RuntimeError, match="call backward"):
            list(opt.mine())
        with pytest.raises(gradfold.AlreadyExists, match="a new training needs a new job name"):
            wrap(address, name, torch.nn.Linear(4, 2))
        with pytest.raises(RuntimeError, match="cannot add parameters to a wrapped optimizer"):
            opt.add_param_group({"params": torch.nn.Parameter(torch.ones(1))})


def test_a_second_pass_with_other_weights_is_refused(address, name):
    model = linear()
    with wrap(address, name, model) as opt, pytest.raises(RuntimeError, match="as in SAM"):
        for step in opt.steps(1):
            for _ in range(2):
                for j in opt.mine():
                    model(torch.ones(2, 3) + j + step).sum().backward()


def test_copies_and_state_are_the_inner_optimizers(address, name, tmp_path):
    model = linear()
    with wrap(address, name, model) as opt:
        schedule = torch.optim.lr_scheduler.OneCycleLR(opt, 0.1, total_steps=5)
        torch.save({"opt": opt, "schedule": schedule.state_dict()}, tmp_path / "saved")
        found = torch.load(tmp_path / "saved", weights_only=False)
        schedule.load_state_dict(found["schedule"])
        assert type(copy.deepcopy(opt)) is type(found["opt"]) is torch.optim.SGD
        opt.load_state_dict(copy.deepcopy(opt.state_dict()))
        assert isinstance(opt, torch.optim.Optimizer)


def test_on_one_machine_gradients_and_means_do_not_pass_the_socket(running, address, name):
    def traffic():
        found = re.findall(r"^gradfoldd_(?:sent|received)_bytes_total (\d+)",
                           running.http("/metrics"), re.M)
        assert len(found) == 2
        return sum(map(int, found))

    model = torch.nn.Linear(3, 200_000)
    with wrap(address, name, model, state_every=63) as opt:
        train(model, opt, 1)  # the first state is stored
        before = traffic()
        train(model, opt, 4)
        assert traffic() - before < 4 * model.bias.numel()
