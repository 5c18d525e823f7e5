"""The simulated accelerator shows the mistakes that a GPU would show."""

import copy
import threading

import simulated
from simulated import DEVICE, torch


def raises(work):
    try:
        work()
    except (RuntimeError, TypeError):
        return True
    return False


def host_cannot_read():
    x = torch.ones(4, device=DEVICE)
    return raises(x.numpy) and x.data_ptr() >> 48 != 0


def devices_do_not_mix():
    x, y = torch.ones(4, device=DEVICE), torch.ones(4)
    return all(
        map(
            raises,
            [
                lambda: x + y,
                lambda: y.add_(x),
                lambda: torch.equal(x, y),
                lambda: torch.cat([x, y]),
                lambda: x @ y,
                lambda: torch.rand(2, device=DEVICE, generator=torch.Generator()),
            ],
        )
    )


def copy_to_host_is_late():
    host = torch.zeros(4).pin_memory()
    host.copy_(torch.ones(4, device=DEVICE), non_blocking=True)
    event = torch.Event(DEVICE)
    event.record()
    torch.ones(4, device=DEVICE).abs()  # later work does not show the copy either
    early = host.sum() == 0 and not event.query()
    event.synchronize()
    return early and host.sum() == 4 and event.query()


def copy_to_device_is_late():
    pinned, pageable = torch.ones(4).pin_memory(), torch.ones(4)
    x, y = pinned.to(DEVICE, non_blocking=True), pageable.to(DEVICE, non_blocking=True)
    pinned.zero_(), pageable.zero_()
    return x.sum().item() == 0 and y.sum().item() == 4


def streams_need_waits():
    def read(waits):
        x, side = torch.zeros(4).to(DEVICE), torch.Stream(DEVICE)
        x += 1
        if waits:
            side.wait_stream(torch.accelerator.current_stream())
        with side:
            return x.cpu().sum()

    return read(True) == 4 and read(False) == 0


def a_lucky_race_is_found():
    x, side, host = torch.zeros(4).to(DEVICE), torch.Stream(DEVICE), torch.zeros(4).pin_memory()
    x += 1
    with side:
        host.copy_(x, non_blocking=True)
    torch.accelerator.synchronize()
    return host.isnan().all()


def memory_needs_record_stream():
    def read(records):
        x, side = torch.ones(999).to(DEVICE), torch.Stream(DEVICE)
        host = torch.zeros(999).pin_memory()
        with side:
            host.copy_(x, non_blocking=True)
        if records:
            x.record_stream(side)
        del x
        torch.zeros(999).to(DEVICE)
        side.synchronize()
        return host.sum()

    return read(True) == 999 and read(False).isnan()


def own_random_numbers():
    def mask():
        return torch.nn.functional.dropout(torch.ones(64, device=DEVICE)).cpu()

    torch.manual_seed(1)
    state, first = torch.get_rng_state(), mask()
    untouched = torch.equal(state, torch.get_rng_state())
    torch.default_generator.manual_seed(1)
    second = mask()
    torch.manual_seed(1)
    return untouched and not torch.equal(first, second) and torch.equal(first, mask())


def backward_has_a_thread():
    x, threads = torch.ones(4, device=DEVICE, requires_grad=True), []
    x.register_hook(lambda _: threads.append(threading.get_ident()))
    x.square().sum().backward()
    return threads[0] != threading.get_ident()


def is_the_accelerator():
    return torch.accelerator.current_accelerator(check_available=True).type == DEVICE


def can_refuse_float64():
    torch.simgpu.refuse_float64()
    refused = raises(torch.ones(4, device=DEVICE).double)
    torch.simgpu.refuse_float64(False)
    return refused


def counts():
    x = torch.ones(10, device=DEVICE)
    with torch.simgpu.counting() as count:
        x.cpu(), x.sum().item(), torch.equal(x, x), x.copy_(torch.ones(10)), x.nonzero(), x + x
    return (count.waits, count.to_host_bytes, count.to_device_bytes) == (5, 40, 40)


def trains_like_the_cpu_and_never_waits():
    nn = torch.nn
    first = nn.Sequential(
        nn.Embedding(9, 8),
        nn.Conv1d(4, 4, 3, padding=1),
        nn.BatchNorm1d(4),
        nn.GELU(),
        nn.LayerNorm(8),
        nn.Flatten(),
        nn.Linear(32, 9),
    )
    tokens, ends = torch.randint(9, (6, 5)), []
    for device in "cpu", DEVICE:
        model, x = copy.deepcopy(first).to(device), tokens.to(device)
        opt = torch.optim.AdamW(model.parameters(), foreach=True)
        with torch.simgpu.counting() as count:
            for _ in range(3):
                opt.zero_grad()
                nn.functional.cross_entropy(model(x[:, :4]), x[:, 4]).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                opt.step()
        ends.append([value.cpu() for value in model.state_dict().values()])
    return all(map(torch.equal, *ends)) and count.waits == 0


def moving_keeps_parameters():
    layer = torch.nn.Linear(4, 4)
    weight = layer.weight
    return layer.to(DEVICE).weight is weight and weight.device.type == DEVICE


def autocast_works():
    layer = torch.nn.Linear(4, 4).to(DEVICE)
    with torch.autocast(DEVICE, torch.float16):
        y = layer(torch.ones(4, device=DEVICE))
    y.sum().backward()
    return y.dtype == torch.float16 and layer.weight.grad.sum().item() == 16


def false_claims():
    claims = [
        host_cannot_read,
        devices_do_not_mix,
        copy_to_host_is_late,
        copy_to_device_is_late,
        streams_need_waits,
        a_lucky_race_is_found,
        memory_needs_record_stream,
        own_random_numbers,
        backward_has_a_thread,
        is_the_accelerator,
        can_refuse_float64,
        counts,
        trains_like_the_cpu_and_never_waits,
        moving_keeps_parameters,
        autocast_works,
    ]
    return [claim.__name__ for claim in claims if not claim()]


def test_the_simulator_behaves_like_a_gpu():
    assert simulated.call(false_claims) == []
