# Tests _optimizer.py, _exchange.py, _wrapped.py, _model.py.
"""Tests of gradfold.torch.DistributedOptimizer. The workers are threads of one process."""

import copy
import json
import random
import threading
import time
from unittest.mock import Mock

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from conftest import die_with_the_tests  # noqa: E402
from loops import run_workers  # noqa: E402
from server import SCALE, Server, wait_until  # noqa: E402
from test_memory import mapping_of  # noqa: E402

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from gradfold.torch._group import Group  # noqa: E402
from gradfold.torch._model import Model  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402
from gradfold.torch._run import Run  # noqa: E402
from gradfold.torch._training import Training  # noqa: E402

torch.set_num_threads(1)


seeding = threading.Lock()  # threads share the generator


def linear(seed=0):
    with seeding:
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.ReLU(), torch.nn.Linear(4, 2))


def wrap(address, name, model, rank=0, world_size=1, lr=0.5, **options):
    inner = torch.optim.SGD(model.parameters(), lr=lr)
    options = {"timeout": 20 * SCALE, **options}
    return gt.DistributedOptimizer(inner, model, address, rank=rank, world_size=world_size,
                                   job=name, **options)


def batch(rank, step=0, rows=5, dtype=torch.float32):
    generator = torch.Generator().manual_seed(1000 * step + rank)
    return torch.randn(rows, 3, generator=generator).to(dtype)


def loss_of(model, x):
    return model(x).square().sum()


def local_gradients(model, x):
    """Returns the gradients of plain PyTorch for a copy of the model."""
    parameters = list(model.parameters())
    return torch.autograd.grad(loss_of(model, x), parameters)


def same(a, b):
    return all(torch.equal(x, y) for x, y in zip(a, b))


@pytest.mark.parametrize("sends, options", [
    ((1, 1), {}),
    ((5, 5), {"bucket_bytes": 1, "shared_memory": False}),
    ((2, 2), {"shared_memory": False}),
    ((1, 2), {}),  # worker 1 is on another machine
])
def test_gradients_are_the_exact_mean_over_workers(address, name, client, sends, options):
    def work(rank):
        model = linear()
        more = options if sends[0] == sends[1] else {"shared_memory": rank == 0}
        with wrap(address, name, model, rank, 2, **more):
            loss_of(model, batch(rank)).backward()
            return [p.grad.clone() for p in model.parameters()]

    first, second = run_workers(2, work)
    assert same(first, second)
    locals_ = [local_gradients(linear(), batch(rank)) for rank in range(2)]
    for mean, a, b in zip(first, *locals_):
        assert torch.equal(mean, ((a.double() + b.double()) / 2).float())
    assert [r.pushes for r in client.describe(name).rounds][0] == sum(sends)


@pytest.mark.parametrize("set_to_none", [True, False])
def test_gradients_in_shared_memory_are_those_of_this_process(address, name, set_to_none):
    """The program writes to `.grad` and keeps it. All parameters have more than 64 KiB."""
    def work(rank):
        with seeding:
            torch.manual_seed(0)
            model = torch.nn.Sequential(*(torch.nn.Linear(200, 200, bias=False) for _ in range(3)))
        local = copy.deepcopy(model)
        kept = []
        with wrap(address, name, model, rank, 2, lr=0.0) as opt:
            for step in range(5):
                opt.zero_grad(set_to_none=set_to_none)
                x = [torch.full((2, 200), step + rank + 1.0) for rank in range(2)]
                model(x[rank]).sum().backward()
                grads = [p.grad for p in model.parameters()]
                both = [torch.autograd.grad(local(y).sum(), list(local.parameters())) for y in x]
                for grad, a, b in zip(grads, *both):
                    assert torch.equal(grad, ((a.double() + b.double()) / 2).float())
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
                for p in model.parameters():
                    p.grad.data.add_(rank)  # PyTorch does not count this write
                opt.step()
                if set_to_none and step == 1:
                    kept.append((grads, [grad.clone() for grad in grads]))
        return all(same(*pair) for pair in kept)

    assert run_workers(2, work) == [True, True]


