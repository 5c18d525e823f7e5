# Tests bulk.py, leaf_memory.py.
"""A repeated call runs no Python code for each tensor, and still notices each tensor's changes."""

import collections
import dataclasses
import functools
import random
import sys

import numpy as np
import pytest

import gradfold
from gradfold._elastic.state_trees import SavedState, StateLoader

SHAPES = [(3, 2), (), (0,), (1500,), (5000,)]  # each way in which a pull gets memory


def lines_run_by(function, *arguments):
    """Counts lines and not calls, so a loop counts, too."""
    events = []

    def trace(frame, event, argument):
        events.append(event)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(previous)
    return len(events)


@functools.cache
def maker_of(kind):
    """Returns a function that makes a leaf of this kind from an array of small integers."""
    library, dtype = kind.split()
    if library == "numpy":
        dtype = pytest.importorskip("ml_dtypes").bfloat16 if dtype == "bfloat16" else dtype
        return lambda array: array.astype(dtype)
    if library == "subarray":
        subarray = type("Subarray", (np.ndarray,), {})
        return lambda array: array.astype(dtype).view(subarray)
    if library == "jax":
        jax = pytest.importorskip("jax")
        return lambda array: jax.numpy.asarray(array, dtype)
    torch = pytest.importorskip("torch")
    wrap = torch.nn.Parameter if library == "parameter" else torch.clone
    if library == "subparameter":
        wrap = type("Subparameter", (torch.nn.Parameter,), {})
    return lambda array: wrap(torch.tensor(array).to(getattr(torch, dtype)))


def tree_of(kinds, n, start):
    makers = [maker_of(kind) for kind in kinds.split(", ")]
    arrays = [np.full(SHAPES[i % len(SHAPES)], start + i % 50) for i in range(n)]
    return {f"t{i}": makers[i % len(makers)](array) for i, array in enumerate(arrays)}


def assert_same(sums, tree):
    assert list(sums) == list(tree)
    for key, leaf in tree.items():
        assert (sums[key].dtype, sums[key].shape) == (leaf.dtype, leaf.shape)
        assert (sums[key] == leaf).all()


def together(client, job, round, tree, into):
    return client.push_pull(job, round, 0, 0, tree)[1]


def in_place(client, job, round, tree, into):
    return client.push_pull(job, round, 0, 0, tree, into)[1]


def separately(client, job, round, tree, into):
    client.push(job, round, 0, 0, list(tree.items()), final=True)
    return client.pull(job, round, list(tree))


def asynchronously(client, job, round, tree, into):
    return client.push_pull_async(job, round, 0, 0, collections.OrderedDict(tree)).wait()[1]


def as_a_view(client, job, round, tree, into):
    client.push(job, round, 0, 0, tree, final=True)
    with client.pull_view(job, round) as sums:
        return dataclasses.replace(sums, arrays=dict(sums.arrays))


JAX_KINDS = ["jax float32", "jax int32, jax float16"]
KINDS = ["numpy float32", "numpy float16, numpy int64", "numpy bfloat16"]
KINDS += ["torch float32", "parameter bfloat16", "torch int32, numpy float64, torch bfloat16"]
KINDS += ["subarray float32", "subparameter float32"]
# Only `tests/run all` installs JAX.
KINDS += [pytest.param(kinds, marks=pytest.mark.slow) for kinds in JAX_KINDS]


@pytest.mark.parametrize("call", [together, in_place, separately, asynchronously, as_a_view])
@pytest.mark.parametrize("kinds", KINDS)
def test_a_repeated_call_runs_no_python_for_each_tensor(client, name, kinds, call):
    if "jax" in kinds and call is in_place:
        call = together  # arrays of JAX are immutable

    def lines_with(n):
        into, sums, counts = tree_of(kinds, n, 0), [], []
        job = client.create_job(f"{name}-{n}", into, 1)
        for round in range(3):
            tree = tree_of(kinds, n, round + 1)
            counts.append(
                lines_run_by(lambda *a: sums.append(call(*a)), client, job, round, tree, into)
            )
            assert_same(sums.pop().arrays, tree)
        return min(counts)

    assert lines_with(430) - lines_with(40) < 200


