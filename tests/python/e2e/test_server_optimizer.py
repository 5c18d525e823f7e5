# Tests _wrapper/optimizer.py, _wrapper/settings.py, _wrapper/model_nodes.py, _wrapper/worker.py.
"""ServerOptimizer beside one process of plain PyTorch. The workers are threads."""

import contextlib
import copy
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import gpus
import harness
import pytest
from proxy import Proxy
from ranks import torch
from server import SCALE, wait_until
from torch import nn
from torch.optim import SGD, Adagrad, Adam, AdamW, lr_scheduler

import gradfold
from gradfold.torch import ServerOptimizer


@pytest.fixture
def wrap(address, name):
    """Gives each optimizer a client of its own."""
    with contextlib.ExitStack() as stack:
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)  # on a busy machine, tiny operations wait long for other threads

        def wrapped(model, optimizer=None, client=None, **options):
            client = client or stack.enter_context(
                gradfold.connect(address, call_timeout=20 * SCALE)
            )
            optimizer = optimizer or SGD(model.parameters(), 1)
            return ServerOptimizer(optimizer, model, name, client=client, **options)

        yield wrapped


def in_threads(work, count=2):
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(work, range(count)))


def number(dtype=torch.float32):
    """A model whose one weight is 0."""
    return nn.ParameterDict({"w": torch.zeros((), dtype=dtype)})


def step(optimizer, gradient):
    [weight] = optimizer.param_groups[0]["params"]
    weight.grad = torch.full_like(weight, gradient)
    optimizer.step()
    return weight.item()


class Awkward(nn.Module):
    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.convolution = nn.Conv2d(2, 4, 2).to(memory_format=torch.channels_last)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.omitted = nn.Linear(4, 4)  # from the optimizer
        self.late = nn.Linear(4, 4).requires_grad_(False)
        self.rare = nn.ModuleDict({"only worker/1": nn.Linear(4, 4)})
        self.phase = nn.Parameter(torch.randn(4, dtype=torch.complex64))
        self.empty = nn.Parameter(torch.zeros(0, 3))
        self.mask = nn.Parameter(torch.tensor(-torch.inf), requires_grad=False)
        self.first, self.tied = nn.Linear(4, 4), nn.Linear(4, 4)
        self.tied.weight = self.first.weight

    def forward(self, images, worker):
        hidden = self.late(self.omitted(self.frozen(self.convolution(images).flatten(1))))
        if worker == 1:
            hidden = self.rare["only worker/1"](hidden)
        return (self.tied(self.first(hidden).tanh()) * self.phase - 1).abs().square().mean()

    def groups(self):
        biases = [self.first.bias, self.tied.bias]
        known = {*biases, *self.omitted.parameters()}
        others = [weight for weight in self.parameters() if weight not in known]
        return [{"params": others}, {"params": biases, "lr": 0.02, "weight_decay": 0}]


@pytest.mark.parametrize(
    "kind, options",
    [
        (SGD, {"momentum": 0.9, "nesterov": True}),
        (Adagrad, {"initial_accumulator_value": 0.1}),
        (Adam, {"betas": (0.8, 0.9)}),
        (Adam, {"decoupled_weight_decay": True}),
        (AdamW, {"eps": 1e-3, "foreach": True}),
    ],
)
def test_two_workers_equal_one_process(wrap, kind, options):
    models = [Awkward(0), Awkward(1), Awkward(0)]
    plain = [kind(model.groups(), 0.01, weight_decay=0.1, **options) for model in models]
    optimizers = [wrap(models[i], plain[i], worker=i, world_size=2) for i in range(2)] + plain[2:]
    images = torch.randn(8, 2, 2, 5, 2, 2, 2)  # by step, worker and accumulated batch

    def train(index):
        model, optimizer, workers = models[index], optimizers[index], [[0], [1], [0, 1]][index]
        scheduler = lr_scheduler.OneCycleLR(optimizer, [0.05, 0.02], 9, cycle_momentum=False)
        for count, batches in enumerate(images):
            model.late.requires_grad_(count > 3)
            for worker in workers:
                for batch in batches[worker]:
                    (model(batch, worker) / len(workers)).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        return model.state_dict()

    first, second, alone = in_threads(train, 3)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, alone)
    assert models[0].convolution.weight.is_contiguous(memory_format=torch.channels_last)
    assert (optimizers[1].steps, optimizers[1].version) == (8, 8)