def test_means_that_the_program_writes_to_are_copied_as_a_whole(address, name):
    """A write to the memory of the server would copy one page after the other."""
    model, places = torch.nn.Linear(200, 200), []
    with wrap(address, name, model) as opt:
        for clips in (False, True, True, False, False):
            opt.zero_grad(set_to_none=True)
            model(torch.ones(200)).sum().backward()
            assert torch.equal(model.weight.grad, torch.ones(200, 200))
            places.append("gradfold-buffer" in mapping_of(model.weight.grad.numpy()))
            if clips:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            opt.step()
    assert places == [False, False, True, True, False]


def test_two_trainings_of_one_process_may_end_at_the_same_time(address, name, monkeypatch):
    """Each may have a thread. The second one also deletes the states of the first one."""
    first, second = (wrap(address, f"{name}-{i}", linear()) for i in range(2))
    monkeypatch.setattr(first._run._states, "finish", first.close)
    second.close()
    assert not first.is_open and not second.is_open


def test_training_goes_on_as_with_the_mean_loss_of_all_workers(address, name):
    def work(rank):
        model = linear(seed=rank)  # the training begins with the weights of worker 0
        opt = wrap(address, name, model, rank, 2, lr=0.01)
        scheduler = torch.optim.lr_scheduler.StepLR(opt, step_size=2)
        for step in range(6):
            opt.zero_grad(set_to_none=step % 2 == 0)
            loss_of(model, batch(rank, step)).backward()
            opt.step()
            scheduler.step()
        assert opt.round == 6 and isinstance(opt, torch.optim.Optimizer)
        assert scheduler.get_last_lr() == [pytest.approx(1e-5)]
        opt.close()
        return [p.detach().clone() for p in model.parameters()]

    first, second = run_workers(2, work)
    assert same(first, second)
    model = linear()
    opt = torch.optim.SGD(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(opt, step_size=2)
    for step in range(6):
        opt.zero_grad()
        (sum(loss_of(model, batch(rank, step)) for rank in range(2)) / 2).backward()
        opt.step()
        scheduler.step()
    for a, b in zip(first, model.parameters()):
        assert torch.allclose(a, b, rtol=1e-5, atol=1e-6)


def test_frozen_parameters_are_not_exchanged(address, name, client):
    model = linear()
    model[0].weight.requires_grad_(False)
    before = model[0].weight.clone()
    with wrap(address, name, model) as opt:
        loss_of(model, batch(0)).backward()
        opt.step()
    job = client.describe(name)
    assert [(n.name, n.shape) for n in job.nodes if n.name] == [
        ("0.bias", (4,)), ("2.weight", (2, 4)), ("2.bias", (2,))]
    assert torch.equal(model[0].weight, before)
    assert (job.reduction, job.accumulation, job.world_size) == ("mean", "exact", 1)


def test_only_the_last_of_accumulated_passes_pushes(address, name, client):
    model, alone = linear(), linear()
    with wrap(address, name, model, accumulate=3) as opt:
        for step in range(3):
            assert client.describe(name).rounds[-1].pushes == 0
            loss_of(model, batch(0, step)).backward()
            loss_of(alone, batch(0, step)).backward()
        assert same([p.grad for p in model.parameters()], [p.grad for p in alone.parameters()])
        opt.step()
        # The last batch of an epoch may have fewer passes. Then step() pushes the gradients so far.
        opt.zero_grad()
        alone.zero_grad()
        loss_of(model, batch(0, 7)).backward()
        opt.step()
        assert client.describe(name).open_round == 2


def test_a_parameter_that_some_do_not_use_counts_as_zero_there(address, name):
    def work(rank):
        model = torch.nn.ParameterDict(
            {k: torch.nn.Parameter(torch.ones(3)) for k in ("all", "one", "none")})
        with wrap(address, name, model, rank, 4) as opt:
            loss = model["all"].sum() * (rank + 1)
            if rank == 1:
                loss = loss + model["one"].sum() * 10
            loss.backward()
            opt.step()
            return {k: None if p.grad is None else p.grad.tolist() for k, p in model.items()}

    for gradients in run_workers(4, work):
        assert gradients == {"all": [2.5] * 3, "one": [2.5] * 3, "none": None}


def test_one_backward_pass_too_many_is_an_error(address, name):
    model = linear()
    with wrap(address, name, model) as opt:
        loss_of(model, batch(0)).backward()
        with pytest.raises(RuntimeError, match="use accumulate=N"):
            loss_of(model, batch(0)).backward()
        opt.zero_grad()  # zero_grad() drops the means of the round
        loss_of(model, batch(0)).backward()
        opt.step()
        assert opt.round == 1


def test_a_scheduler_that_is_not_sent_does_not_stop_the_start(address, name):
    def work(rank):
        model = linear()
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        torch.optim.lr_scheduler.StepLR(inner, 2)
        with gt.DistributedOptimizer(inner, model, address, rank=rank, world_size=2, job=name,
                                     timeout=20 * SCALE) as opt:
            loss_of(model, batch(rank)).backward()
            opt.step()
            return opt.round

    assert run_workers(2, work) == [1, 1]


def test_a_closure_computes_the_gradients_once(address, name):
    """Lightning calls step() in this way."""
    def work(rank):
        model = linear()
        with wrap(address, name, model, rank, 2, lr=0.01) as opt:
            def closure():
                opt.zero_grad()
                loss = loss_of(model, batch(rank))
                loss.backward()
                return loss

            expected = loss_of(model, batch(rank))
            assert torch.equal(opt.step(closure), expected) and opt.round == 1
            return [p.detach().clone() for p in model.parameters()]

    assert same(*run_workers(2, work))


def test_clipping_sees_the_means(address, name):
    def work(rank):
        model = linear()
        with wrap(address, name, model, rank, 2) as opt:
            (loss_of(model, batch(0)) * (0 if rank else 2)).backward()
            norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            opt.step()
            return norm

    alone = linear()
    loss_of(alone, batch(0)).backward()
    expected = torch.nn.utils.clip_grad_norm_(alone.parameters(), 0.1)
    assert run_workers(2, work) == [expected, expected]


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_other_dtypes(address, name, dtype):
    def work(rank):
        model = torch.nn.ParameterDict({"a": torch.nn.Parameter(torch.ones(5, dtype=dtype)),
                                        "s": torch.nn.Parameter(torch.ones((), dtype=dtype))})
        with wrap(address, name, model, rank, 2) as opt:
            (model["a"].sum() * (rank + 1) + model["s"] * rank).backward()
            opt.step()
            assert model["a"].grad.dtype == dtype
            return model["a"].grad.tolist() + [model["s"].grad.item()]

    assert run_workers(2, work) == [[1.5] * 5 + [0.5]] * 2


def test_memory_that_is_not_in_order_or_shared_by_gradients(address, name):
    """Tensors in the order "channels last" must be copied. Autograd can give two gradients the same
    memory, but their means need different memory."""
    def work(rank):
        conv = torch.nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        model = torch.nn.ParameterDict({
            "conv": conv.weight, "a": torch.nn.Parameter(torch.zeros(2, 3)),
            "b": torch.nn.Parameter(torch.zeros(3, 2))})
        with wrap(address, name, model, rank, 2, bucket_bytes=1) as opt:
            for step in range(3):
                opt.zero_grad(set_to_none=True)
                weights = torch.arange(24.).view(3, 2, 2, 2)
                mixed = model["a"].view(-1) + model["b"].view(-1)
                ((model["conv"] * weights).sum() * (rank + 1)
                 + (mixed * torch.arange(6.)).sum() * (rank + step) + model["b"].sum()).backward()
                assert torch.equal(model["conv"].grad, weights * 1.5)
                assert model["a"].grad.view(-1).tolist() == [i * (step + 0.5) for i in range(6)]
                assert model["b"].grad.view(-1).tolist() == [
                    i * (step + 0.5) + 1 for i in range(6)]
                opt.step()

    run_workers(2, work)


def test_a_mean_has_the_strides_of_its_parameter_without_an_own_gradient(address, name):
    """Fused optimizers pair elements in the order of the memory: see
    findings/fused_optimizers_ignore_strides.sh. Only worker 0 uses the convolution."""
    def work(rank):
        model = torch.nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        factors = torch.arange(24.).view(3, 2, 2, 2)
        with wrap(address, name, model, rank, 2):
            (model.bias.sum() + ((model.weight * factors).sum() if rank == 0 else 0)).backward()
        assert torch.equal(model.weight.grad, factors / 2)
        assert model.weight.grad.stride() == model.weight.stride()

    run_workers(2, work)


def test_a_mean_is_never_pulled_to_where_its_push_may_still_be_read(client):
    """zero_grad() may keep the last mean as .grad, and the next push reads this memory."""
    parameters = [torch.nn.Parameter(torch.zeros(shape, dtype=dtype)) for shape, dtype in (
        ((4,), torch.float16), ((), torch.float64), ((2, 0), torch.float32))]
    slots = [gt._exchange.Slot(i, str(i), p) for i, p in enumerate(parameters)]
    [bucket] = gt._exchange.buckets_of(client, slots, 1 << 20)
    places = set()
    for _ in range(4):
        for i, tensor in bucket.targets().items():
            assert tensor.shape == parameters[i].shape
            parameters[i].grad = tensor
        places.add(parameters[0].grad.data_ptr())
        after = bucket.targets()
        assert all(after[i].data_ptr() != parameters[i].grad.data_ptr() for i in (0, 1))
        assert after[1].data_ptr() % 64 == after[0].data_ptr() % 64 == 0
        del after, tensor
    assert len(places) == 2


def test_a_missing_worker_is_named_and_the_step_can_be_repeated(address, name):
    told = threading.Event()

    def work(rank):
        model = linear()
        with wrap(address, name, model, rank, 2) as opt:
            if rank == 0:
                opt._servers.timeout = 0.3
                with pytest.raises(gradfold.DeadlineExceeded, match="for worker 1: slow, dead"):
                    loss_of(model, batch(0)).backward()
                opt._servers.timeout = 20 * SCALE
                told.set()
            else:
                told.wait()
                loss_of(model, batch(1)).backward()
            opt.step()
            return [p.detach().clone() for p in model.parameters()]

    assert same(*run_workers(2, work))


def test_another_number_of_workers_waits_until_a_slow_run_counts_as_dead(address, name,
                                                                         monkeypatch):
    """A run counts as alive for twice the time of its last step."""
    def work(rank):
        model = linear()
        opt = wrap(address, name, model, rank, 2)
        time.sleep(0.7)
        loss_of(model, batch(rank)).backward()
        opt.close(complete=False)

    run_workers(2, work)
    monkeypatch.setattr(gt._rendezvous, "_SECONDS", 0.2)
    wrap(address, name, linear()).close()


def test_the_start_waits_for_all_and_says_for_whom(address, name, monkeypatch):
    monkeypatch.setattr(gt._rendezvous, "_SECONDS", 0.05)  # a round must end before the timeout
    with pytest.raises(gradfold.DeadlineExceeded, match="for workers 1, 2: slow, dead"):
        wrap(address, name, linear(), 0, 3, timeout=3)


@pytest.mark.filterwarnings("ignore:.*GradScaler")  # PyTorch 2 has another name for it
def test_non_finite_gradients(address, name):
    scaler = torch.cuda.amp.GradScaler(enabled=False)
    for job, options in ((name, {}), (f"{name}-p", {"stateful": [scaler]})):
        model = linear()
        opt = wrap(address, job, model, **options)
        if not options:
            with pytest.raises(gradfold.NonFinite, match="GradScaler"):
                (loss_of(model, batch(0)) * float("inf")).backward()
        else:
            (loss_of(model, batch(0)) * float("inf")).backward()
            assert not torch.isfinite(model[2].bias.grad).any()
        opt.close()


def test_a_worker_between_two_runs_does_not_bring_a_deleted_job_back(address, name, client):
    model = linear()
    with wrap(address, name, model) as opt:
        with pytest.raises(gradfold.NonFinite):
            (loss_of(model, batch(0)) * float("inf")).backward()
        client.delete_job(name)
        opt.zero_grad()
        with pytest.raises(gradfold.NotFound, match=f"job '{name}' was deleted"):
            loss_of(model, batch(0)).backward()
    assert name not in client.jobs()


def test_a_step_is_repeated_after_a_gradient_was_refused(address, name):
    """Worker 1 drops a batch whose gradients overflow, and uses another one."""
    def work(rank):
        model = linear()
        with wrap(address, name, model, rank, 2, bucket_bytes=1) as opt:
            if rank == 1:
                with pytest.raises(gradfold.NonFinite):
                    (loss_of(model, batch(0)) + model[2].bias.sum() * float("inf")).backward()
                opt.zero_grad()
            loss_of(model, batch(rank)).backward()
            return [p.grad.clone() for p in model.parameters()]

    first, second = run_workers(2, work)
    assert same(first, second)
    for mean, a, b in zip(first, *(local_gradients(linear(), batch(rank)) for rank in range(2))):
        assert torch.equal(mean, ((a.double() + b.double()) / 2).float())


@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
@pytest.mark.parametrize("cleared_by", ["optimizer", "model"])
def test_training_goes_on_after_a_failed_backward_pass(address, name, bucket_bytes, cleared_by):
    """Worker 1 runs out of memory in the middle of a pass, and goes on with the next batch. Some
    gradients of the failed pass were sent, but they must not count."""
    def fail(_):
        raise MemoryError("no memory")

    def work(rank):
        model = linear()
        with wrap(address, name, model, rank, 2, lr=0.01, bucket_bytes=bucket_bytes) as opt:
            for step in range(3):
                opt.zero_grad()
                if rank == 1 and step == 1:
                    middle = model[0](batch(7))
                    middle.register_hook(fail)
                    with pytest.raises(MemoryError):
                        model[2](middle).square().sum().backward()
                    (opt if cleared_by == "optimizer" else model).zero_grad()
                local = local_gradients(model, batch(rank, step))
                loss_of(model, batch(rank, step)).backward()
                means = [p.grad.clone() for p in model.parameters()]
                yield local, means
                opt.step()

    first, second = run_workers(2, lambda rank: list(work(rank)))
    for (a, mean), (b, other) in zip(first, second):
        assert same(mean, other)
        assert same(mean, [((x.double() + y.double()) / 2).float() for x, y in zip(a, b)])


def test_errors_say_what_to_do(address, name, client, tmp_path):
    model = linear()
    with wrap(address, name, model) as opt:
        gt.save_checkpoint(str(tmp_path / "saved"), model, opt)
        with pytest.raises(TypeError, match="load the checkpoint before you make the Distributed"):
            gt.load_checkpoint(str(tmp_path / "saved"), model, opt)
        client.delete_job(client.describe(name).part)
        with pytest.raises(gradfold.NotFound, match="was replaced: its run was deleted"):
            loss_of(model, batch(0)).backward()
    stranger = torch.nn.Linear(2, 2)
    with pytest.raises(ValueError, match="does not belong to the model"):
        gt.DistributedOptimizer(torch.optim.SGD(stranger.parameters(), lr=1), linear(), address,
                                rank=0, world_size=1, job=name)
    with pytest.raises(ValueError, match="rank is 2"):
        wrap(address, name, linear(), 2, 2)
    with pytest.raises(ValueError, match="cannot use the job name 'lr=1': .* A-Z a-z 0-9"):
        wrap(address, "lr=1", linear())
    with pytest.raises(ValueError, match="parameter 0.weight .* on the meta device"):
        wrap(address, name, torch.nn.Sequential(torch.nn.Linear(2, 2, device="meta"), linear()))
    with pytest.raises(TypeError, match="weight is 2.5, but must be a whole number"):
        wrap(address, name, linear()).weight = 2.5
    with pytest.raises(TypeError, match="complex64"):
        wrap(address, name, torch.nn.ParameterDict(
            {"c": torch.nn.Parameter(torch.ones(2, dtype=torch.complex64))}))


def test_a_loop_over_epochs_is_told_how_steps_counts(address, name, caplog):
    model = linear()
    with wrap(address, name, model) as opt:
        for total in (2, 2, 4):
            for _ in opt.steps(total):
                loss_of(model, batch(0)).backward()
                opt.step()
        assert opt.round == 4
    assert caplog.text.count("steps(2) yields nothing") == 1
    assert "if it has opt.steps((epoch + 1) * n)" in caplog.text


def test_a_stored_state_makes_room_for_another_training(name):
    model = torch.nn.Linear(1000, 1000)
    with Server("--memory", "43MiB", preexec=die_with_the_tests) as server:
        address = "{}:{}".format(*server.address)
        with wrap(address, name, model, shared_memory=False) as opt, \
                gradfold.connect(address) as client:
            for _ in range(2):
                opt.zero_grad()
                model(torch.ones(1, 1000)).sum().backward()
                opt.step()
            states = Parts(name).states
            wait_until(lambda: any(part.open_round for _, part in states.describe(client)),
                       "the state is stored")
            other = client.create_job(f"{name}-b", [gradfold.Node("w", (10**6,))], 1,
                                      retain_rounds=4)
            client.push(other, 0, 0, 0, {"w": torch.ones(10**6).numpy()})
            assert not states.numbers(client)


def test_a_state_that_needs_much_of_the_memory_is_not_stored(name, caplog):
    model = torch.nn.Linear(900, 900)
    with Server("--memory", "16MiB", preexec=die_with_the_tests) as server:
        with wrap("{}:{}".format(*server.address), name, model) as opt:
            for _ in range(3):
                model(torch.ones(1, 900)).sum().backward()
                opt.step()
                opt.zero_grad()
    assert caplog.text.count("does not store the state") == 1


class Pausing:
    """Workers in threads. One can pause once, at the beginning of a method of its Run."""

    def __init__(self, monkeypatch, address, name):
        self._address, self._name, self._own = address, name, threading.local()
        for method in ("_begin", "_share_state"):
            def paused(run, *arguments, method=method, real=getattr(Run, method)):
                self._own.pauses.pop(method, lambda: None)()
                return real(run, *arguments)

            monkeypatch.setattr(Run, method, paused)

    def train(self, rank, steps, timeout=20, on_timeout=None, **pauses):
        self._own.pauses, model = pauses, linear()
        opt = wrap(self._address, self._name, model, rank, 2, timeout=timeout * SCALE)
        while opt.round < steps:
            try:
                opt.zero_grad()
                model(torch.full((1, 3), 1.0 + rank)).sum().backward()
                opt.step()
            except gradfold.DeadlineExceeded:
                if on_timeout is None:
                    raise
                on_timeout()
        opt.close(complete=False)
        return model[0].weight


def test_a_replaced_worker_that_wakes_up_does_not_delete_the_next_run(address, name, monkeypatch):
    workers = Pausing(monkeypatch, address, name)
    sleeps, is_replaced, has_woken = (threading.Event() for _ in range(3))

    def work(number):
        if number == 0:
            return workers.train(0, 3)
        if number == 1:
            sleeps.wait(20 * SCALE)
            return workers.train(1, 3, _share_state=lambda: (is_replaced.set(),
                                                             has_woken.wait(20 * SCALE)))
        with pytest.raises(InterruptedError):
            workers.train(1, 3, _begin=lambda: (sleeps.set(), is_replaced.wait(20 * SCALE)),
                          _share_state=Mock(side_effect=InterruptedError))
        has_woken.set()

    assert torch.equal(*run_workers(3, work)[:2])


def test_a_program_can_go_on_after_a_timeout_before_a_new_run(address, name, monkeypatch):
    workers = Pausing(monkeypatch, address, name)
    has_agreed, has_timed_out = threading.Event(), threading.Event()

    def work(rank):
        if rank == 0:
            return workers.train(0, 4, 4, lambda: has_agreed.is_set() and has_timed_out.set())
        workers.train(1, 2)
        return workers.train(1, 4, _begin=lambda: (has_agreed.set(),
                                                   has_timed_out.wait(20 * SCALE)))

    assert torch.equal(*run_workers(2, work))


def test_diloco_waits_for_room(address, name, monkeypatch, caplog):
    pushes, real = [], gradfold.Client.push

    def push(client, part, round, *arguments, **keywords):
        if round is None:
            pushes.append(part)
            if len(pushes) == 1:
                raise gradfold.ResourceExhausted("no room")
        return real(client, part, round, *arguments, **keywords)

    monkeypatch.setattr(gradfold.Client, "push", push)
    model = linear()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with gt.DiLoCo(inner, model, address, job=name, rounds=2, sync_every=1, min_workers=1,
                   overlap=False, grace=0.1) as outer:
        while not outer.done:
            model(torch.ones(1, 3)).sum().backward()
            inner.step()
    assert len(pushes) == 3 and "waits for room" in caplog.text


@pytest.mark.skipif(torch.__version__ < "2.1", reason="this PyTorch has no hooks for all steps")
def test_parameters_that_only_another_optimizer_knows_are_told_once(address, name, caplog):
    """Such as those of a loss with weights. One worker needs no exchange."""
    def work(rank, size=2, job=name):
        model, other = linear(), torch.nn.Linear(2, 1)
        more = torch.optim.SGD(other.parameters(), lr=0.1)
        with wrap(address, job, model, rank, size, lr=0.01) as opt:
            for step in opt.steps(3):
                loss_of(torch.nn.Sequential(model, other), batch(rank, step)).backward()
                opt.step()
                more.step()

    work(0, 1, f"{name}-one")
    assert "outside of the model" not in caplog.text
    run_workers(2, work)
    assert caplog.text.count("trains parameters outside of the model") == 1


def test_state_passes_through(address, name):
    model = linear()
    with wrap(address, name, model) as opt:
        loss_of(model, batch(0)).backward()
        opt.step()
        state = opt.state_dict()
        assert state["param_groups"][0]["lr"] == 0.5
        torch.optim.SGD(linear().parameters(), lr=1).load_state_dict(state)
    with wrap(address, name, linear()) as opt:
        opt.param_groups[0]["lr"] = 0.25
        opt.load_state_dict(copy.deepcopy(state))
        assert opt.round == 1 and opt.param_groups[0]["lr"] == 0.5


def test_schedulers_and_copies_work_as_with_the_inner_optimizer(address, name, tmp_path):
    """The state of OneCycleLR contains the optimizer."""
    def schedules(opt):
        return [torch.optim.lr_scheduler.OneCycleLR(opt, 0.1, total_steps=9),
                torch.optim.lr_scheduler.LambdaLR(opt, lambda step: 0.5**step)]

    model, alone = linear(), linear()
    inner = torch.optim.SGD(alone.parameters(), lr=0.5, momentum=0.9)
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9), model,
                                 address, rank=0, world_size=1, job=name) as opt:
        for mine, theirs in zip(schedules(opt), schedules(inner)):
            for step in range(4):
                for m, o, schedule in ((model, opt, mine), (alone, inner, theirs)):
                    o.zero_grad()
                    loss_of(m, batch(0, step)).backward()
                    o.step()
                    schedule.step()
                assert mine.get_last_lr() == theirs.get_last_lr()
            torch.save({"schedule": mine.state_dict(), "opt": opt}, tmp_path / "saved")
            saved = torch.load(tmp_path / "saved", weights_only=False)
            mine.load_state_dict(saved["schedule"])
            assert type(saved["opt"]) is type(copy.deepcopy(opt)) is torch.optim.SGD
    assert same(model.parameters(), alone.parameters())


