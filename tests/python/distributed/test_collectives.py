# Tests _collectives.py, _arithmetic.py, _torch_utils/memory.py.
"""Generated collectives against exact fractions, also while the server and the network fail."""

import functools
import random
import time
from fractions import Fraction

import pytest
import ranks
from harness import checked_server
from proxy import Proxy
from ranks import dist, torch
from server import parse_address

FLOATS = [torch.float32, torch.float64, torch.float16, torch.bfloat16]
INTEGERS = [torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64]
PERIOD = 13  # a long tensor repeats so many numbers, because fractions are slow
SAME_WIDTH = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def numbers(seed, dtype, length=PERIOD):
    """Floats of very different sizes, so that any other way of adding gives other bits."""
    generator = torch.Generator().manual_seed(seed)
    if dtype in INTEGERS:
        return (
            torch.randint(-(2**40), 2**40, (length,), generator=generator).to(dtype)
            if dtype != torch.bool
            else torch.rand(length, generator=generator) < 0.3
        )
    spread = 4 if dtype.itemsize == 1 or dtype == torch.float16 else 14
    sizes = 2.0 ** torch.randint(-spread, spread, (length,), generator=generator)
    wide = torch.complex128 if dtype.is_complex else torch.float64
    return (torch.randn(length, generator=generator, dtype=wide) * sizes).to(dtype)


