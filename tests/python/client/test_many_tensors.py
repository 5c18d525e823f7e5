# Tests _arrays/addresses.py, _client/layout.py, node_arrays.py.
"""A repeated call skips the full checks, and still notices each tensor's changes."""

import collections
import dataclasses
import functools
import random
import typing

import numpy as np
import pytest

import gradfold
from gradfold._arrays import trees
from gradfold._elastic.state_trees import SavedState, StateLoader

SHAPES = [(3, 2), (), (0,), (1500,), (5000,)]  # each way in which a pull gets memory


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
    if library == "weak":
        jax = pytest.importorskip("jax")
        return lambda array: jax.numpy.full(array.shape, 0.0).at[...].set(array)
    if library == "mlx":
        mlx = pytest.importorskip("mlx.core")
        return lambda array: mlx.array(array).astype(getattr(mlx, dtype))
    if library == "scalar":
        return lambda array: getattr(np, dtype)(array.max(initial=0))
    if library == "quantized":
        return functools.partial(gradfold.quantize, dtype=dtype)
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
        if isinstance(leaf, gradfold.Quantized):
            np.testing.assert_allclose(sums[key], leaf, rtol=1e-6)
        else:
            assert (sums[key] == leaf).all()
        assert getattr(sums[key], "weak_type", None) == getattr(leaf, "weak_type", None)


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


JAX_KINDS = ["jax float32", "jax int32, jax float16", "jax bfloat16", "weak jax"]
MLX_KINDS = ["mlx float32, mlx int64", "mlx bfloat16"]
KINDS = ["numpy float32", "numpy float16, numpy int64", "numpy bfloat16"]
KINDS += ["torch float32", "parameter bfloat16", "torch int32, numpy float64, torch bfloat16"]
KINDS += ["subarray float32", "subparameter float32"]
KINDS += ["scalar float32, scalar int64", "quantized i8_block, numpy float32, quantized i4_block"]
# Only `tests/run all` installs JAX and MLX.
KINDS += [pytest.param(kinds, marks=pytest.mark.slow) for kinds in JAX_KINDS + MLX_KINDS]


@pytest.mark.parametrize("call", [together, in_place, separately, asynchronously, as_a_view])
@pytest.mark.parametrize("kinds", KINDS)
def test_repeated_calls_give_each_sum_its_value_and_type(client, name, kinds, call):
    if call is in_place and any(library in kinds for library in ("jax", "mlx", "scalar")):
        call = together  # these cannot be written
    into = tree_of(kinds, 90, 0)
    job = client.create_job(name, into, 1)
    for round in range(3):
        tree = tree_of(kinds, 90, round + 1)
        assert_same(call(client, job, round, tree, into).arrays, tree)


@pytest.mark.parametrize("kinds", KINDS)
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
        if round == 3 and "quantized" not in kinds:
            tree["t4"] = tree["t4"].T
        sums = call(client, job, round, tree, None).arrays
        assert_same(sums, tree)
        if "sub" not in kinds and "parameter" not in kinds:
            assert list(map(type, sums.values())) == list(map(type, tree.values()))


Dense = collections.namedtuple("Dense", ["kernel", "bias"])


def layers_of(n, start):
    def array(i):
        return np.full(3, start + i, np.float32)

    def layer(i):
        norm = collections.OrderedDict(scale=array(i + 1), bias=None)
        return {"dense": Dense(array(i), array(-i)), "norm": norm, "more": [(array(2 * i),), {}]}

    return {"params": {f"layer{i}": layer(i) for i in range(n)}, "count": array(0)}


@pytest.mark.parametrize("call", [together, in_place, asynchronously])
def test_repeated_calls_keep_nested_containers(client, name, call):
    into = layers_of(20, 0)
    into["params"] = dict(reversed(into["params"].items()))
    job = client.create_job(name, into, 1)
    for round in range(3):
        tree = layers_of(20, round + 1)
        np.testing.assert_equal(dict(call(client, job, round, tree, into).arrays), tree)


def random_tree(generator, depth):
    kind = generator.choice([dict, collections.OrderedDict, list, tuple, Dense])
    size = 2 if kind is Dense else generator.randrange(4)
    children = [
        random_tree(generator, depth - 1)
        if depth and generator.random() < 0.7
        else generator.choice([None, generator.random(), generator.random()])
        for _ in range(size)
    ]
    if kind in (dict, collections.OrderedDict):
        return kind(zip(generator.sample("abcd", size), children))
    return Dense(*children) if kind is Dense else kind(children)


def changed_trees(tree):
    """Yields each tree that differs from this one in one place."""
    yield from (None, 0.5, [tree], {})
    container = trees.open_container(tree)
    if container is None:
        return
    children = container.children
    yield list(children.values())
    if container.kind == "dict":
        yield container.rebuild(dict(reversed(children.items())))
        yield container.rebuild({key.upper(): child for key, child in children.items()})
    if not isinstance(tree, Dense):
        yield container.rebuild(children | {"e": 1.0})
    for key, child in children.items():
        for changed in changed_trees(child):
            yield container.rebuild(children | {key: changed})