def test_a_model_with_an_optimizer_can_be_saved_but_has_no_second_one(address, name, tmp_path):
    model = linear()
    with wrap(address, name, model) as opt:
        torch.save([model, opt], tmp_path / "saved")
        with pytest.raises(ValueError, match="another DistributedOptimizer exchanges"):
            wrap(address, f"{name}-b", model)
    with wrap(address, f"{name}-b", model):
        assert same(torch.load(tmp_path / "saved", weights_only=False)[0].parameters(),
                    model.parameters())


def test_models_with_common_layers_are_refused_but_not_their_own_parts(address, name):
    """As an actor and a critic with one encoder."""
    encoder, head = linear(), torch.nn.Linear(2, 1)
    with wrap(address, name, torch.nn.Sequential(encoder, torch.nn.Linear(2, 1))):
        with pytest.raises(ValueError, match="pass as the model only what each optimizer trains"):
            wrap(address, f"{name}-b", torch.nn.Sequential(torch.nn.Linear(3, 3), encoder, head))
        wrap(address, f"{name}-b", head).close()


def test_a_grad_scaler_removes_its_scale_before_step(address, name):
    """GradScaler does not remove the scale for fused optimizers, because they do that
    themselves."""
    inner = torch.optim.SGD(linear().parameters(), lr=1)
    inner._step_supports_amp_scaling = True
    assert not gt._wrapped.WrappedOptimizer(inner, name)._step_supports_amp_scaling