def repeated(period, length):
    return period.repeat(length // PERIOD + 1)[:length].clone()


def rounded(exact, dtype):
    """The nearest float, or the even one of two."""
    bits = torch.tensor(float(abs(exact)), dtype=dtype).view(SAME_WIDTH[dtype.itemsize])
    near = [one for one in (bits - 1, bits, bits + 1) if one >= 0]
    best = (
        min(
            near, key=lambda one: (abs(Fraction(one.view(dtype).item()) - abs(exact)), int(one) % 2)
        )
        .view(dtype)
        .item()
    )
    return -best if exact < 0 else best


def expected(rows, workers, operation):
    """What docs/reference/api.md promises. rows: the input of each rank"""
    dtype = rows[0].dtype
    if operation in ("MAX", "MIN"):
        return functools.reduce(torch.maximum if operation == "MAX" else torch.minimum, rows)
    if operation == "BXOR":
        return functools.reduce(torch.bitwise_xor, rows)
    if dtype in INTEGERS:
        return sum(row.long() for row in rows).to(dtype)
    is_mean, terms = operation == "AVG", []
    for own in workers:
        total = functools.reduce(torch.add, (rows[rank].double() for rank in own))
        share = Fraction(len(own), len(rows)) if is_mean else 1
        terms.append(
            [
                Fraction(x) * share
                for x in (total / len(own) if is_mean else total).to(dtype).tolist()
            ]
        )
    return torch.tensor([rounded(sum(column), dtype) for column in zip(*terms)], dtype=dtype)


def same(got, wanted):
    assert got.dtype == wanted.dtype and got.shape == wanted.shape
    assert not got.numel() or torch.equal(
        *(
            torch.empty(one.shape, dtype=one.dtype).copy_(one).view(torch.uint8)
            for one in (got, wanted)
        )
    ), (got, wanted)


def reduction(rank, size, workers, draw, length):
    dtype = draw.choice(FLOATS * 2 + INTEGERS)
    name = draw.choice(["SUM", "SUM", "AVG" if dtype in FLOATS else "BXOR", "MAX", "MIN"])
    operation, seed, root = getattr(dist.ReduceOp, name), draw.getrandbits(30), draw.randrange(size)
    kind = draw.choice(["all_reduce", "all_reduce", "reduce", "reduce_scatter"])

    def wanted(piece):
        return repeated(
            expected(
                [numbers(seed + piece * size + one, dtype) for one in range(size)], workers, name
            ),
            length,
        )

    inputs = [repeated(numbers(seed + piece * size + rank, dtype), length) for piece in range(size)]
    if kind == "reduce_scatter":
        output = torch.empty(length, dtype=dtype)
        dist.reduce_scatter(output, inputs, operation)
        return same(output, wanted(rank))
    strided = torch.stack([inputs[0]] * 2, 1)[:, 0] if draw.random() < 0.2 else inputs[0].clone()
    version = strided._version
    if kind == "reduce":
        dist.reduce(strided, root, operation)
    else:
        dist.all_reduce(strided, operation, async_op=True).wait()
    assert strided._version == version  # else a backward pass that needs the tensor would raise
    same(strided, wanted(0) if kind == "all_reduce" or rank == root else inputs[0])


def movement(rank, size, _, draw, length):
    dtype = draw.choice([*FLOATS, *INTEGERS, torch.complex64, torch.float8_e4m3fn])
    seed, root = draw.getrandbits(30), draw.randrange(size)
    kind = draw.choice(["broadcast", "all_gather", "gather", "scatter", "all_to_all", "ring"])
    uneven = kind in ("all_gather", "all_to_all")
    lengths = [draw.randint(0, length) if uneven else length for _ in range(size * size)]

    def piece(source, target=0):
        return numbers(seed + source * size + target, dtype, lengths[source * size + target])

    target = rank if kind in ("scatter", "all_to_all") else 0
    wanted = [piece(source, target) for source in range(size)]
    got = [torch.zeros_like(one) for one in wanted]
    checked = range(size)
    if kind == "broadcast":
        checked, own = [root], wanted[root]
        got[root][: length if rank == root else rank * length // size] = own[
            : length if rank == root else rank * length // size
        ]
        dist.broadcast(got[root], root)
    elif kind == "all_gather":
        dist.all_gather(got, wanted[rank])
    elif kind == "gather":
        checked = checked if rank == root else []
        dist.gather(wanted[rank], got if rank == root else None, root)
    elif kind == "scatter":
        checked = [root]
        dist.scatter(
            got[root], [piece(root, to) for to in range(size)] if rank == root else None, root
        )
    elif kind == "all_to_all":
        dist.all_to_all(got, [piece(rank, to) for to in range(size)])
    else:
        checked = [(rank - 1) % size]
        for work in dist.batch_isend_irecv(
            [
                dist.P2POp(dist.isend, wanted[rank], (rank + 1) % size),
                dist.P2POp(dist.irecv, got[checked[0]], checked[0]),
            ]
        ):
            work.wait()
    for source in checked:
        same(got[source], wanted[source])


def generated(seed, count, workers, rank):
    draw, size = random.Random(seed), dist.get_world_size()
    for i in range(count):
        length = 700_001 if i % 25 == 24 else draw.choice([0, 1, 2, 7, 100, 4097, 70_001])
        draw.choice([reduction, movement])(rank, size, workers, draw, length)
    return count


def workers_of(machines):
    ends = [sum(machines[:i]) for i in range(len(machines) + 1)]
    return [list(range(begin, end)) for begin, end in zip(ends, ends[1:])]


@pytest.mark.parametrize("machines", [[1, 1, 1], [2, 1, 2], [2]], ids=str)
def test_generated_collectives_are_exact(far, name, machines):
    body = functools.partial(generated, len(machines), 100, workers_of(machines))
    assert ranks.run(body, machines, far.where, name) == [100] * sum(machines)


def overflow(rank):
    """Each column is a case. The first three ranks share a machine."""
    for dtype in FLOATS:
        big, inf = torch.finfo(dtype).max, float("inf")
        tiny = torch.finfo(dtype).eps / 4  # the sum of a machine rounds it away
        rows = [
            [big, -big, big, inf, big, 1, -0.0],
            [big, -big, big, 1, big, tiny, -0.0],
            [1, -big, 0, 1, big, 0, -0.0],
            [-big, big, 0, 1, -inf, -1, -0.0],
            [-big, big, 0, 1, 0, 0, -0.0],
        ]
        wanted = torch.tensor([1, -big, inf, inf, -inf, 0, 0], dtype=dtype)
        own = torch.tensor(rows[rank], dtype=dtype)
        for count in (1, 300_001):
            dist.all_reduce(total := own.repeat(count))
            assert torch.equal(total, wanted.repeat(count)), (dtype, total)
        dist.reduce_scatter_tensor(part := torch.empty_like(own), own.repeat(5))
        assert torch.equal(part, wanted), (dtype, part)


@pytest.mark.slow
@pytest.mark.parametrize("is_private", [False, True])
def test_a_sum_is_infinite_only_if_that_of_all_ranks_is(far, name, is_private):
    ranks.run(overflow, [3, 2], None if is_private else far.where, name)


def test_ranks_beside_the_server_are_its_workers(running, name):
    body = functools.partial(generated, 5, 50, [[0], [1], [2]])
    assert ranks.run(body, [3], running.unix, name) == [50] * 3


@pytest.mark.parametrize(
    "seed, count", [(7, 50), pytest.param(8, 600, marks=pytest.mark.exhaustive)]
)
def test_cut_connections_change_no_bit(seed, count):
    machines, draw, harms = [1, 2, 1], random.Random(seed), []
    with checked_server() as server, Proxy(parse_address(server.address)) as proxy:

        def harm():
            """Waits for some traffic, so that the ranks make progress on a slow machine, too."""
            if proxy.bytes > (harms[-1] if harms else 10_000) + draw.choice([2e5, 3e7]) * (
                len(harms) % 3 != 1
            ):
                proxy.cut_all()
                harms.append(proxy.bytes)
            time.sleep(0.05)

        body = functools.partial(generated, seed, count, workers_of(machines))
        assert ranks.run(body, machines, proxy.address, meanwhile=harm) == [count] * 4
    assert len(harms) >= 3
