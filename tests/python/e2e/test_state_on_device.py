# Tests device_arrays.py, device_state.c.
"""A state on a GPU is hashed, saved and loaded piece by piece, with the bits of the CPU."""

import ctypes
import hashlib
import itertools
import os
import re
from pathlib import Path

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch

import gradfold
from gradfold import errors
from gradfold._elastic.device_arrays import DeviceArray
from gradfold._torch_utils import streams
from gradfold.local_steps import LocalSteps

M_MMAP_THRESHOLD = -3
WEIGHTS, LARGE, SMALL = 16, 1 << 20, 1 << 13


class Marked(torch.Tensor):
    """A subclass without inner tensors."""


def adam_state(device, elements):
    weights = [
        torch.randn(elements, generator=torch.Generator().manual_seed(seed)).to(device)
        for seed in range(WEIGHTS)
    ]
    return {"weights": weights, "optimizer": torch.optim.AdamW(weights, fused=True)}


def open_loop(address, job, state, **options):
    client = gradfold.Client(address)
    return gradfold.ElasticLoop(
        client, job, state, state["weights"], 1, check_determinism=False, **options
    )


def make_step(loop, state):
    for index in loop.microbatches():
        loop.push(index, state["weights"])
    for weight, mean in zip(state["weights"], loop.mean()):
        weight.grad = mean
    state["optimizer"].step()
    state["optimizer"].zero_grad()


def train(address, job, state, steps, **options):
    with open_loop(address, job, state, **options) as loop:
        for _ in loop.steps(steps):
            make_step(loop, state)


def digest_of(tensors):
    return hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for tensor in tensors)).digest()


# -- Memory ----------------------------------------------------------------------------------------


def memory(field):
    """In bytes for each parameter of the large state."""
    kibibytes = re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    return int(kibibytes) * 1024 / (WEIGHTS * LARGE)


def forget_peak():
    Path("/proc/self/clear_refs").write_text("5")
    return memory("VmRSS")


def large_state():
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 20)  # as for the tensors of a real model
    return adam_state(DEVICE, LARGE)


def rises_of_saving(address, job, folder):
    state, rises = large_state(), []
    before = forget_peak()
    with open_loop(address, job, state, checkpoint_every=2, checkpoint_dir=folder) as loop:
        for step in loop.steps(3):
            if step == 2:
                rises.append(memory("VmHWM") - before)
            make_step(loop, state)
            before = forget_peak()
        rises.append(memory("VmHWM") - before)
    return rises, digest_of(state["weights"])


def rise_of_loading(address, job):
    """The stand-in's device memory is resident too. So the moments get blocks that are in use."""
    state = large_state()
    cached = [torch.ones(LARGE, device=DEVICE) for _ in range(2 * WEIGHTS + 2)]
    pinned = torch.ones(32 << 20, dtype=torch.uint8).pin_memory()
    torch.cuda.synchronize()
    del cached, pinned
    before = forget_peak()
    with open_loop(address, job, state):
        return memory("VmHWM") - before, digest_of(state["weights"])


@pytest.mark.slow
def test_saving_needs_no_copy_of_the_state_and_loading_needs_one(address, name, tmp_path):
    (checkpoint, result), saved = gpus.call(rises_of_saving, address, name, str(tmp_path))
    assert checkpoint < 3
    assert result < 3
    rise, loaded = gpus.call(rise_of_loading, address, name)
    assert rise < 12 + 3
    assert loaded == saved


# -- Bits ------------------------------------------------------------------------------------------


def unusual_tensors(device):
    values = torch.arange(300 * 301, dtype=torch.float32).reshape(300, 301).to(device)
    return {
        "transposed": values.t(),
        "bfloat16": values.bfloat16(),
        "padded": (values % 2 == 0).flatten()[1:],
        "conjugate": torch.complex(values, values).conj(),
        "subclass": values.clone().as_subclass(Marked),
        "small": values[0, :3],
        "scalar": values[1, 1],
        "empty": values[:0],
    }


def saved_file(address, job, device, folder):
    """Returns the tensors of the folder's file, and the arrays of the server's checkpoint."""
    state = adam_state(device, SMALL) | unusual_tensors(device)
    train(address, job, state, 2, checkpoint_dir=folder)
    content = max(Path(folder, job).glob("step-*.safetensors")).read_bytes()
    tensors = content[8 + int.from_bytes(content[:8], "little") : -8]
    arrays = gradfold.read_checkpoint(gradfold.Client(address), job).arrays
    return tensors, {key: (a.dtype, a.shape, a.tobytes()) for key, a in arrays.items()}


@pytest.mark.slow
def test_a_gpu_saves_the_same_bytes_as_the_cpu(address, name, tmp_path):
    on_gpu = gpus.call(saved_file, address, name, DEVICE, str(tmp_path))
    assert on_gpu == gpus.call(saved_file, address, f"{name}-cpu", "cpu", str(tmp_path))


def count_copies_of_saving(address, job):
    """A LoRA has many small matrices, and a fused optimizer has a scalar for each."""
    streams.BUFFER_BYTES = 1 << 20
    weights = [torch.full((16, 64), float(number), device=DEVICE) for number in range(448)]
    state = {"weights": weights, "optimizer": torch.optim.AdamW(weights, fused=True)}
    with open_loop(address, job, state, checkpoint_every=100) as loop:
        steps = loop.steps(3)
        for _ in range(3):
            next(steps)
            make_step(loop, state)
        with fakecuda.counting() as count:
            assert next(steps, None) is None
    saved = gradfold.read_checkpoint(gradfold.Client(address), job).arrays
    for number, weight in enumerate(weights):
        assert (saved[f"weights.{number}"] == weight.cpu().numpy()).all()
        assert saved[f"optimizer.state.{number}.step"] == 3
    return count.waits, count.to_host_bytes / (3 * 448 * 4096)