def test_buffers_are_those_of_worker_0(address, name):
    """With equal buffers, the model gives the same results on all workers."""
    def work(rank):
        with seeding:
            torch.manual_seed(0)
            model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
        with wrap(address, name, model, rank, 2, lr=0.01) as opt:
            for step in range(3):
                opt.zero_grad()
                loss_of(model, batch(rank, step)).backward()
                opt.step()
        return [buffer.clone() for buffer in model.buffers()]

    first, second = run_workers(2, work)
    assert same(first, second) and first[2] == 3


def test_a_mask_with_infinities_is_no_diverged_buffer(address, name):
    def work(rank):
        random.seed(42)  # as many programs do, and before any of them meet
        model = linear()
        model.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
        with wrap(address, name, model, rank, 2) as opt:
            loss_of(model, batch(rank)).backward()
            opt.step()
            return [p.detach().clone() for p in model.parameters()]

    assert same(*run_workers(2, work))


def test_a_learning_rate_of_numpy_is_a_number():
    model = linear()
    prints = []
    for rate in (0.1, np.float64(0.1), torch.tensor(0.1, dtype=torch.float64)):
        opt = torch.optim.SGD(model.parameters(), lr=0.1)
        opt.param_groups[0]["lr"] = rate
        prints.append(Training(Model(Group(model), opt), opt, []).settings())
    assert len(set(prints)) == 1


def test_names_that_the_server_does_not_allow(address, name, client):
    model = torch.nn.ParameterDict({"größe 1": torch.nn.Parameter(torch.ones(1)),
                                    "gr__e 1": torch.nn.Parameter(torch.ones(1)),
                                    "gr__e_1": torch.nn.Parameter(torch.ones(1))})
    with wrap(address, name, model):
        names = [n.name for n in client.describe(name).nodes]
    assert len(set(names)) == 4 and all(n.isascii() and " " not in n for n in names)


def test_norms_on_the_web_page_are_those_of_the_gradients(running, address, name):
    """Buffers and checks of the optimizer do not count."""
    def norm_of(rank):
        model = torch.nn.Sequential(linear(), torch.nn.BatchNorm1d(2))
        with wrap(address, name, model, rank, 2):
            (model(batch(0)) - 1).square().sum().backward()
            return sum(float(p.grad.square().sum()) for p in model.parameters()) ** 0.5

    norms = run_workers(2, norm_of)
    rounds = json.loads(running.http(f"/v1/jobs/{name}/rounds"))["rounds"]
    assert [worker["norm"] for worker in rounds[0]["workers"]] == pytest.approx(norms, rel=1e-3)
