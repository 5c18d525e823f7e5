"""The stand-in for CUDA shows the mistakes that a GPU would show, and gpus.py fails for them."""

import ctypes
import faulthandler
import resource
import signal

import fakecuda
import gpus
import pytest
from gpus import torch
from ranks import dist


def reads_a_device_pointer():
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    return ctypes.string_at(torch.ones(4, device="cuda").data_ptr(), 4)


@pytest.mark.slow
def test_the_host_cannot_read_device_memory():
    with pytest.raises(AssertionError, match=f"exit status is {-signal.SIGSEGV}"):
        gpus.call(reads_a_device_pointer)


def misuses_the_device():
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(4, device="cuda") + torch.ones(4)
    fakecuda.refuse_float64()
    with pytest.raises(TypeError, match="no float64"):
        torch.ones(4, device="cuda").double()


@pytest.mark.slow
def test_kernels_refuse_tensors_of_the_host_and_on_request_float64():
    gpus.call(misuses_the_device)


def copies_to_the_host():
    host, values = torch.zeros(4).pin_memory(), torch.ones(4, device="cuda")
    with fakecuda.counting() as count:
        host.copy_(values, non_blocking=True)
        before = host.sum().item()
        torch.cuda.current_stream().record_event().synchronize()
    return before, host.sum().item(), count.to_host_bytes, count.waits, count.spinning_waits


@pytest.mark.slow
def test_a_copy_to_pinned_memory_arrives_when_the_host_waits():
    assert gpus.call(copies_to_the_host) == (0, 4, 16, 1, 1)


def allocates():
    torch.empty(64 << 20, dtype=torch.uint8, device="cuda")
    torch.cuda.empty_cache()
    with fakecuda.counting() as count:
        torch.empty(32 << 20, dtype=torch.uint8, device="cuda")
        torch.cuda.empty_cache()
    return count.device_peak, count.device_bytes


@pytest.mark.slow
def test_a_counted_peak_is_that_of_the_block():
    assert gpus.call(allocates) == (32 << 20, 0)


def reads_in_another_stream(waits):
    values, side = torch.ones(4, device="cuda"), torch.cuda.Stream()
    if waits:
        side.wait_stream(torch.cuda.current_stream())
    with side:
        values.sum()
    return fakecuda.counters()["races"]


@pytest.mark.slow
def test_a_race_fails_the_test():
    assert gpus.call(reads_in_another_stream, True) == 0
    assert gpus.call(reads_in_another_stream, False, may_race=True) == 1
    with pytest.raises(AssertionError, match="race sum reads 16 bytes"):
        gpus.call(reads_in_another_stream, False)


def uses_the_first_gpu():
    torch.ones(1, device="cuda")


@pytest.mark.slow
def test_a_context_on_the_gpu_of_another_rank_fails_the_test():
    with pytest.raises(AssertionError, match="local_rank=1 .* context device=0"):
        gpus.call(uses_the_first_gpu, gpus=2, LOCAL_RANK="1")


def has_a_fault():
    values = torch.ones(4, device="cuda")
    fakecuda.fault(after=1)
    values.add_(1)
    for call in (values.neg_, values.cpu, torch.cuda.synchronize):
        with pytest.raises(RuntimeError, match="illegal memory access"):
            call()
    fakecuda.fault(-1)


@pytest.mark.slow
def test_after_a_fault_each_call_fails():
    gpus.call(has_a_fault)


def sums(rank):
    total = torch.full((3,), rank + 1.0, device="cuda")
    with fakecuda.counting() as count:
        dist.all_reduce(total)
    return total.tolist(), count.nccl_calls, count.to_host_bytes


@pytest.mark.slow
def test_nccl_sums_without_the_host():
    assert gpus.run(sums, [2], None, backend="nccl") == [([3, 3, 3], 1, 0)] * 2


@pytest.mark.slow
def test_nccl_refuses_ranks_that_share_a_gpu():
    with pytest.raises(AssertionError, match="invalid usage"):
        gpus.run(sums, [2], None, backend="nccl", gpus=1)
