# Tests torch_gradients.py, _arrays/devices.py, gradient_stream.c.
"""Trainings on a stand-in GPU end with the bits of the same trainings on the CPU.

A row of the table names a training and its options. A missing wait of the host changes the bits,
and the stand-in reports a missing wait of a stream as a race. A real GPU rounds differently
than the CPU, so there the reference is a training in which each kernel blocks the host.
"""

import contextlib
import functools
import itertools
import os
import re
import traceback
from pathlib import Path

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch
from tensors import batch, sha_of
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gradfold
from gradfold._torch_utils import streams
from gradfold._training.data import seeds
from gradfold.distributed._work import Work

nn, optim, dist = torch.nn, torch.optim, torch.distributed
WORDS = {
    "bf16": ("dtype", torch.bfloat16),
    **{name: ("wire", name) for name in ("int4", "int8")},
}
# Mistakes that a row can make on purpose: the method that then does nothing
MISTAKES = {
    "no_stream_waits": (Work, "_wait_for_caller"),
    "no_host_waits": (streams, "synchronize"),
}


class Convolution(nn.Conv2d):
    """Takes the same kernel on both devices. The stand-in lacks oneDNN and channels_last."""

    def forward(self, x):
        torch.backends.mkldnn.enabled = False
        return self._conv_forward(x, self.weight.contiguous(), self.bias)


def build(device, o):
    if not gpus.IS_REAL:
        fakecuda.refuse_float64()  # as MPS does
    torch.backends.cudnn.deterministic = True
    torch.manual_seed(0)
    middle = [
        nn.Unflatten(1, (4, 7, 7)),
        Convolution(4, 4, 3, padding=1),
        nn.BatchNorm2d(4),
        nn.Flatten(),
    ]
    model = nn.Sequential(
        nn.Linear(8, 196),
        *middle * ("buffers" in o),
        nn.GELU(),
        nn.Linear(196, 196),
        nn.LayerNorm(196),
        nn.Linear(196, 8),
    )
    model[0].requires_grad_("frozen" not in o)
    model.to(device, o.get("dtype"))
    if "channels_last" in o:
        model.to(memory_format=torch.channels_last)
    if "default_device" in o:
        torch.set_default_device(device)
    return model


def loss_of(model, step, part, device, o):
    if step >= 2:  # before, DDP exchanges sizes, and wrong ones would end in a timeout
        for mistake in MISTAKES.keys() & o.keys():
            setattr(*MISTAKES[mistake], lambda _: None)
    x = batch(step, part, device).to(o.get("dtype", torch.float32))
    return (model(x) - x.sin()).square().mean()


@contextlib.contextmanager
def in_stream(device, o):
    """With the option "stream", the block works in a new stream. The host does not wait."""
    if "stream" not in o or device == "cpu":
        yield
        return
    torch.autograd.graph.set_warn_on_accumulate_grad_stream_mismatch(False)
    usual, stream = torch.accelerator.current_stream(), torch.Stream(device)
    stream.wait_stream(usual)
    with stream:
        yield
    usual.wait_stream(stream)


def hash_of(model):
    return sha_of(
        value.full_tensor() if hasattr(value, "full_tensor") else value
        for value in model.state_dict().values()
    )


def step_of(model, opt, step, rank, device, o):
    opt.zero_grad()
    with in_stream(device, o):
        loss_of(model, step, rank, device, o).backward()
    opt.step()


def parallel(device, o):
    model = build(device, o)
    if "fsdp2" in o:
        mesh = init_device_mesh(device, (2,))
        for part in model[0], model[-3], model:
            fully_shard(part, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=0.005, gradient_as_bucket_view="view" in o
        )
    if "hook" in o:
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

        model.register_comm_hook(None, fp16_compress_hook)
    return model, optim.AdamW(model.parameters(), 0.01, foreach=True)


def backend(device, o, rank):
    model, opt = parallel(device, o)
    for step in range(6):
        step_of(model, opt, step, rank, device, o)
    for buffer in model.buffers():  # as DDP does before the next step
        dist.broadcast(buffer, 0)
    return hash_of(model)


def elastic(device, o, _):
    """Two elastic workers share the micro-batches."""
    model = build(device, o)
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    opt = optim.AdamW(weights, 0.01, foreach=True)
    state = {"model": model, "optimizer": opt}
    loop = gradfold.ElasticLoop(None, os.environ["GRADFOLD_JOB"], state, weights, microbatches=4)
    for step in loop.steps(6):
        with in_stream(device, o):
            for index in loop.microbatches():
                loss = loss_of(model, step, index, device, o)
                loop.push(index, list(torch.autograd.grad(loss, weights)), loss)
            for weight, mean in zip(weights, loop.mean()):
                weight.grad = mean
        opt.step()
    return hash_of(model)


def hashes(row, device, address, job, **variables):
    """The hashes of the trained models."""
    kind, *words = row.split()
    o = dict(WORDS.get(word, (word, True)) for word in words)
    return gpus.run(
        functools.partial(backend if kind == "backend" else elastic, device, o),
        [2] if "local" in o else [1, 1],
        address,
        f"{job}-{device}",
        backend="gradfold" if kind == "backend" else None,
        GRADFOLD_COMPRESSION=o.get("wire", "none"),
        **variables,
    )


SAMPLE = ["backend buffers stream", "backend fsdp2", "loop stream"]
OTHERS = [
    "backend plain",
    "backend local buffers channels_last",
    "backend view bf16 frozen",
    "backend hook",
    "backend default_device",
    "backend int8",
    "backend fsdp2 local stream",
    "loop bf16 frozen",
    "loop default_device",
]


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize(
    "row", [*SAMPLE, *(pytest.param(row, marks=pytest.mark.exhaustive) for row in OTHERS)]
)
def test_the_device_is_bitwise_identical_to_the_reference(row, address, name):
    found = hashes(row, DEVICE, address, name)
    if gpus.IS_REAL:
        found += hashes(row, DEVICE, address, f"{name}-blocking", CUDA_LAUNCH_BLOCKING="1")
    else:
        found += hashes(row, "cpu", address, name)
    assert len(set(found)) == 1 and None not in found, found