@pytest.mark.slow
def test_a_pass_over_the_state_waits_once_for_each_pinned_buffer(address, name):
    waits, passes = gpus.call(count_copies_of_saving, address, name)
    assert passes < 2.1  # for the hash and for the upload
    assert waits <= 2 * (6 + 2)


# -- Faults ----------------------------------------------------------------------------------------


def spoil_read(number, fault):
    """Lets the read with this number go wrong."""
    numbers = itertools.count(1)
    original = DeviceArray.read

    def read(array):
        is_spoiled = next(numbers) == number
        copy = original(array)
        if is_spoiled and fault == "error":
            raise RuntimeError("CUDA error")
        if is_spoiled:
            copy.view("u1")[0] ^= 1
        return copy

    DeviceArray.read = read


def end_with_faults(address, job, folder, fault):
    """The result is read once for its hash, once for the file and once for the upload."""
    original, messages = DeviceArray.read, []
    for earlier_passes in range(fault == "flip", 3):
        state, name = adam_state(DEVICE, SMALL), f"{job}-{earlier_passes}"
        loop = open_loop(address, name, state, checkpoint_dir=folder, checkpoint_every=100)
        try:
            for step in loop.steps(3):
                make_step(loop, state)
                if step == 2:
                    spoil_read((earlier_passes + 1) * 3 * WEIGHTS, fault)
        except (RuntimeError, errors.InvalidArgument) as error:
            messages.append(str(error))
        DeviceArray.read = original
        loop.close()
        assert gradfold.read_checkpoint(gradfold.Client(address), name, allow_older=True).step < 3
        has_file = any(Path(folder, name).glob("step-00000003-*.safetensors"))
        assert has_file == (earlier_passes == 2), os.listdir(Path(folder, name))
    return messages


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault, count, text", [("error", 3, "CUDA error"), ("flip", 2, "two copies from its device")]
)
def test_a_faulty_read_ends_the_worker_and_is_not_saved(
    address, name, tmp_path, fault, count, text
):
    messages = gpus.call(end_with_faults, address, name, str(tmp_path), fault)
    assert [text in message for message in messages] == [True] * count


def load_with_flipped_bit(address, job):
    """A load takes an unchanged tensor from the worker's own state, which it then reads again."""

    def new_state():
        return {"frozen": torch.arange(SMALL, device=DEVICE)} | adam_state(DEVICE, SMALL)

    train(address, job, new_state(), 2)
    state = new_state()
    before = digest_of(state["weights"])
    spoil_read(2 * (WEIGHTS + 1) + 1, "flip")  # after the check of the state, and its hash
    with pytest.raises(errors.InvalidArgument, match="'frozen' of the state: two copies"):
        open_loop(address, job, state)
    assert digest_of(state["weights"]) == before
    assert not state["optimizer"].state


@pytest.mark.slow
def test_a_faulty_read_during_a_load_leaves_the_state_intact(address, name):
    gpus.call(load_with_flipped_bit, address, name)


def end_on_broken_gpu(address, job):
    state = adam_state(DEVICE, SMALL)
    loop = open_loop(address, job, state)
    with pytest.raises((RuntimeError, TypeError), match="CUDA error"):
        for _ in loop.steps(1):
            make_step(loop, state)
            fakecuda.fault(after=20)
    return gradfold.read_checkpoint(gradfold.Client(address), job, allow_older=True).step


@pytest.mark.slow
def test_a_broken_gpu_saves_no_result(address, name):
    assert gpus.call(end_on_broken_gpu, address, name) == 0


def train_with_rounded_local_steps(address, job, device):
    """Returns the changes of a matrix that is rounded to the nearest unit, and of a slow one."""
    weights = [torch.zeros(300, 1000, device=device, requires_grad=True) for _ in range(2)]
    local = LocalSteps(torch.optim.Adam(weights, 0.01), rounding="fine")
    state = {"weights": weights, "local": local}
    loop = gradfold.ElasticLoop(
        gradfold.Client(address), job, state, local.like, 2, rounding="fine"
    )
    for _ in loop.steps(3):
        for index in loop.microbatches():
            with local.replica(index) as replica:
                weights[0].grad = torch.full_like(weights[0], 1.0)
                weights[1].grad = torch.full_like(weights[1], 1e-9)  # a tenth of Adam's epsilon
                replica.step()
            loop.push(index, replica.result)
        local.update(loop.mean(), 1)
    return [weight.mean().item() for weight in weights]


@pytest.mark.slow
def test_rounded_local_steps_on_a_gpu_change_the_weights_as_on_the_cpu(address, name):
    on_gpu = gpus.call(train_with_rounded_local_steps, address, name, DEVICE)
    on_cpu = train_with_rounded_local_steps(address, f"{name}-cpu", "cpu")
    assert on_gpu == pytest.approx(on_cpu, rel=0.02)
    assert max(on_gpu) < 0


def count_waits_of_a_rounded_replica():
    weights = [torch.zeros(16, 64, device=DEVICE, requires_grad=True) for _ in range(448)]
    local = LocalSteps(torch.optim.AdamW(weights), rounding="fine")
    with fakecuda.counting() as count, local.replica(0) as replica:
        for weight in weights:
            weight.grad = weight.detach() + 1
        replica.step()
    return count.waits


@pytest.mark.slow
def test_a_rounded_replica_does_not_wait_for_each_matrix():
    assert gpus.call(count_waits_of_a_rounded_replica) <= 3