def test_a_scheduler_of_the_given_optimizer_sets_the_rate(wrap):
    model = number()
    plain = SGD(model.parameters(), 8)
    scheduler = lr_scheduler.ExponentialLR(plain, 0.5)
    optimizer = wrap(model, plain)
    saved = optimizer.state_dict()
    for expected in -8, -12:
        assert step(optimizer, 1) == expected
        scheduler.step()
    optimizer.load_state_dict(saved)
    scheduler.step()
    assert step(optimizer, 1) == -16


def test_autocast_and_compile_work_and_keep_the_names(wrap):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    alone, batches = copy.deepcopy(model), torch.randn(3, 8, 3)
    compiled = torch.compile(model, backend="eager")
    for trained, optimizer in (compiled, wrap(compiled)), (alone, SGD(alone.parameters(), 1)):
        for batch in batches:
            with torch.autocast("cpu"):
                trained(batch)[0].sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    torch.testing.assert_close(model.state_dict(), alone.state_dict())
    assert wrap(alone).steps == 3


def test_sparse_gradients_of_a_plain_embedding_count(wrap):
    model = nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False, sparse=True)
    optimizer = wrap(model)
    model(torch.tensor([2, 0, 2])).sum().backward()
    optimizer.step()
    assert model.weight.tolist() == [[-1], [0], [-2]]


def test_the_server_keeps_changes_that_16_bits_would_lose(wrap):
    optimizer = wrap(number(torch.bfloat16))
    step(optimizer, -256)
    assert [step(optimizer, -0.5) for _ in range(4)] == [256, 256, 258, 258]


@pytest.mark.parametrize("unscales", [False, True])
def test_a_step_that_the_scaler_skips_counts_without_gradients(wrap, unscales):
    def train(worker):
        model, scaler = number(), torch.amp.GradScaler("cpu")
        model.register_buffer("seen", torch.zeros(()))
        optimizer = wrap(model, worker=worker, world_size=2)
        for gradients in (1, 3), (8, torch.inf), (torch.nan, torch.inf):
            model.seen.fill_(gradients[worker])
            scaler.scale(model.w * gradients[worker]).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        return model.w.item(), model.seen.item(), optimizer.steps, scaler.get_scale()

    assert in_threads(train) == [(-6, 8, 3, 2**15), (-6, 8, 3, 2**14)]


def train_on_gpu(address, name):
    model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.BatchNorm2d(3)).to(gpus.DEVICE)
    model.to(memory_format=torch.channels_last)[1].half()
    expected = [weight.detach().cpu() - 1 for weight in model.parameters()]
    with gradfold.connect(address) as client:
        optimizer = ServerOptimizer(SGD(model.parameters(), 0.5), model, name, client=client)
        for weight in model.parameters():
            weight.grad = torch.full_like(weight, 2)
        optimizer.step()
    assert all(tensor.is_cuda for tensor in model.state_dict().values())
    torch.testing.assert_close([weight.cpu() for weight in model.parameters()], expected)


@pytest.mark.gpu
def test_a_model_stays_on_its_gpu(address, name):
    gpus.require()
    gpus.call(train_on_gpu, address, name)