def count_waits_of_a_step(_):
    gradients = [torch.full((3, 5), float(number), device=DEVICE).T for number in range(420)]
    loop = gradfold.ElasticLoop(
        None, os.environ["GRADFOLD_JOB"], {}, gradients, 1, check_determinism=False
    )
    for _ in loop.steps(2):
        with fakecuda.counting() as count:
            for index in loop.microbatches():
                loop.push(index, gradients)
            means = loop.mean()
    assert torch.equal(torch.stack(means), torch.stack(gradients))
    return count.waits


@pytest.mark.slow
@pytest.mark.skipif(gpus.IS_REAL, reason="only the stand-in counts waits")
def test_a_push_and_a_mean_of_many_tensors_wait_once_each(address, name):
    assert gpus.run(count_waits_of_a_step, [1], address, name, backend=None) == [2]


def random_numbers_without_stacks():
    def draws():
        return torch.rand(3).tolist(), torch.rand(3, device=DEVICE).tolist()

    torch.manual_seed(7)
    expected = draws()
    traceback.format_stack = None
    seeds.seed_all(7)
    return draws() == expected


@pytest.mark.slow
@pytest.mark.gpu
def test_seeding_a_batch_reaches_the_gpu_and_formats_no_stack():
    assert gpus.call(random_numbers_without_stacks)


def new_bytes_of_pushes(_, dtypes, rounding):
    """Returns the rise of the resident memory in a usual push, for each byte of the gradients."""

    def resident_bytes(field):
        return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) << 10

    os.environ["GRADFOLD_PUSH_ALONE"] = "1"
    gradients = [(torch.arange(12 << 20) % 100).to(dtypes[0]).view(-1, 1024).to(DEVICE)]
    gradients += [torch.full((3,), 3).to(dtype) for dtype in dtypes[1:]]
    job, rises = os.environ["GRADFOLD_JOB"], []
    options = {"rounding": rounding, "check_determinism": False}
    with gradfold.ElasticLoop(None, job, {}, gradients, 1, **options) as loop:
        for _ in loop.steps(5):
            for index in loop.microbatches():
                Path("/proc/self/clear_refs").write_text("5")
                before = resident_bytes("VmRSS")
                loop.push(index, gradients, weight=3)
                rises.append(resident_bytes("VmHWM") - before)
            assert all(map(torch.equal, loop.mean(), gradients))
    return min(rises[2:]) / gradients[0].nbytes


@pytest.mark.slow
@pytest.mark.parametrize(
    "dtypes, rounding",
    [
        ([torch.float32, torch.float16, torch.float64], "off"),
        ([torch.int32, torch.float32], "fine"),
    ],
)
def test_a_single_micro_batch_of_any_dtype_is_copied_into_kept_memory(
    address, name, dtypes, rounding
):
    body = functools.partial(new_bytes_of_pushes, dtypes=dtypes, rounding=rounding)
    (rise,) = gpus.run(body, [1], address, name, backend=None)
    assert rise < 0.9  # the stand-in itself buffers each copy of 32 MiB


def mixed_gradients(step, index):
    """Tensors of the device and of the host. The rows of the first fill no whole slices."""
    generator = torch.Generator().manual_seed(10 * step + index)
    large, small, brain = (torch.randn(n, 1001, generator=generator) for n in (30, 3, 9))
    return [large, None if index == 1 else small, small.double(), brain.bfloat16().T, small[:0]]


def means_from(device, job, microbatches):
    from gradfold._torch_utils import streams

    streams.BUFFER_BYTES = 1 << 15

    def placed(gradients):
        return [g if g is None or n == 2 else g.to(device) for n, g in enumerate(gradients)]

    like = placed(mixed_gradients(0, 0))
    loop = gradfold.ElasticLoop(None, job, {}, like, microbatches, repeat_steps=False)
    means = []
    for step in loop.steps(4):
        for index in loop.microbatches():
            gradients = placed(mixed_gradients(step, index))
            if step == 3:
                gradients[0][29, 7] = torch.inf
                with pytest.raises(gradfold.NonFinite, match="element 29036 of '0'"):
                    loop.push(index, gradients)
                return means
            loop.push(index, gradients, weight=1 + index)
        means.append([mean.cpu().double().tolist() for mean in loop.mean()])


def compare_device_with_host(_):
    os.environ["GRADFOLD_BACKGROUND_PUSH"] = "0"  # so that the push itself raises
    job = os.environ["GRADFOLD_JOB"]
    for pushes, microbatches in itertools.product("01", [1, 3]):
        os.environ["GRADFOLD_PUSH_ALONE"] = pushes
        on_device, on_host = (
            means_from(device, f"{job}-{pushes}-{microbatches}-{number}", microbatches)
            for number, device in enumerate([DEVICE, "cpu"])
        )
        assert len(on_device) == 3 and on_device == on_host


@pytest.mark.slow
def test_gradients_that_pass_through_many_pinned_buffers_give_the_means_of_the_host(address, name):
    gpus.run(compare_device_with_host, [1], address, name, backend=None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("row", ["backend no_stream_waits", "backend no_host_waits"])
def test_a_missing_wait_is_noticed(row, address, name):
    right = hashes(row, "cpu", address, name)
    with pytest.raises(AssertionError, match="other bits| race "):
        assert hashes(row, DEVICE, address, name) == right, "other bits"
