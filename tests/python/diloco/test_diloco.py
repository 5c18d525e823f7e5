"""`--sync-every` in a script's own loop. test_recovery.py has the failures."""

import collections
import contextlib
import copy
import functools
import gc
import os
import random
import time

import fakecuda
import gpus
import pytest
import ranks
from ranks import dist, torch
from tensors import batch, sha_of
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

import gradfold.torch
from gradfold import _worker
from gradfold._diloco import config, fragments, hooks
from gradfold._diloco.outer_optimizer import OuterOptimizer
from gradfold._diloco.registry import registry
from gradfold._torch_utils import streams
from gradfold.distributed import _collectives
from gradfold.distributed._group import Group

STEPS = 27


@pytest.fixture
def run(far, name):
    """Returns body(rank, **arguments) of all ranks. machines: the ranks of each machine"""

    def run_ranks(body, machines=(1, 1), every=10, compression="", momentum="0.5", **arguments):
        return ranks.run(
            functools.partial(body, **arguments),
            machines,
            far.where,
            name,
            GRADFOLD_SYNC_EVERY=str(every),
            GRADFOLD_COMPRESSION=compression,
            GRADFOLD_OUTER_MOMENTUM=momentum,
        )

    return run_ranks


def network(norm=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 23), norm(23), nn.Tanh(), nn.Linear(23, 1))


def loss_of(model, step, rank, dtype=torch.float32):
    inputs = batch(step, rank, "cpu").to(dtype)
    return (model(inputs) - inputs[:, :3].sum(1, keepdim=True).sin()).square().mean()


def flat(tensors):
    tensors = [t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors]
    return torch.cat([tensor.detach().flatten().double() for tensor in tensors])


def the_same(results):
    assert all(torch.equal(result, results[0]) for result in results)
    return results[0]


def train(model, optimizer, steps=range(STEPS)):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step, dist.get_rank()).backward()
        optimizer.step()