@pytest.mark.parametrize("kinds", [*KINDS, pytest.param("jax bfloat16", marks=pytest.mark.slow)])
@pytest.mark.parametrize("call", [together, asynchronously, as_a_view])
def test_many_tiny_tensors_keep_their_values_and_types(client, name, kinds, call):
    makers = [maker_of(kind) for kind in kinds.split(", ")]
    shapes = [(3, 2), (), (0,), (7,), (2, 2)] * 20

    def tiny_tree(round):
        generator = np.random.default_rng(round)
        arrays = [np.asarray(generator.integers(100, size=shape)) for shape in shapes]
        return {f"t{i}": makers[i % len(makers)](array) for i, array in enumerate(arrays)}

    job = client.create_job(name, tiny_tree(0), 1)
    for round in range(4):
        tree = tiny_tree(round)
        if round == 3:
            tree["t4"] = tree["t4"].T
        sums = call(client, job, round, tree, None).arrays
        assert_same(sums, tree)
        if "sub" not in kinds and "parameter" not in kinds:
            assert list(map(type, sums.values())) == list(map(type, tree.values()))


def test_a_push_of_one_tensor_runs_no_python_for_the_other_nodes(client, name):
    def lines_with(n):
        job = client.create_job(f"{name}-{n}", [gradfold.Node(f"t{i}", ()) for i in range(n)], 1)
        return min(lines_run_by(client.push, job, 0, 0, i, {f"t{i}": 1.0}) for i in range(3))

    assert lines_with(1000) - lines_with(10) < 200


def test_loading_a_state_runs_as_much_python_for_each_array_among_many():
    def lines_per_array(n):
        saved = SavedState({f"t{i}": np.ones(2) for i in range(n)})
        state = {f"t{i}": np.zeros(2) for i in range(n)}
        return lines_run_by(StateLoader(saved.arrays).load, state, saved.definition) / n

    assert lines_per_array(400) < 1.2 * lines_per_array(40)


@pytest.mark.parametrize("seed", range(20))
def test_a_state_whose_arrays_overlap_in_any_way_is_loaded(seed):
    generator, memory = random.Random(seed), np.zeros(60)
    starts = [generator.randrange(60) for _ in range(12)]
    state = {i: memory[start : start + generator.randrange(12)] for i, start in enumerate(starts)}
    wanted = {i: np.full(len(array), generator.randrange(3), float) for i, array in state.items()}
    saved = SavedState(wanted)
    StateLoader(saved.arrays).load(state, saved.definition)
    np.testing.assert_equal(state, wanted)


@pytest.mark.parametrize("expected", [0, 2])
def test_pulls_of_single_tensors_are_answered_in_any_order(client, address, name, expected):
    n = 300
    job = client.create_job(
        name, [gradfold.Node(f"t{i}", (), expected=expected) for i in range(n)], 2
    )
    operations = [client.push_pull_async(job, 0, 0, i, {i: i}, [i], final=False) for i in range(n)]
    whole = client.pull_async(job, 0)
    client.push(job, 0, 0, n, final=True)
    with gradfold.connect(address) as late:
        for i in random.Random(0).sample(range(n), n):
            late.push(job, 0, 1, i, {i: 1000})
            if expected:
                assert operations[i].wait()[1].state == "open"
        if expected:
            assert whole.wait().state == "open"
        late.push(job, 0, 1, n, final=True)
    sums = [1000 + i for i in range(n)]
    assert [operation.wait()[1][i] for i, operation in enumerate(operations)] == sums
    assert list(whole.wait().arrays.values()) == sums


# -- A tensor changes after rounds that were alike ------------------------------------------------

SQUARE = np.arange(4, dtype=np.float32).reshape(2, 2)


@pytest.fixture(params=["numpy float32", "torch float32"])
def make(request):
    return maker_of(request.param)


def job_after_two_rounds(client, name, make):
    job = client.create_job(name, {"w": make(SQUARE)}, 1)
    for round in range(2):
        client.push_pull(job, round, 0, 0, {"w": make(SQUARE)}, {"w": make(SQUARE)})
    return job