@pytest.mark.parametrize("seed", range(40))
def test_a_known_structure_fits_only_its_own_trees_and_rebuilds_them(seed):
    tree = random_tree(random.Random(seed), 4)
    leaves, structure = trees.flatten(tree)
    assert trees.flatten_as(structure, tree) == leaves
    assert repr(trees.unflatten(structure, leaves)) == repr(tree)
    for other in changed_trees(tree):
        other_leaves, other_structure = trees.flatten(other)
        expected = other_leaves if other_structure == structure else None
        assert trees.flatten_as(structure, other) == expected


def test_a_later_tree_with_other_containers_reaches_the_same_nodes(client, name):
    job = client.create_job(name, layers_of(20, 0), 1)
    for round in range(6):
        tree = layers_of(20, round)
        layer = tree["params"]["layer7"]
        if round == 2:
            layer["norm"].move_to_end("scale")
            layer["dense"] = {"bias": layer["dense"].bias, "kernel": layer["dense"].kernel}
        if round == 4:
            tree["params"]["layer7"] = collections.defaultdict(list, reversed(layer.items()))
        assert repr(together(client, job, round, tree, None).arrays) == repr(tree)
        np.testing.assert_equal(client.pull(job, round).arrays, layers_of(20, round))


class Batch(typing.NamedTuple):
    inputs: np.ndarray
    labels: np.ndarray

    def __len__(self):
        return 7


def test_a_named_tuple_with_its_own_length_comes_back_whole(client, name):
    tree = {f"batch{i}": Batch(np.full(7, i), np.full(7, -i)) for i in range(20)}
    job = client.create_job(name, tree, 1)
    for round in range(3):
        assert repr(together(client, job, round, tree, None).arrays) == repr(tree)


def test_a_state_of_very_many_arrays_is_loaded():
    wanted = {f"t{i}": np.full(2, i) for i in range(20_000)}
    state = {key: np.zeros_like(array) for key, array in wanted.items()}
    saved = SavedState(wanted)
    StateLoader(saved.arrays).load(state, saved.definition)
    assert np.array_equal(list(state.values()), list(wanted.values()))


@pytest.mark.parametrize("seed", range(20))
def test_a_state_whose_arrays_overlap_in_any_way_is_loaded(seed):
    generator, memory = random.Random(seed), np.zeros(60)
    starts = [generator.randrange(60) for _ in range(12)]
    state = {i: memory[start : start + generator.randrange(12)] for i, start in enumerate(starts)}
    wanted = {i: np.full(len(array), generator.randrange(3), float) for i, array in state.items()}
    saved = SavedState(wanted)
    StateLoader(saved.arrays).load(state, saved.definition)
    np.testing.assert_equal(state, wanted)


@pytest.mark.parametrize("waiting", [0, 3, 40, 300])
def test_wait_any_looks_at_few_operations_behind_the_first_complete_one(client, name, waiting):
    looked_at = []

    class Watched(list):
        def __iter__(self):
            for operation in super().__iter__():
                looked_at.append(operation)
                yield operation

    job = client.create_job(name, {"w": 0.0}, 1)
    pulls = [client.pull_async(job, 0) for _ in range(waiting)]
    pushes = [client.push_async(job, 0, 0, i, {"w": 1.0}) for i in range(2)]
    gradfold.wait_any(pushes[:1])
    assert gradfold.wait_any(Watched(pulls + pushes * 10_000)) is pushes[0]
    assert len(looked_at) <= 20 * (waiting + 1)
    client.push(job, 0, 0, 2, final=True)
    assert [pull.wait()["w"] for pull in pulls] == [2] * waiting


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


def test_a_later_quantized_array_is_checked_and_a_sum_keeps_its_own_memory(client, name):
    small = gradfold.quantize(127 * SQUARE / 3)
    job = job_after_two_rounds(client, name, lambda _: gradfold.quantize(small))
    first, second = client.pull(job, 1)["w"], client.pull(job, 1)["w"]
    second.memory[:] = 0
    assert vars(first).keys() == vars(small).keys() and bytes(first.memory) == bytes(small.memory)
    with pytest.raises(gradfold.ShapeMismatch):
        client.push(job, 2, 0, 0, {"w": gradfold.quantize(SQUARE.ravel())})
    with pytest.raises(gradfold.BufferMismatch):
        client.pull(job, 1, {"w": gradfold.Quantized((2, 2), dtype="i4_block")})
    second.memory.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        client.pull(job, 1, {"w": second})


@pytest.mark.slow
def test_a_later_bfloat16_of_jax_is_pushed_by_its_values(client, name):
    jax = pytest.importorskip("jax")
    from jax.experimental.layout import Format, Layout

    array = jax.numpy.asarray(np.arange(2**20).reshape(1024, 1024) % 251, "bfloat16")
    by_columns = jax.device_put(array, Format(Layout((1, 0)), array.sharding))
    still_computed = functools.partial(
        jax.jit(lambda x, one: x @ one), array, np.eye(1024, dtype=array.dtype)
    )
    job = client.create_job(name, {"w": array}, 1)
    forms = [array, array, still_computed, by_columns, by_columns, array, array]
    for round, form in enumerate(forms):
        tree = {"w": form() if callable(form) else form}
        assert_same(together(client, job, round, tree, None).arrays, {"w": array})
    array.delete()
    with pytest.raises(RuntimeError, match="deleted"):
        client.push(job, len(forms), 0, 0, {"w": array})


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