# -- Buffers ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_batch_norm_of_many_asynchronous_workers_can_be_evaluated(wrap):
    torch.manual_seed(0)
    first = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    models = [copy.deepcopy(first) for _ in range(24)]
    optimizers = [
        wrap(model, SGD(model.parameters(), 0.002), worker=worker, world_size=24, quorum=1)
        for worker, model in enumerate(models)
    ]
    for _ in range(40):
        for model, optimizer in zip(models, optimizers):
            x = torch.randn(32, 4)
            (model(x)[:, 0] - x.sum(1)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            assert model[1].running_var.min() > 0
    assert (model.eval()(x)[:, 0] - x.sum(1)).square().mean() < 0.5  # at first, about 4
    assert (optimizer.steps, optimizer.version) == (40, 960)


def test_only_saved_and_finite_floating_buffers_travel(wrap):
    def train(worker):
        model = number()
        model.register_buffer("mean", torch.zeros(1))
        model.register_buffer("count", torch.tensor([worker]))
        model.register_buffer("mask", torch.tensor([worker, -torch.inf]))
        model.register_buffer("cache", torch.tensor([worker / 1]), persistent=False)
        optimizer = wrap(model, worker=worker, world_size=2)
        model.mean = torch.tensor([worker + 2.0])  # a new tensor
        optimizer.step()
        return [buffer[0].item() for buffer in model.buffers()]

    assert in_threads(train) == [[2.5, 0, 0, 0], [2.5, 1, 1, 1]]


# -- Restarts and the end --------------------------------------------------------------------------


def test_a_restart_continues_with_another_rate_and_more_workers(wrap):
    step(wrap(number(), worker=0, world_size=1, quorum=1), 1)
    model = number()
    newcomer = wrap(model, SGD(model.parameters(), 10), worker=2, world_size=3, quorum=1)
    assert (newcomer.steps, step(newcomer, 1), step(newcomer, 1)) == (0, -11, -21)
    restarted = wrap(number(), worker=0, world_size=1, quorum=1)
    assert (restarted.steps, restarted.version, step(restarted, 1)) == (1, 3, -22)


@pytest.mark.parametrize("repeated_gradient", [2, 1000])
def test_a_push_in_the_open_round_counts_for_the_successor(wrap, address, repeated_gradient):
    with gradfold.connect(address, call_timeout=0.2 * SCALE) as killed:
        with pytest.raises(gradfold.DeadlineExceeded):
            step(wrap(number(), client=killed, worker=0, world_size=2), 2)
    optimizers = [wrap(number(), worker=worker, world_size=2) for worker in range(2)]
    assert in_threads(lambda i: step(optimizers[i], [repeated_gradient, 4][i])) == [-3, -3]
    assert [optimizer.steps for optimizer in optimizers] == [1, 1]


def test_an_asynchronous_push_counts_for_a_successor_that_has_not_seen_it(wrap, client):
    killed = wrap(number(), client=client, quorum=1, world_size=2)
    successor = wrap(number(), quorum=1, world_size=2)
    step(killed, 1)
    client.close()
    assert (step(successor, 100), successor.steps, step(successor, 2)) == (-1, 1, -3)


@pytest.mark.parametrize("lead", [1, 10])
def test_a_late_push_does_not_count_after_the_successors_steps(wrap, running, lead):
    with (
        Proxy(running.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as cut_off,
        ThreadPoolExecutor() as pool,
    ):
        predecessor = wrap(number(), client=cut_off, quorum=1, world_size=2)
        step(predecessor, 1)
        proxy.stall_after(0)
        late = pool.submit(step, predecessor, 1000)
        wait_until(proxy.is_stalled, "the late push")
        successor = wrap(number(), quorum=1, world_size=2)
        for _ in range(lead):
            step(successor, 1)
        proxy.release()
        with pytest.raises(gradfold.AlreadyExists, match="a worker number of its own"):
            late.result()
    assert (step(successor, 1), wrap(number(), quorum=1).steps) == (-2 - lead, 2 + lead)


def test_the_job_ends_when_all_workers_have_finished(wrap, address, client, name):
    for worker in 0, 0, 1:  # worker 0 restarts after its finish()
        with gradfold.connect(address) as own:
            optimizer = wrap(number(), client=own, worker=worker, world_size=2, quorum=1)
            if optimizer.steps == 0:
                step(optimizer, 1)
            optimizer.finish()
            with pytest.raises(gradfold.InvalidArgument, match=f"worker {worker} has finished"):
                optimizer.step()
    model = number()
    optimizer = wrap(model, worker=1, world_size=2, quorum=1)
    assert (model.w.item(), optimizer.steps, optimizer.version) == (-2, 1, 2)
    with pytest.raises(gradfold.InvalidArgument, match="it has ended"):
        optimizer.step()
    optimizer.finish()
    assert client.describe(name).version == 2


def test_the_end_waits_for_workers_that_have_joined_later(wrap, client):
    def join(worker, world_size):
        return wrap(number(), client=client, worker=worker, world_size=world_size, quorum=1)

    join(0, 2).finish()
    older, newer = join(1, 2), join(2, 3)
    older.finish()
    assert step(newer, 1) == -1
    newer.finish()
    with pytest.raises(gradfold.InvalidArgument, match="it has ended"):
        join(2, 3).step()


def test_a_kill_between_the_last_mark_and_the_end_is_repaired(tmp_path):
    def join(worker):
        model = number()
        options = {"client": client, "worker": worker, "world_size": 2, "quorum": 1}
        return ServerOptimizer(SGD(model.parameters()), model, "job", **options)

    with (
        harness.checked_server(state_dir=tmp_path) as server,
        gradfold.connect(server.address) as client,
    ):
        join(0).finish()
        with mock.patch.object(client, "end_job"):
            join(1).finish()
        for _ in range(2):  # the second start reads what the first has rewritten
            harness.restart(server)
        join(1).finish()
        with pytest.raises(gradfold.InvalidArgument, match="it has ended"):
            join(0).step()


def test_end_job_ends_it_without_the_other_workers(wrap, client, name):
    step(wrap(number(), client=client, world_size=2, quorum=1), 1)
    client.end_job(name)
    optimizer = wrap(number(), worker=1, world_size=2, quorum=1)
    optimizer.finish()
    with pytest.raises(gradfold.InvalidArgument, match="it has ended"):
        optimizer.step()


@pytest.mark.parametrize("world_size", [2, 3])
def test_a_round_that_needs_a_finished_worker_fails(wrap, world_size):
    for worker in range(1, world_size):
        wrap(number(), worker=worker, world_size=world_size, quorum=2).finish()
    with pytest.raises(gradfold.InvalidArgument, match="needs worker 1.* has finished"):
        wrap(number(), worker=0, world_size=world_size, quorum=2).step()


@pytest.mark.parametrize("variables", [("RANK", "WORLD_SIZE"), ("SLURM_PROCID", "SLURM_NTASKS")])
def test_the_launcher_numbers_the_workers(address, name, monkeypatch, variables):
    for variable, value in zip(("GRADFOLD_SERVER", *variables), (address, "2", "5")):
        monkeypatch.setenv(variable, value)
    model = number()
    optimizer = ServerOptimizer(SGD(model.parameters()), model, name)
    assert (optimizer.worker, optimizer.world_size) == (2, 5)


# -- Refusals --------------------------------------------------------------------------------------


def stepped(weights):
    optimizer = Adam(weights)
    optimizer.param_groups[0]["params"][0].grad = torch.ones(())
    optimizer.step()
    return optimizer


@pytest.mark.parametrize(
    "make, words",
    [
        (torch.optim.RMSprop, "RMSprop on the server. Use SGD"),
        (type("Own", (SGD,), {}), "Own on the server.*no subclass"),
        (lambda weights: Adam(weights, amsgrad=True), "amsgrad=True on the server. Remove"),
        (lambda weights: SGD(weights, maximize=True), "maximize"),
        (lambda weights: SGD(weights, momentum=0.9, dampening=0.1), "dampening"),
        (lambda weights: Adagrad(weights, lr_decay=0.1), "lr_decay"),
        (lambda weights: SGD([*weights, nn.Parameter(torch.ones(2))]), "not in the model"),
        (stepped, "Wrap a new optimizer"),
    ],
)
def test_what_the_server_cannot_run_is_refused(wrap, client, name, make, words):
    model = number()
    with pytest.raises((TypeError, ValueError), match=words):
        wrap(model, make(model.parameters()))
    assert name not in client.jobs()


@pytest.mark.parametrize(
    "change, words",
    [
        (lambda model, plain, own: own.step(lambda: 0), "closure"),
        (lambda model, plain, own: own.add_param_group({"params": []}), "all weights at the start"),
        (lambda model, plain, own: plain.add_param_group({"params": []}), "the groups"),
        (lambda model, plain, own: lr_scheduler.OneCycleLR(own, 1, 9), "cycle_momentum=False"),
        (lambda model, plain, own: model.load_state_dict(model.state_dict()), "the weight 'w'"),
        (lambda model, plain, own: model.w.data.clamp_(1, 2), "the weight 'w'"),
        (lambda model, plain, own: own.load_state_dict(stepped([model.w]).state_dict()), "state"),
    ],
)
def test_a_change_that_the_server_would_miss_is_refused(wrap, client, name, change, words):
    model = number()
    plain = Adam(model.parameters())
    optimizer = wrap(model, plain)
    with pytest.raises((TypeError, ValueError), match=words):
        change(model, plain, optimizer)
        optimizer.step()
    assert client.describe(name).version == 0


def test_a_weight_outside_the_model_is_refused_when_it_thaws(wrap):
    model, outside = number(), nn.Parameter(torch.ones(2), requires_grad=False)
    optimizer = wrap(model, SGD([model.w, outside]))
    optimizer.step()
    outside.requires_grad_()
    with pytest.raises(ValueError, match="not in the model"):
        optimizer.step()


def test_a_different_model_is_refused_by_name(wrap):
    wrap(nn.Linear(2, 3))
    same, larger = nn.Linear(2, 3), nn.Linear(2, 3)
    larger.scale = nn.Parameter(torch.ones(1))
    for model, options, words in [
        (nn.Linear(2, 4), {}, r"'weight' has the shape \(4, 2\) in the model, but \(3, 2\)"),
        (nn.Linear(2, 3, bias=False), {}, "'bias' is only in the job"),
        (larger, {}, "'scale' is only in the model"),
        (same, {"optimizer": Adam(same.parameters())}, "'weight' has the optimizer Adam"),
        (same, {"world_size": 2}, "2 workers and a quorum of 2"),
    ]:
        with pytest.raises(gradfold.AlreadyExists, match=words) as refusal:
            wrap(model, **options)
        assert "delete" not in str(refusal.value)
