"""Each way to name a backend, in workers that are prepared as `gradfold run` prepares them."""

import functools
import os

import gpus
import pytest
import ranks
import stores
from gpus import DEVICE, torch
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from gradfold import _worker
from gradfold._torch_utils import gpus as product_gpus
from gradfold._util import env
from gradfold._worker import first_step

dist, nn = torch.distributed, torch.nn
PAIRS = ["cuda:nccl,cpu:gloo", "cpu:gloo,cuda:nccl"]


def begin(backend, is_bound=False):
    stores.use(os.environ["GRADFOLD_JOB"])
    _worker.log_to_stderr = lambda _: None  # ranks.said gets the warnings
    _worker.prepare()
    dist.init_process_group(
        backend,
        f"file://{os.environ['FOLDER']}/store",
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        device_id=torch.device(DEVICE, torch.cuda.current_device()) if is_bound else None,
    )


def use(group):
    """Returns who serves the tensors of the GPU."""
    size = dist.get_world_size(group)
    dist.all_reduce(total := torch.ones(2, device=DEVICE), group=group)
    dist.all_gather_object(objects := [None] * size, "object", group)
    assert total.tolist() == [size] * 2 and objects == ["object"] * size
    with dist._coalescing_manager(group, total.device):
        dist.broadcast(total, group=group, group_src=0)
    return group._get_backend(total.device).name().rstrip("2")


def train(device, steps=3):
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(device))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in gradfold.torch.steps(steps, model, optimizer, every=1):
        model(torch.full((2, 4), dist.get_rank() + 1.0, device=device)).sum().backward()
        optimizer.step()


def named(backend, is_bound, rank):
    begin(backend, is_bound)
    assert dist.get_backend() == (backend or "undefined")
    servers = [use(dist.group.WORLD)]
    within_machine = [dist.new_group([0, 1])]
    if is_bound:
        within_machine.append(dist.split_group(split_ranks=[[0, 1]]))
    if rank < 2:
        servers += {use(group) for group in within_machine}
    use(dist.new_group())  # all ranks have counted the groups alike
    train(DEVICE if backend else "cpu")
    return servers


@pytest.mark.parametrize(
    "backend, is_bound, is_native, expected",
    [
        (None, False, False, ["gradfold", "nccl"]),
        (PAIRS[0], True, False, ["gradfold", "nccl"]),
        (None, False, True, ["nccl", "nccl"]),
        *(
            pytest.param(*row, marks=pytest.mark.slow)
            for row in [
                (PAIRS[1], False, False, ["gradfold", "nccl"]),
                ("nccl", True, False, ["gradfold", "nccl"]),
                ("nccl2", False, False, ["gradfold", "nccl"]),
                ("cuda:nccl", False, False, ["gradfold", "nccl"]),
                ("gradfold", False, False, ["gradfold", "nccl"]),
                ("nccl", True, True, ["nccl", "nccl"]),
                (PAIRS[0], True, True, ["nccl", "nccl"]),
                ("gradfold", False, True, ["gradfold", "nccl"]),
                ("cpu:gradfold,cuda:nccl", False, True, ["nccl", "nccl"]),
            ]
        ),
    ],
)
def test_a_name_works_in_the_world_and_within_a_machine(
    far, name, backend, is_bound, is_native, expected
):
    body = functools.partial(named, backend, is_bound)
    variables = {env.IS_NATIVE: "1" if is_native else ""}
    results = gpus.run(body, [2, 1], far.where, name, backend=None, **variables)
    assert results == [expected, expected, expected[:1]]


def with_one_gpu(rank):
    begin(None)
    parts = [dist.split_group(split_ranks=[ranks]) for ranks in ([0, 1], [0, 1, 2])]
    for part in parts[rank // 2 :]:
        dist.all_reduce(total := torch.ones(1), group=part)
        assert total == part.size()


def test_ranks_that_share_a_gpu_can_split_their_group(far, name):
    gpus.run(with_one_gpu, [2, 1], far.where, name, backend=None, gpus=1, **{env.SHARES_GPUS: "1"})


def calls_of_the_scripts_group(rank):
    begin("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model(torch.ones(4)).sum().backward()
    before = dist.group.WORLD._get_sequence_number_for_group()
    for _ in gradfold.torch.steps(3, model, optimizer, every=1):
        optimizer.step()
    assert list(stores.directory(os.environ["GRADFOLD_JOB"], rank).glob("*/*.ckpt"))
    return dist.group.WORLD._get_sequence_number_for_group() - before


def test_checkpoints_and_checks_make_no_call_in_the_scripts_group(far, name):
    assert ranks.run(calls_of_the_scripts_group, [1, 1], far.where, name, backend=None) == [0, 0]


def without_effect(kind, _):
    begin("gloo")
    model = nn.Linear(4, 4, dtype=torch.bfloat16)
    if kind == "fsdp2":
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    elif kind != "plain":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2 if kind == "plain" else 5):
        model(torch.ones(4, dtype=torch.bfloat16)).sum().backward()
        optimizer.step()
    if kind == "plain":
        first_step._check_options_at_exit()
    return ranks.said


@pytest.mark.parametrize(
    "kind, variable, value, reason",
    [
        ("ddp", env.COMPRESSION, "int8", None),
        ("ddp", env.COMPRESSION, "bf16", "no wider than bf16"),
        ("fsdp2", env.COMPRESSION, "int8", "cannot compress those of FSDP"),
        ("ddp", env.SYNC_EVERY, "2", None),
        ("plain", env.SYNC_EVERY, "2", "no DistributedDataParallel or fully_shard"),
    ],
)
def test_an_option_without_effect_is_explained(far, name, kind, variable, value, reason):
    body = functools.partial(without_effect, kind)
    for said in ranks.run(body, [1, 1], far.where, name, backend=None, **{variable: value}):
        assert [reason in line and "has had no effect" in line for line in said] == (
            [True] if reason else []
        )


def without_gpu(backend, _):
    try:
        begin(backend)
    except RuntimeError as error:
        return f"error: {error}"
    return " ".join(ranks.said)


@pytest.mark.parametrize(
    "backend, found, visible, expected",
    [
        ("gloo", product_gpus.ON_THIS_MACHINE, "9", "error: cannot train on host0: PyTorch finds"),
        ("nccl", product_gpus.ON_OTHER_MACHINES, "9", "error: cannot train on host0: PyTorch find"),
        ("nccl", "", "9", "the script asks for NCCL, but PyTorch finds no GPU on host0"),
        ("gloo", product_gpus.ON_OTHER_MACHINES, "9", ""),
        ("nccl", product_gpus.ON_THIS_MACHINE, "", ""),
    ],
)
def test_a_missing_gpu_is_named_unless_it_is_hidden(far, name, backend, found, visible, expected):
    variables = {env.GPUS: found, "CUDA_VISIBLE_DEVICES": visible}
    body = functools.partial(without_gpu, backend)
    [said] = ranks.run(body, [1], far.where, name, backend=None, **variables)
    assert said.startswith(expected) and bool(said) == bool(expected)
