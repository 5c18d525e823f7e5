"""DiLoCo with a model on the simulated accelerator."""

import threading
import time

import pytest
import simulated
from simulated import DEVICE, torch

import gradfold.torch as gt


def rounds_with_late_results(device, dtype, address, job):
    """Each round has two steps before its push, and two more before its result. Returns the bits,
    the waits of the training thread, the pageable bytes, and the peak of further device memory."""
    torch.simgpu.refuse_float64()
    gt._weights.BLOCK = 2048
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 300), torch.nn.BatchNorm1d(300),
                                *(torch.nn.Linear(300, 300) for _ in range(5))).to(device, dtype)
    for parameter in model.parameters():
        parameter.grad = torch.randn(parameter.shape).to(device, dtype)
    opt = torch.optim.SGD(model.parameters(), lr=0.01)
    follow, may_follow = gt._fragment.Fragment._follow, threading.Semaphore(1)  # one for the join
    gt._fragment.Fragment._follow = lambda *given: may_follow.acquire() and follow(*given)
    waiters, wait = [], gt._copies.Copy.wait
    with gt.DiLoCo(opt, model, address, job=job, sync_every=2, grace=0, outer_momentum=0.5,
                   state_every=1) as outer:
        opt.step()
        gt._copies.Copy.wait = lambda copy: waiters.append(threading.current_thread()) or wait(copy)
        torch.accelerator.synchronize()
        torch.accelerator.reset_peak_memory_stats()
        with torch.simgpu.counting() as count:
            for steps in (2, 3, 3):
                for _ in range(steps):
                    model[1].running_var += 1
                    opt.step()
                may_follow.release()
                while outer._fragments[0]._exchange.is_alive():
                    time.sleep(0.001)
                opt.step()
        assert outer.round == 3 and threading.current_thread() not in waiters
        more = torch.accelerator.max_memory_allocated() - torch.accelerator.memory_allocated()
        bits = simulated.sha_of([*model.state_dict().values(), *outer.weights.values()])
    return bits, dict(count.places), count.pageable_bytes, more


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_round_has_the_bits_of_the_cpu_and_does_not_stop_the_training(address, name, dtype):
    (expected, *_), (bits, waits, pageable, memory) = (
        simulated.call(rounds_with_late_results, device, dtype, address, f"{name}-{device}")
        for device in ("cpu", DEVICE))
    assert bits == expected and pageable == 0
    assert [place.partition(":")[0] for place in waits] == ["_copies.py"]
    assert sum(waits.values()) <= 2 * 3
    assert 0 < memory <= 5 * 4 * 2048  # a layer has 44 blocks
