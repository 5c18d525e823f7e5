# Tests _work.py.
"""Which asynchronous calls overlap. Rank 1 is held while rank 0 counts its calls in flight."""

import functools

import gpus
import pytest
import ranks
from ranks import dist, torch
from server import wait_until
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

ON_GPU = pytest.param(gpus.DEVICE, marks=[pytest.mark.gpu, pytest.mark.slow])


def calls_made():
    return dist.group.WORLD._get_backend(torch.device("cpu")).calls_made()


def in_flight(rank, gate, expected, calls):
    """Makes the calls, and checks how many of them start before the first can end."""
    dist.barrier()
    before = calls_made()
    if rank == 1:
        ranks.await_file(gate)
    works = [call(async_op=True) for call in calls]
    if rank == 0:
        wait_until(lambda: calls_made() - before >= expected, f"the start of {gate.name}")
        assert calls_made() - before == expected, gate.name
        gate.touch()
    works[-1].wait()
    assert all(work.is_completed() for work in works)


def overlapping_calls(folder, device, rank):
    def own(*shape):
        return torch.full(shape, rank + 1.0).to(device)

    def reduce(tensor):
        return functools.partial(dist.all_reduce, tensor)

    def gather(output, tensor):
        return functools.partial(dist.all_gather_into_tensor, output, tensor)

    rows = own(16, 5)
    in_flight(rank, folder / "neighbours", 16, map(reduce, rows))
    assert rows.cpu().unique().tolist() == [3]

    x, y, left, right = own(1), own(1), own(2), own(2)
    calls = [gather(left, x), gather(right, x), functools.partial(dist.broadcast, y, 1)]
    in_flight(rank, folder / "readers", 3, calls)
    assert left.tolist() == right.tolist() == [1, 2] and y.tolist() == [2]

    in_flight(rank, folder / "write after read", 2, [gather(left, x), reduce(y), reduce(x)])
    assert (left.tolist(), x.tolist()) == ([1, 2], [3])

    in_flight(rank, folder / "read after write", 1, [reduce(x), gather(left, x), reduce(y)])
    assert left.tolist() == [6, 6]

    square = own(2, 2)
    in_flight(rank, folder / "strides", 1, [reduce(square[:, 1]), reduce(square[1, 1:])])
    assert square[:, 1].tolist() == [3, 6]

    many = own(100, 1)
    in_flight(rank, folder / "many", 32, map(reduce, [*many, many[0]]))
    assert many.view(-1).tolist() == [6] + 99 * [3]


@pytest.mark.parametrize("device", ["cpu", ON_GPU])
def test_calls_overlap_unless_one_writes_memory_of_another(address, name, tmp_path, device):
    run = ranks.run if device == "cpu" else gpus.run
    run(functools.partial(overlapping_calls, tmp_path, device), [1, 1], address, name)


def prefetching_step(gate, device, rank):
    """Rank 1 begins its backward pass only when rank 0 computes the gradients of the last layer.
    By then, rank 0 has started the all-gather of the first layer."""
    torch.manual_seed(0)
    layers = [torch.nn.Linear(4, 4, bias=False).to(device) for _ in range(2)]
    model, mesh = torch.nn.Sequential(*layers), init_device_mesh(device, (2,))
    weights = [layer.weight.detach().clone().requires_grad_() for layer in layers]
    x = torch.ones(1, 4).to(device)
    (x @ weights[0].t() @ weights[1].t()).sum().backward()

    def on_backward(_gradient):
        wait_until(lambda: calls_made() == before + 1, "the start of the prefetch")
        gate.touch()

    def watch_input(_layer, inputs):
        inputs[0].register_hook(on_backward)

    for module, reshards in ((layers[0], True), (layers[1], False), (model, False)):
        fully_shard(module, mesh=mesh, reshard_after_forward=reshards)
    if rank == 0:
        layers[1].register_forward_pre_hook(watch_input)
    loss, before = model(x).sum(), calls_made()
    if rank == 1:
        ranks.await_file(gate)
    loss.backward()
    for layer, weight in zip(layers, weights, strict=True):
        assert layer.weight.grad.to_local().cpu().equal(weight.grad.cpu().chunk(2)[rank])


@pytest.mark.parametrize("device", ["cpu", ON_GPU])
def test_fsdp2_computes_during_its_prefetch(address, name, tmp_path, device):
    run = ranks.run if device == "cpu" else gpus.run
    run(functools.partial(prefetching_step, tmp_path / "gate", device), [1, 1], address, name)


def one_different_call(rank):
    tensors = [torch.ones(3 + rank if index == 5 else 3) for index in range(12)]
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    for index, (work, tensor) in enumerate(zip(works, tensors, strict=True)):
        try:
            work.wait()
        except dist.DistBackendError as error:
            assert "different calls in collective 6" in str(error)
        else:
            assert index < 5 and tensor.tolist() == [2, 2, 2]


def test_a_different_call_fails_with_all_calls_behind_it(address, name):
    ranks.run(one_different_call, [1, 1], address, name)