def shard_within_machines(model):
    shape = (2, dist.get_world_size() // 2)
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


# -- The arithmetic --------------------------------------------------------------------------------


def reference(_, sizes, sync_every, shards=1):
    """Streaming DiLoCo in one process and float64, with PyTorch's SGD as the outer optimizer."""
    count = min(10, sync_every)
    models = [network().double() for _ in sizes]
    weights = [flat(model.parameters()) for model in models]
    for vector, model in zip(weights, models):
        nn.utils.vector_to_parameters(vector, model.parameters())
    fragment_of = torch.tensor(
        [
            ((row + 1) * count - 1) // len(shard)
            for parameter in models[0].parameters()
            for shard in parameter.chunk(shards)
            for row in range(len(shard))
            for _ in range(shard[0].numel())
        ]
    )
    global_fragments = [weights[0][fragment_of == index] for index in range(count)]
    outer = torch.optim.SGD(global_fragments, lr=1, momentum=0.5, nesterov=True)
    corrections, sent = torch.zeros(len(sizes), len(fragment_of)).double(), 0

    def mean(vectors):
        return sum(size * vector for size, vector in zip(sizes, vectors)) / sum(sizes)

    for step in range(STEPS):
        if step * count // sync_every > sent:
            mask, fragment = fragment_of == sent % count, global_fragments[sent % count]
            sent += 1
            for vector, correction in zip(weights, corrections):
                vector += correction
            outer.zero_grad()
            fragment.grad = fragment - mean(weights)[mask]
            outer.step()
            corrections.zero_()[:, mask] = fragment - torch.stack(weights)[:, mask]
        for machine, model in enumerate(models):
            local_ranks = range(sum(sizes[:machine]), sum(sizes[: machine + 1]))
            loss = sum(loss_of(model, step, rank, torch.float64) for rank in local_ranks)
            gradients = torch.autograd.grad(loss / len(local_ranks), model.parameters())
            weights[machine] -= 0.05 * flat(gradients)
    return mean(weights) + mean(corrections)


def plain_sgd(_, wrap=DDP, optimizer=torch.optim.SGD, is_eval_mode=False):
    fragments.BUCKET_ELEMENTS = 5  # less than a row
    model = wrap(network()).train(not is_eval_mode)
    train(model, optimizer(model.parameters(), lr=0.05))
    gradfold.torch.average_weights()
    return flat(model.parameters())


class MasterWeights(torch.optim.Optimizer):
    """SGD that overwrites the model from its own copy, as optimizers for 16-bit models do."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["last_gradient"] = parameter.grad.clone()
            master = state.setdefault("master", parameter.detach().double())
            parameter.data = master.sub_(parameter.grad, alpha=self.defaults["lr"]).float()


@pytest.mark.parametrize(
    "machines, every, arguments",
    [
        ((1, 1), 10, {}),
        ((1, 1), 1, {"is_eval_mode": True}),
        ((2, 1, 1), 13, {}),
        ((1, 2), 3, {"optimizer": MasterWeights}),
        ((2, 2), 10, {"wrap": shard_within_machines}),
    ],
    ids=["ddp", "every-step", "unequal-machines", "master-weights", "fsdp2"],
)
def test_the_weights_match_an_independent_calculation(run, machines, every, arguments):
    weights = the_same(run(plain_sgd, machines, every, "none", **arguments))
    shards = 2 if "wrap" in arguments else 1
    (expected,) = run(reference, [1], sizes=machines, sync_every=every, shards=shards)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)


def drift(rank, steps):
    """Every second weight moves so slowly that int4 rounds its pseudo-gradient to zero."""
    model = DDP(nn.Linear(200, 1, bias=False))
    before = model.module.weight.detach().clone()
    speeds = torch.tensor([1.0, 0.02] * 100)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    for _ in range(steps):
        optimizer.zero_grad()
        model(speeds * (0.5 + rank)).backward()
        optimizer.step()
    gradfold.torch.average_weights()
    return (before - model.module.weight.detach()) / (0.001 * steps * speeds)


def test_the_default_compression_loses_no_small_change(run):
    shares = the_same(run(drift, every=1, momentum="0", steps=203))
    assert 1e-3 < (shares - 1).abs().max() < 0.05


def train_in_pieces(rank, is_fused):
    """Each fragment has several pieces, whose residuals the final average also uses."""
    streams.BUFFER_BYTES = _collectives.COMPARED_BYTES = 64 << 10
    original = OuterOptimizer.__init__

    def initialize(self, *args):
        original(self, *args)
        assert self._is_fused
        self._is_fused = is_fused

    OuterOptimizer.__init__ = initialize
    torch.manual_seed(0)
    model = DDP(nn.Sequential(nn.Linear(8, 7001), nn.Tanh(), nn.Linear(7001, 1)))
    train(model, torch.optim.SGD(model.parameters(), lr=1e-4), range(9))
    gradfold.torch.average_weights()
    return flat(model.parameters())


def test_the_outer_step_in_c_has_the_bits_of_the_one_in_numpy(run):
    the_same(
        [
            *run(train_in_pieces, (2, 1), 2, is_fused=True),
            *run(train_in_pieces, (2, 1), 2, is_fused=False),
        ]
    )


def test_only_the_default_momentum_of_a_whole_model_warms_up():
    default, chosen = config.Config(10, "int4", None), config.Config(10, "int4", 0.7)
    assert [default.momentum_at(step, 4, False) for step in (300, 301)] == [0, 0.5]
    assert default.momentum_at(1, 4, is_mostly_frozen=True) == 0.5
    assert chosen.momentum_at(1, 4, False) == 0.7


def test_one_machine_trains_as_without_the_option(run):
    the_same(run(plain_sgd, [2]) + run(plain_sgd, [2], every=""))


# -- Ordinary scripts ------------------------------------------------------------------------------


def eventful(rank, max_pause=0, dtype=torch.float32, compiles=False):
    """BatchNorm, an unused parameter, accumulation, and overflows and evaluation on one machine."""
    module = network(nn.BatchNorm1d).to(dtype)
    module.unused = nn.Parameter(torch.ones(()))
    model = DDP(module, find_unused_parameters=True)
    module[0].weight.data += 0.01 * rank  # as if each machine had loaded another checkpoint
    forward = torch.compile(model, backend="eager") if compiles else model
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(STEPS):
        time.sleep(random.SystemRandom().uniform(0, max_pause))
        with model.no_sync():
            scaler.scale(loss_of(forward, -step, rank, dtype)).backward()
        factor = 1e38 if rank == 0 and step in (7, 9) else 1
        scaler.scale(factor * loss_of(forward, step, rank, dtype)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        if rank == 0 and step % 11 == 0:
            with torch.no_grad():
                loss_of(copy.deepcopy(model).module.eval(), 0, 0, dtype)
    assert registry.state_dict()["total_steps"] == {0: STEPS - 1}
    registry.verify()
    gradfold.torch.average_weights()
    hooks._warn_of_different_weights()
    assert not ranks.said
    assert loss_of(module.eval(), 0, 0, dtype) < 0.9 * loss_of(network(), 0, 0)
    return flat(module.state_dict().values())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_timing_and_compilation_change_no_bit(run, dtype):
    undisturbed = run(eventful, (2, 1), dtype=dtype)
    the_same(undisturbed + run(eventful, (2, 1), dtype=dtype, max_pause=0.02, compiles=True))


def counted_collectives(_):
    model = DDP(network(nn.BatchNorm1d), find_unused_parameters=True)
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer, range(1))
    calls, next_call = collections.Counter(), Group._next_call

    def counting(group, call, *arguments):
        calls[call.partition("(")[0]] += 1
        return next_call(group, call, *arguments)

    Group._next_call = counting
    train(model, optimizer, range(50))
    registry.synchronizers[0].reset()
    return dict(calls)


def test_a_round_sends_only_its_fragments_its_buffers_and_its_rate(run):
    dtypes_of_buffers = 2
    expected = {"outer_step": 10, "broadcast": dtypes_of_buffers, "all_gather": 1}  # of the rates
    assert run(counted_collectives, (2, 1), every=50) == [expected, {}, expected]


def ahead_of_a_paused_machine(rank, signal):
    """The first fragment starts before step 5, and is needed before step 10."""
    model = DDP(network())
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer, range(1))
    if rank == 1:
        ranks.await_file(signal)
    train(model, optimizer, range(1, 10))
    signal.touch()
    hooks._warn_of_different_weights()
    return ranks.said


def test_training_continues_while_a_fragment_is_in_flight(run, tmp_path):
    for (warning,) in run(ahead_of_a_paused_machine, every=50, signal=tmp_path / "ahead"):
        assert "call gradfold.torch.average_weights()" in warning


def evaluating_alone(rank):
    model = DDP(network())
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer)
    if rank == 0:
        with torch.no_grad():
            loss_of(model.eval(), 0, 0)  # and no train() afterwards
    train(model, optimizer)
    train(model.train(), optimizer, range(1))
    loss_of(model.eval(), 0, 0)  # on all ranks
    gradfold.torch.average_weights()
    if rank == 0:
        loss_of(model.eval(), 0, 0)  # without no_grad()
    dist.barrier()
    return flat(model.parameters())


def with_teacher(_):
    module = network()
    module.teacher = nn.Parameter(torch.zeros(23), requires_grad=False)
    train(DDP(module), torch.optim.AdamW(module.parameters()))
    module.teacher.data.lerp_(module[0].bias.data, 0.1)
    gc.collect()  # the wrapper is gone
    gradfold.torch.average_weights()
    return flat(module.parameters())


def in_two_stages(_):
    module, wrappers = network(), []
    for _ in range(2):
        wrappers.append(DDP(module))
        train(wrappers[-1], torch.optim.AdamW(module.parameters()))
    assert len(registry.synchronizers) == 1
    gradfold.torch.average_weights()
    with pytest.raises(RuntimeError, match="two DDP models that share"):
        loss_of(wrappers[0], 0, 0)
    return flat(module.parameters())


@pytest.mark.parametrize("script", [evaluating_alone, with_teacher, in_two_stages])
def test_an_unusual_script_ends_with_one_model(run, script):
    the_same(run(script, (2, 1)))


def parts_after_averages(_):
    model, counts = DDP(network()), []
    with gradfold.Client() as client:
        for _ in range(4):
            train(model, torch.optim.AdamW(model.parameters()), range(2))
            gradfold.torch.average_weights()
            dist.barrier()  # the other rank may still be deleting an old part
            counts.append(sum("fragment" in p for p in client.parts(os.environ["GRADFOLD_JOB"])))
            dist.barrier()
    return counts


def test_repeated_averages_leave_no_residuals_behind(run):
    assert run(parts_after_averages) == [[10] * 4] * 2


def unfreezing(_):
    model = shard_within_machines(network())
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for is_trained in (False, True):
        model[0].requires_grad_(is_trained)
        train(model, optimizer)
    with torch.no_grad():
        loss_of(model, 0, 0)  # which leaves the root unsharded
        gradfold.torch.average_weights()
        return flat([loss_of(model, 0, 0), *model.state_dict().values()])


def test_fsdp2_synchronizes_a_layer_that_is_unfrozen_later(run):
    the_same(run(unfreezing, (2, 2)))


def schedule_free(_):
    import schedulefree

    model = DDP(network())
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), 0.01)
    optimizer.train()
    train(model, optimizer)
    for stock in (torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop):
        train(model, stock(model.parameters()), range(9))
    return [name for name, is_copy in registry.weight_copies.is_copy.items() if is_copy]


def test_only_the_second_point_of_an_optimizer_moves_with_the_weights(run):
    assert run(schedule_free) == [["AdamWScheduleFree.z"]] * 2


def different_momentum(rank):
    os.environ["GRADFOLD_OUTER_MOMENTUM"] = f"0.{rank}"
    model = DDP(network())
    train(model, torch.optim.AdamW(model.parameters()))
    with pytest.raises(RuntimeError, match="different global parameters"):
        registry.verify()


def test_different_global_parameters_are_noticed(run):
    run(different_momentum)


# -- Errors ----------------------------------------------------------------------------------------


def with_zero():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(network())
    train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))


def with_join():
    model = DDP(network())
    with model.join():
        train(model, torch.optim.AdamW(model.parameters()))


def with_copy_in_attribute():
    model = DDP(network())
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.slow_weights = [parameter.detach().clone() for parameter in model.parameters()]
    train(model, optimizer)


def with_flat_master_weights():
    model = DDP(network())
    train(model, torch.optim.AdamW([flat(model.parameters()).requires_grad_()]))


def with_delayed_all_reduce():
    model = network()
    delayed = [("0.bias", model[0].bias)]
    DDP(model, delay_all_reduce_named_params=delayed, param_to_hook_all_reduce=model[0].weight)


def with_infinite_weight():
    model = network()
    model[0].bias.data[0] = -torch.inf
    loss_of(DDP(model), 0, 0)


REJECTED = {
    "trained weights that are infinite": with_infinite_weight,
    "ZeroRedundancyOptimizer: use a plain": with_zero,
    "join": with_join,
    "a communication hook": lambda: DDP(network()).register_comm_hook(None, print),
    "SyncBatchNorm": lambda: loss_of(shard_within_machines(network(nn.SyncBatchNorm)), 0, 0),
    "DDP on a subgroup": lambda: DDP(network(), process_group=dist.new_subgroups(1)[0]),
    r'this device mesh.*\("cpu", \(2, 1\)': lambda: loss_of(fully_shard(network()), 0, 0),
    "FullyShardedDataParallel": lambda: FullyShardedDataParallel(network()),
    "AdamW, whose own copy": with_copy_in_attribute,
    "master weights outside": with_flat_master_weights,
    "a delayed all-reduce": with_delayed_all_reduce,
}


def rejected(_, message):
    with pytest.raises(RuntimeError, match=f"cannot use --sync-every with {message}"):
        REJECTED[message]()


@pytest.mark.parametrize("message", REJECTED)
def test_an_unsupported_script_gets_an_error(run, message):
    run(rejected, message=message)


def bypassing_ddp(_):
    model = DDP(network())
    train(model.module, torch.optim.AdamW(model.parameters()))
    return ranks.said


def test_a_script_without_rounds_gets_a_warning(run):
    for (warning,) in run(bypassing_ddp):
        assert "--sync-every has had no effect" in warning


# -- On a device -----------------------------------------------------------------------------------


FIRST_COUNTED_STEP = 11  # before, DDP's timers wait for the device


def on_device(rank, device, dtype):
    """Returns the weights' hash, the peak of device memory, and what happened in later steps."""
    fakecuda.refuse_float64()
    _worker.register_backend("gloo")
    ranks.join("gloo")
    fragments.BUCKET_ELEMENTS = 2048
    torch.manual_seed(0)
    model = DDP(nn.Sequential(nn.Linear(8, 600), nn.Linear(600, 600)).to(device, dtype))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    inputs = batch(0, rank, device).to(dtype)
    before_forward, peaks = registry.before_forward, []

    def measured(*arguments):
        torch.accelerator.reset_peak_memory_stats()
        allocated = torch.accelerator.memory_allocated()
        before_forward(*arguments)
        peaks.append(torch.accelerator.max_memory_allocated() - allocated)
        assert torch.accelerator.memory_allocated() == allocated

    registry.before_forward = measured
    with contextlib.ExitStack() as stack:
        for step in range(STEPS):
            if step == FIRST_COUNTED_STEP:
                count = stack.enter_context(fakecuda.counting())
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        gradfold.torch.average_weights()
    return sha_of(model.parameters()), max(peaks), count


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_device_matches_the_cpu_through_pinned_memory(far, name, dtype):
    def run_on(device):
        body = functools.partial(on_device, device=device, dtype=dtype)
        return gpus.run(body, (1, 1), far.where, name, backend=None, GRADFOLD_SYNC_EVERY="10")

    expected = run_on("cpu")[0][0]
    for weights, peak_bytes, count in run_on(gpus.DEVICE):
        assert weights == expected
        assert 0 < peak_bytes <= 3 * 4 * 2048  # a fragment has 18 buckets
        assert count.pageable_bytes == 0
        assert count.spinning_waits == 0
        assert count.waits <= 2 * (STEPS - FIRST_COUNTED_STEP + 13)  # both copies of a fragment
