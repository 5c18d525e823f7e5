# Tests device_leaves.py, _arrays/devices.py, _torch_utils/batches.py.
"""Push and pull take tensors of a GPU, and give the sums back on that GPU.

The stand-in reports a missing order between streams as a race, and a missing wait of the host
changes the values. On a real GPU, `delay()` has the same purpose.
"""

import concurrent.futures
import time

import fakecuda
import gpus
import numpy as np
import pytest
from gpus import DEVICE, torch

import gradfold
from gradfold import Node, Rows
from gradfold._torch_utils import streams

FIRST = torch.device(DEVICE, 0)
BODIES = {}  # by name, because pickle finds the tests under these names


def on_gpu(body):
    """Makes a test of body(client, name), which runs in a process with a GPU."""

    @pytest.mark.gpu
    def test(address, name):
        gpus.call(connected, body.__name__, address, name)

    BODIES[body.__name__] = body
    return test


def connected(body, address, name):
    streams.BUFFER_BYTES = 1 << 16
    with gradfold.connect(address) as client:
        return BODIES[body](client, name)


def delay():
    """Keeps the current stream of a real GPU busy."""
    if gpus.IS_REAL:
        torch.cuda._sleep(100_000_000)


def numbers(seed, *shape, dtype=torch.float32):
    """Small integers, whose sums each dtype holds exactly."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(-30, 30, shape, generator=generator).to(dtype)


def gradients_of(seed, device):
    """Tensors that cross in batches, alone and in pieces, with all kinds of strides."""
    tree = {f"small{i}": numbers(seed + i, 7, 9 + i).to(device) for i in range(40)}
    for dtype in torch.bfloat16, torch.float16, torch.float64, torch.int32, torch.int64:
        tree[str(dtype)] = numbers(seed, 3, 5, dtype=dtype).to(device)
    return tree | {
        "medium": numbers(seed, 3000).to(device),
        "large": numbers(seed, 300, 150).to(device),
        "transposed": numbers(seed, 5, 6).to(device).T,
        "large transposed": numbers(seed, 300, 150).to(device).T,
        "slice": numbers(seed, 20).to(device)[3::2],
        "parameter": torch.nn.Parameter(numbers(seed, 4).to(device)),
        "scalar": numbers(seed).to(device),
        "empty": numbers(seed, 0, 3).to(device),
    }


def assert_same(sums, expected, device=FIRST):
    assert list(sums) == list(expected)
    for key, tensor in expected.items():
        assert (sums[key].device, sums[key].dtype) == (device, tensor.dtype), key
        assert torch.equal(sums[key].detach().cpu(), tensor.detach()), key


def together(client, job, round, tree, into):
    return client.push_pull(job, round, 0, 0, tree, into)[1].arrays


def separately(client, job, round, tree, into):
    client.push(job, round, 0, 0, tree, final=True)
    return client.pull(job, round, into).arrays


def asynchronously(client, job, round, tree, into):
    return client.push_pull_async(job, round, 0, 0, tree, into).wait()[1].arrays


def in_a_thread(client, job, round, tree, into):
    client.push_async(job, round, 0, 0, tree, final=True)
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(client.pull_async(job, round, into).wait).result().arrays


CALLS = together, separately, asynchronously, in_a_thread


@on_gpu
def test_each_call_returns_the_sums_on_the_gpu_and_fills_into(client, name):
    job = client.create_job(name, gradients_of(0, DEVICE), 1)
    kept = []
    for round, call in enumerate(CALLS):
        kept.append(call(client, job, 2 * round, gradients_of(round, DEVICE), None))
        into = gradients_of(99, DEVICE)
        filled = call(client, job, 2 * round + 1, gradients_of(round + 10, DEVICE), into)
        assert all(filled[key] is into[key] for key in into)
        assert_same(into, gradients_of(round + 10, "cpu"))
    for round, sums in enumerate(kept):
        assert_same(sums, gradients_of(round, "cpu"))
    with client.pull_view(job) as view:
        assert_same(view.arrays, gradients_of(13, "cpu"))


@on_gpu
def test_lazy_and_expanded_tensors_are_pushed_by_their_values(client, name):
    job = client.create_job(name, {key: torch.zeros(2, 3) for key in "abc"}, 1)
    for round in range(2):
        a, b = numbers(round, 2, 3), numbers(round, 3)
        tree = {"a": a.to(DEVICE)._neg_view(), "b": b.to(DEVICE).expand(2, 3), "c": a.to(DEVICE)}
        assert_same(
            together(client, job, round, tree, None), {"a": -a, "b": b.expand(2, 3), "c": a}
        )


@on_gpu
def test_a_sum_follows_the_last_push_to_its_node(client, name):
    ones = torch.ones(3)
    like = {"a": ones.to(DEVICE), "b": ones, "c": ones.to(DEVICE), "loss": 0.0}
    job = client.create_job(name, like, 1)

    def places_after(round, tree):
        client.push(job, round, 0, 0, tree, final=True)
        sums = client.pull(job, round).arrays
        assert all(np.all(torch.as_tensor(sums[key]).tolist()) for key in tree)
        return [getattr(sums[key], "is_cuda", type(sums[key])) for key in like]

    assert places_after(0, {}) == [True, False, True, float]
    assert places_after(1, {"a": ones, "b": ones.to(DEVICE)}) == [False, True, True, float]
    tree = {"a": ones.to(DEVICE), "b": ones.numpy(), "loss": 0.5}
    assert places_after(2, tree) == [True, np.ndarray, True, float]
    into = {"a": torch.zeros(3), "b": torch.zeros(3, device=DEVICE)}
    client.pull(job, 2, into)
    assert into["a"].tolist() == into["b"].tolist() == [1, 1, 1]


@on_gpu
def test_calls_follow_the_current_stream_and_any_stream_reads_the_sums(client, name):
    shapes = {"small": (50,), "other": (60,), "large": (40_000,)}
    job = client.create_job(name, {key: torch.zeros(shape) for key, shape in shapes.items()}, 1)
    writer, reader = torch.cuda.Stream(), torch.cuda.Stream()
    for round, call in enumerate(2 * CALLS):
        with torch.cuda.stream(writer):
            tree = {key: torch.zeros(shape, device=DEVICE) for key, shape in shapes.items()}
            into = {key: torch.zeros_like(tree[key]) for key in tree} if round >= 4 else None
            delay()
            for tensor in tree.values():
                tensor += round + 1
            sums = call(client, job, round, tree, into)
        with torch.cuda.stream(reader):
            assert_same(sums, {key: torch.full(shapes[key], round + 1.0) for key in shapes})


@on_gpu
def test_a_pull_writes_only_behind_the_kernels_that_were_queued_before_it(client, name):
    job = client.create_job(name, {"w": torch.zeros(500, device=DEVICE)}, 1)
    client.push(job, 0, 0, 0, {"w": torch.ones(500, device=DEVICE)}, final=True)
    for pull in client.pull, lambda *arguments: client.pull_async(*arguments).wait():
        for has_into in True, False:
            with torch.cuda.stream(torch.cuda.Stream()):
                old = torch.full((500,), 7.0, device=DEVICE)
                delay()
                read = old * 2
                into = {"w": old} if has_into else None
                del old  # without `into`, the new sum can get this memory
                sums = pull(job, 0, into)
                assert (read.tolist(), sums["w"].tolist()) == ([14] * 500, [1] * 500)


@on_gpu
def test_the_program_may_change_its_tensors_while_pushes_are_in_flight(client, name):
    gradient = torch.zeros(30_000, device=DEVICE)
    job = client.create_job(name, {"w": gradient, "host": np.zeros(2)}, 1)
    host = np.zeros(2)
    for sequence in range(12):
        gradient.fill_(sequence)
        host[:] = sequence
        tree = {"w": gradient, "host": host if sequence % 3 == 0 else None}
        client.push_async(job, 0, 0, sequence, tree, final=sequence == 11)
        gradient.fill_(1000)
        host[:] = 1000
    sums = client.pull(job, 0)
    assert (sums["w"] == sum(range(12))).all() and (sums["host"] == 18).all()


@on_gpu
def test_into_has_the_sums_whenever_the_operation_is_seen_complete(client, name):
    job = client.create_job(name, {"w": torch.zeros(3)}, 1)
    client.push(job, 0, 0, 0, {"w": torch.ones(3)}, final=True)

    def poll(operation):
        while not operation.done:
            time.sleep(0.001)

    for see in poll, lambda operation: gradfold.wait_any([operation]):
        with torch.inference_mode():
            into = {"w": torch.zeros(3, device=DEVICE)}
            operation = client.pull_async(job, 0, into)
        see(operation)
        assert into["w"].tolist() == [1, 1, 1]
        with torch.inference_mode():
            into["w"] += 1
        assert operation.wait()["w"].tolist() == [2, 2, 2]  # they arrive only once

    into = {"w": torch.full((3,), 5.0, device=DEVICE)}
    cancelled, failed = client.pull_async(job, 1, into), client.pull_async(job, 9, into)
    cancelled.cancel()
    with pytest.raises(gradfold.FutureRound):
        failed.wait()
    assert cancelled.done and into["w"].tolist() == [5, 5, 5]


@on_gpu
def test_a_retry_without_a_sequence_counts_once(client, name):
    for number, call in enumerate([together, asynchronously]):
        tree = {"w": numbers(0, 20_000).to(DEVICE), "b": numbers(1, 5).to(DEVICE)}
        job = client.create_job(f"{name}-{number}", tree, 2)
        push_pull = client.push_pull if call is together else client.push_pull_async
        with pytest.raises(gradfold.DeadlineExceeded):
            push_pull(job, 0, 0, None, tree, timeout=0.2).wait()
        client.push(job, 0, 1, 0, {key: 2 * tensor for key, tensor in tree.items()}, final=True)
        pushed, sums = client.push_pull(job, 0, 0, None, tree)
        assert pushed.duplicate
        assert_same(sums.arrays, {key: 3 * tensor.cpu() for key, tensor in tree.items()})


@on_gpu
def test_held_weights_take_initial_rows_and_ids_of_a_gpu(client, name):
    table, bias = numbers(0, 900, 8), numbers(1, 8)
    nodes = [Node("t", table.shape, rows=600), Node("bias", (8,)), Node("zero", (2,))]
    initial = {"t": table.to(DEVICE), "bias": bias.bfloat16().to(DEVICE)}
    job = client.create_job(name, nodes, 1, initial=initial)
    assert_same(client.pull(job).arrays, {"t": table, "bias": bias, "zero": torch.zeros(2)})
    for round, count in enumerate([3, 300, 290, 0]):
        ids = numbers(round, 2, count, dtype=torch.int32).abs()
        values = numbers(round, 2, count, 8)
        change = {"t": Rows(ids.to(DEVICE), values.to(DEVICE)), "bias": bias.to(DEVICE)}
        table.index_add_(0, ids.flatten(), values.flatten(0, 1))
        expected = {"t": table[ids], "bias": (round + 2) * bias, "zero": torch.zeros(2)}
        into = {key: torch.empty_like(tensor, device=DEVICE) for key, tensor in expected.items()}
        asked = {"t": ids.to(DEVICE)}
        _, pulled = client.push_pull_async(job, None, 0, None, change, rows=asked).wait()
        client.pull(job, None, into, rows=asked)
        assert_same(pulled.arrays, expected)
        assert_same(into, expected)


@on_gpu
def test_all_stored_rows_come_back_on_the_gpu(client, name):
    ids, values = torch.tensor([5, -3]), numbers(0, 2, 8)
    initial = {"t": Rows(ids.to(DEVICE), values.to(DEVICE))}
    job = client.create_job(name, [Node("t", (None, 8))], 1, initial=initial)
    for pulled in client.pull(job), client.pull_async(job).wait():
        assert pulled["t"].ids.tolist() == [-3, 5]
        assert_same({"t": pulled["t"].values}, {"t": values.flip(0)})


@on_gpu
def test_a_sparse_gradient_of_a_gpu_changes_its_rows(client, name):
    device = DEVICE if gpus.IS_REAL else "cpu"  # the stand-in for CUDA has no sparse tensors
    embedding = torch.nn.Embedding(6, 2, sparse=True, device=device)
    job = client.create_job(name, [Node("t", (6, 2), rows=4)], 1, initial={})
    embedding(torch.tensor([1, 4, 1], device=device)).sum().backward()
    gradient = embedding.weight.grad
    for times, form in enumerate([gradient, gradient.to_dense().to_sparse()], 1):
        _, pulled = client.push_pull(job, None, 0, None, {"t": form})
        assert torch.as_tensor(pulled["t"]).equal(times * gradient.to_dense())


@on_gpu
def test_unfit_tensors_are_refused_before_anything_is_pushed(client, name):
    def zeros(*shape, **options):
        return torch.zeros(shape, device=DEVICE, **options)

    freed = zeros(2, 3)
    freed.untyped_storage().resize_(0)
    job = client.create_job(name, {"w": freed}, 1)
    for round in range(2):
        for error, message, target in [
            (gradfold.BufferMismatch, r"shape \(3, 2\)", zeros(3, 2)),
            (gradfold.BufferMismatch, "array is bf16", zeros(2, 3, dtype=torch.bfloat16)),
            (ValueError, "expanded", zeros(3).expand(2, 3)),
            (ValueError, "negated", zeros(2, 3)._neg_view()),
            (TypeError, "cannot pull node 'w'.*freed", freed),
        ]:
            with pytest.raises(error, match=message):
                client.push_pull(job, round, 0, 0, {"w": zeros(2, 3)}, {"w": target})
        with pytest.raises(TypeError, match="cannot push to node 'w'.*freed"):
            client.push(job, round, 0, 0, {"w": freed})
        with pytest.raises(gradfold.ShapeMismatch):
            client.push(job, round, 0, 0, {"w": zeros(6)})
        tree = {"w": zeros(2, 3) + 1}
        assert_same(together(client, job, round, tree, tree), {"w": torch.ones(2, 3)})
    target = zeros(2, 3)
    operation = client.pull_async(job, 1, {"w": target})
    target.untyped_storage().resize_(0)
    with pytest.raises(TypeError, match="freed"):
        operation.wait()


def with_two_gpus(address, name):
    devices = [torch.device(DEVICE, 0), torch.device(DEVICE, 1)]
    with gradfold.connect(address) as client:
        job = client.create_job(name, {f"t{i}": torch.zeros(5) for i in range(6)}, 1)
        for round, call in enumerate(CALLS):
            tree = {f"t{i}": numbers(i, 5).to(devices[(i + round) % 2]) for i in range(6)}
            for key, pulled in call(client, job, round, tree, None).items():
                assert pulled.device == tree[key].device and torch.equal(pulled, tree[key])
    assert torch.cuda.current_device() == 0
    assert gpus.IS_REAL or fakecuda.counters()["races"] == 0


@pytest.mark.gpu
def test_each_sum_comes_back_on_the_gpu_of_its_tensor(address, name, monkeypatch):
    gpus.require(2)
    monkeypatch.setattr(gpus, "check_log", lambda *_: None)  # it allows only one GPU
    gpus.call(with_two_gpus, address, name, gpus=2)


def costs_of_a_round(address, name):
    streams.BUFFER_BYTES = 1 << 20
    tree = {f"t{i}": torch.ones(1024, device=DEVICE) for i in range(640)}  # 2.5 buffers
    with gradfold.connect(address) as client, fakecuda.counting() as whole:
        job = client.create_job(name, tree, 1)
        together(client, job, 0, tree, tree)
        with fakecuda.counting() as push:
            client.push(job, 1, 0, 0, tree, final=True)
        with fakecuda.counting() as pull:
            client.pull(job, 1)
    return push.waits, push.to_host, pull.waits, whole.pinned_bytes, whole.pageable


def test_a_call_waits_once_for_each_pinned_buffer(address, name):
    assert gpus.call(costs_of_a_round, address, name) == (3, 20, 3, 1 << 20, 0)