def test_a_later_strided_tensor_is_pushed_by_its_values(client, name, make):
    job = job_after_two_rounds(client, name, make)
    for round, call in enumerate([together, asynchronously], 2):
        assert (
            call(client, job, round, {"w": make(SQUARE).T}, None)["w"].tolist() == SQUARE.T.tolist()
        )


def test_a_later_tensor_of_another_shape_is_refused(client, name, make):
    job = job_after_two_rounds(client, name, make)
    with pytest.raises(gradfold.ShapeMismatch):
        client.push(job, 2, 0, 0, {"w": make(SQUARE.ravel())})
    with pytest.raises(gradfold.BufferMismatch):
        client.pull(job, 1, {"w": make(SQUARE.ravel())})
    with pytest.raises(ValueError, match="not C-contiguous"):
        client.pull(job, 1, {"w": make(SQUARE).T})


def test_a_later_masked_or_read_only_array_is_refused(client, name):
    job = job_after_two_rounds(client, name, np.copy)
    with pytest.raises(TypeError, match="masked"):
        client.push(job, 2, 0, 0, {"w": np.ma.array(SQUARE)})
    with pytest.raises(TypeError, match="masked"):
        client.pull(job, 1, {"w": np.ma.array(SQUARE)})
    with pytest.raises(ValueError, match="read-only"):
        client.pull(job, 1, {"w": np.frombuffer(bytes(16), np.float32).reshape(2, 2)})
    with pytest.raises(gradfold.BufferMismatch):
        client.pull(job, 1, {"w": SQUARE.astype(np.int32)})


def test_a_repeated_asynchronous_push_copies_its_tensors(client, name, make):
    gradient = make(np.zeros(1 << 20))
    job = client.create_job(name, {"w": gradient}, 1)
    for sequence in range(8):
        gradient[:] = sequence
        client.push_async(job, 0, 0, sequence, {"w": gradient}, final=sequence == 7)
        gradient[:] = 1000
    assert (client.pull(job, 0)["w"] == sum(range(8))).all()


def test_a_later_tensor_whose_memory_is_not_its_value_is_converted_or_refused(client, name):
    torch = pytest.importorskip("torch")
    job = job_after_two_rounds(client, name, torch.tensor)
    square = torch.tensor(SQUARE)
    with pytest.raises(TypeError, match="sparse"):
        client.push(job, 2, 0, 0, {"w": square.to_sparse()})
    with pytest.raises(TypeError, match="without data"):
        client.push(job, 2, 0, 0, {"w": square.to("meta")})
    assert_same(
        together(client, job, 2, {"w": torch._neg_view(square)}, None).arrays, {"w": -square}
    )


@pytest.mark.parametrize("kind", ["torch float32", "parameter bfloat16"])
def test_a_later_tensor_cannot_lose_the_memory_that_a_pull_will_write(client, name, kind):
    make = maker_of(kind)
    job = job_after_two_rounds(client, name, make)
    target = make(0 * SQUARE)
    pull = client.pull_async(job, 2, {"w": target})
    with pytest.raises(RuntimeError, match="not resizable"):
        target.untyped_storage().resize_(0)
    client.push(job, 2, 0, 0, {"w": make(SQUARE)}, final=True)
    pull.wait()
    assert target.tolist() == SQUARE.tolist()


def test_a_pull_into_a_negated_view_is_refused(client, name):
    torch = pytest.importorskip("torch")
    job = job_after_two_rounds(client, name, torch.tensor)
    with pytest.raises(ValueError, match="negated view"):
        client.pull(job, 1, {"w": torch.zeros(2, 2, dtype=torch.complex64).conj().imag})


def test_a_count_of_pytorch_is_converted_for_its_mean_in_each_round(client, name):
    torch = pytest.importorskip("torch")
    job = client.create_job(name, {"w": torch.ones(2), "count": 0}, 1, reduction="mean")
    for round in range(3):
        tree = {"w": torch.ones(2), "count": torch.tensor(round + 5)}
        assert together(client, job, round, tree, None)["count"] == round + 5
