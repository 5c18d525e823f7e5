# Tests _arrays/trees.py, leaves.py, _client/keys.py.
"""Gradients as frameworks make them: trees, any names, scalars, strides and foreign arrays."""

import collections
import contextlib
import dataclasses
import functools
import pickle

import numpy as np
import pytest

import gradfold
from gradfold import Node, Rows
from gradfold._arrays import dtypes
from gradfold._client import arrays, ffi

W = np.arange(6, dtype=np.float32).reshape(2, 3)
Dense = collections.namedtuple("Dense", ["kernel", "bias"])


def model(factor):
    return {
        "layers": [Dense(factor * W, factor * W[0]), (factor * W.T, None)],
        "head/kernel:0": collections.OrderedDict({7: factor * W[1]}),
        "empty": {},
    }


def test_sums_come_back_in_the_structure_of_the_gradients(client, address, name):
    job = client.create_job(name, model(0), 2)
    assert [node.name for node in job.nodes] == [
        "layers.0.kernel",
        "layers.0.bias",
        "layers.1.0",
        "head.kernel_3a0.7",
    ]
    client.push(job, 0, 0, 0, dict(reversed(model(1).items())), final=True)
    with gradfold.connect(address) as other:
        _, sums = other.push_pull(name, 0, 1, 0, model(2))
        assert list(other.pull(name, 0).arrays) == [node.name for node in job.nodes]
    assert repr(sums.arrays) == repr(model(3))
    assert sums.contributions["layers"] == [Dense(2, 2), (2, None)]
    client.describe(name)
    for same_job in (name, job, pickle.loads(pickle.dumps(job))):
        assert repr(client.pull(same_job, 0).arrays) == repr(model(3))
    with client.pull_view(job, 0) as view:
        assert repr(view.arrays) == repr(model(3))


@pytest.mark.parametrize("make", [list, tuple, Dense._make])
def test_the_root_may_be_a_sequence(client, name, make):
    job = client.create_job(name, make([W, W[0]]), 1)
    _, sums = client.push_pull(job, 0, 0, 0, make([W, W[0]]))
    assert repr(sums.arrays) == repr(make([W, W[0]]))
    into = make([np.empty_like(W), np.empty_like(W[0])])
    assert client.pull(job, 0, into)[1] is into[1] and repr(into) == repr(sums.arrays)


def test_a_flat_dict_keeps_its_names_and_their_order(client, name):
    names = ["z.weight", "A-1_b", "a" * 255]
    job = client.create_job(name, dict.fromkeys(names, W), 1)
    assert job.nodes == tuple(Node(node_name, W.shape) for node_name in names)


@pytest.mark.parametrize(
    "tree, words",
    [
        ({"a/b": W, "a": {"b": W}}, r"both \['a/b'\] and \['a'\]\['b'\]: .* node 'a.b'"),
        ({"a" * 200: {"b" * 55: W}}, "256 characters"),
        ({1: W, 0: W}, "a number is the id of a node"),
    ],
)
def test_names_that_cannot_be_told_apart_are_refused(client, name, tree, words):
    with pytest.raises(ValueError, match=words):
        client.create_job(name, tree, 1)


def test_two_leaves_of_a_push_cannot_be_one_node(client, name):
    job = client.create_job(name, {"a/b": W}, 1)
    with pytest.raises(ValueError, match="cannot use both"):
        client.push(job, 0, 0, 0, {"a/b": W, "a.b": W})
    with pytest.raises(TypeError, match="tensors must be a dict or a list, not ndarray"):
        client.push(job, 0, 0, 0, W)


def test_scalars_are_summed_in_the_dtype_of_their_node(client, name):
    job = client.create_job(name, {"bias": W.sum(), "count": np.int32(0), "loss": 0.0}, 1)
    assert [node.dtype for node in job.nodes] == ["f32", "i32", "f64"]
    client.push(job, 0, 0, 0, {"bias": W.sum(), "count": np.int32(1), "loss": 0.25})
    _, sums = client.push_pull(job, 0, 0, 1, {"bias": 0.5, "count": 2, "loss": 1})
    assert sums.arrays == {"bias": 15.5, "count": 3, "loss": 1.25}
    assert [type(number) for number in sums.arrays.values()] == [float, int, float]


class WithArrayMethod:
    def __init__(self, array):
        self._array = array

    def __array__(self, dtype=None, copy=None):
        return self._array


class WithDlpack:
    def __init__(self, array):
        self._array = array

    def __dlpack__(self, **options):
        return self._array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self._array.__dlpack_device__()


def test_each_push_is_checked_though_its_structure_is_known(client, name):
    """All of these have the same structure, so they share what the client has prepared."""
    job = client.create_job(name, {"w": W}, 1)
    forms = [
        W,
        np.asfortranarray(W),
        np.repeat(W, 2, axis=1)[:, ::2],
        np.broadcast_to(W[0], W.shape),
        W.astype(np.float16),
        W[::-1],
        WithArrayMethod(W),
        memoryview(W),
        WithDlpack(W.copy()) if hasattr(np, "from_dlpack") else W,  # since NumPy 1.23
        W,
    ]
    results = [client.push_pull(job, i, 0, 0, {"w": form})[1] for i, form in enumerate(forms)]
    for form, sums in zip(forms, results):
        assert np.array_equal(sums["w"], form if isinstance(form, np.ndarray) else W)
    with pytest.raises(gradfold.ShapeMismatch):
        client.push(job, len(forms), 0, 0, {"w": W.reshape(3, 2)})
    with pytest.raises(gradfold.DtypeMismatch):
        client.push(job, len(forms), 0, 0, {"w": W.view(np.int32)})


# Only `tests/run all` installs these.
JAX_AND_MLX = [pytest.param(module, marks=pytest.mark.slow) for module in ("jax.numpy", "mlx.core")]


@pytest.mark.parametrize("module", ["torch", *JAX_AND_MLX])
def test_arrays_of_frameworks_are_summed_also_in_bfloat16(client, name, module):
    library = pytest.importorskip(module)
    full = library.asarray(W.copy())
    half = library.asarray(W.copy(), dtype=library.bfloat16)
    if module == "torch":
        full, half = full.requires_grad_(), half.requires_grad_()
    gradients = {"full": [full, full.T, full.sum()], "half": [half, half.T, half.sum()]}
    job = client.create_job(name, gradients, 1)
    assert [node.dtype for node in job.nodes] == 3 * ["f32"] + 3 * ["bf16"]
    client.push_async(job, 0, 0, 0, gradients)
    _, sums = client.push_pull(job, 0, 0, 1, gradients)
    expected = [(2 * array).tolist() for array in (W, W.T, W.sum())]
    with client.pull_view(job, 0) as view:
        for result in (sums, view):
            assert [array.tolist() for array in result["full"]] == expected
            assert [array.tolist() for array in result["half"]] == expected
            assert all(array.dtype == half.dtype for array in result["half"])
            assert {type(array) for array in result["full"] + result["half"]} == {type(full)}


@pytest.mark.parametrize("module", ["numpy", "torch", *JAX_AND_MLX])
@pytest.mark.parametrize("dtype", ["float16", "float32", "int32"])
def test_a_sum_has_the_type_that_was_pushed(client, name, module, dtype):
    library = pytest.importorskip(module)
    pushed = library.asarray(W.astype(dtype))
    job = client.create_job(name, [Node("w", W.shape, dtype), Node("other", W.shape)], 1)
    _, sums = client.push_pull(job, 0, 0, 0, {"w": pushed, "other": W})
    for result in (sums, client.pull(name, 0), client.pull(name, 0, ["other", "w"])):
        assert (type(result["w"]), result["w"].dtype) == (type(pushed), pushed.dtype)
        assert result["w"].tolist() == W.tolist() and type(result["other"]) is np.ndarray
    into = {"w": np.empty(W.shape, dtype)}
    assert client.pull(job, 0, into)["w"] is into["w"]
    assert type(client.push_pull(job, 1, 0, 0, into)[1]["w"]) is np.ndarray


def test_a_sum_has_the_dtype_of_its_node_in_the_library_that_was_pushed(client, name):
    torch = pytest.importorskip("torch")
    job = client.create_job(name, {"w": W}, 1)
    _, sums = client.push_pull(job, 0, 0, 0, {"w": torch.tensor(W, dtype=torch.bfloat16)})
    assert sums["w"].dtype == torch.float32 and sums["w"].tolist() == W.tolist()


@pytest.mark.slow
def test_a_sum_is_not_rounded_to_fit_into_jax(client, name):
    jnp = pytest.importorskip("jax.numpy")
    job = client.create_job(name, [Node("w", (), "f64")], 1)
    client.push(job, 0, 0, 0, {"w": 2.0**-40})
    assert client.push_pull(job, 0, 0, 1, {"w": jnp.float32(1)})[1]["w"].item() == 1 + 2.0**-40


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["f16", "bf16", "f32"])
def test_the_sum_of_a_weak_array_of_jax_has_the_dtype_of_its_node(client, name, dtype):
    jnp = pytest.importorskip("jax.numpy")
    job = client.create_job(name, [Node(f"w{i}", (2,), dtype) for i in range(20)], 1)
    client.push(job, 0, 0, 0, {"w7": jnp.full(2, 1.5, dtypes.DTYPES[dtype].long_name)})
    with contextlib.suppress(gradfold.DtypeMismatch):  # a node of 16 bits takes no float32
        client.push(job, 0, 0, 1, {f"w{i}": jnp.full(2, 0.0) for i in range(20)})
    client.push(job, 0, 0, 2, final=True)
    for _ in range(2):  # the second pull converts with a compiled function
        sums = client.pull(job, 0)["w7"]
        assert (sums.dtype.name, sums.tolist()) == (dtypes.DTYPES[dtype].long_name, [1.5, 1.5])
        assert sums.weak_type == (dtype == "f32")


@pytest.mark.slow  # only `tests/run all` installs JAX
def test_rows_of_jax_come_back_as_arrays_of_jax(client, name):
    jax = pytest.importorskip("jax")
    table, ids = jax.numpy.arange(6.0).reshape(3, 2), jax.numpy.array([2, 2])
    job = client.create_job(name, [Node("a.t", (3, 2), rows=2)], 1, initial={"a": {"t": table}})
    assert isinstance(client.pull(job, rows={"a": {"t": ids}})["a.t"], jax.Array)
    change = {"a": {"t": Rows(ids, jax.numpy.ones((2, 2)))}}
    _, pulled = client.push_pull(job, None, 0, None, change, rows={"a": {"t": ids}})
    assert isinstance(pulled["a"]["t"], jax.Array)
    assert np.array_equal(pulled["a"]["t"], [[6, 7], [6, 7]])


@pytest.mark.slow
def test_a_container_of_jax_is_a_tree(client, name):
    jax = pytest.importorskip("jax")

    @functools.partial(jax.tree_util.register_dataclass, data_fields=["w"], meta_fields=[])
    @dataclasses.dataclass
    class Layer:
        w: object

    job = client.create_job(name, Layer(jax.ShapeDtypeStruct(W.shape, W.dtype)), 1)
    _, sums = client.push_pull(job, 0, 0, 0, Layer(jax.numpy.asarray(W)))
    assert job.nodes == (Node("w", W.shape),)
    assert isinstance(sums.arrays.w, jax.Array) and sums.arrays.w.tolist() == W.tolist()


def test_the_table_has_each_dtype_of_the_library():
    assert list(dtypes.DTYPES) == list(ffi.CODES)
    for dtype, code in ffi.CODES.items():
        assert arrays.bytes_of((5000,), dtype) == ffi.lib.gf_dtype_bytes(code, 5000), dtype


@pytest.mark.parametrize("dtype", ["f16", "f32", "f64"])
def test_a_number_is_rounded_as_by_a_cast_in_the_default_mode(dtype):
    random = np.random.default_rng(0)
    numbers = np.ldexp(random.integers(-(2**26), 2**26, 5000), random.integers(-180, 110, 5000))
    for number in [*numbers.tolist(), 0.1, -0.0, 5e-324, 65519.9, 65520, 2049, 2051, np.inf]:
        with np.errstate(over="ignore"):
            cast = np.asarray(number, dtypes.NUMPY[dtype])
        assert dtypes.nearest(number, dtype).tobytes() == cast.tobytes(), number


class Attributes(dict):
    def __init__(self, *arguments, **items):
        super().__init__(*arguments, **items)
        self.__dict__ = self


class Immutable(dict):
    __setitem__ = clear = None


class Titled(collections.OrderedDict):
    def __init__(self, title, **items):
        super().__init__(**items)


@pytest.mark.parametrize("make", [Attributes, Immutable, functools.partial(Titled, "title")])
def test_a_subclass_of_dict_comes_back_with_the_sums_alone(client, name, make):
    job = client.create_job(name, make(a=np.zeros(2)), 1)
    client.push(job, 0, 0, 0, make(a=np.full(2, 7.0)), final=True)
    sums = client.pull(job, 0).arrays
    assert sums["a"].tolist() == getattr(sums, "a", sums["a"]).tolist() == [7, 7]


def test_tensors_serve_as_into_and_a_bfloat16_without_a_push_is_a_tensor(client, name):
    torch = pytest.importorskip("torch")
    job = client.create_job(name, [Node("a", [2], "bf16"), Node("b", [2], "bf16")], 1)
    client.push(job, 0, 0, 0, {"a": torch.ones(2, dtype=torch.bfloat16)}, final=True)
    sums = client.pull(job, 0).arrays
    assert sums["b"].dtype == torch.bfloat16
    client.push(job, 1, 0, 0, {"b": sums["a"] * 3}, final=True)
    client.pull(job, 1, into=sums)
    assert (sums["a"].tolist(), sums["b"].tolist()) == ([0, 0], [3, 3])
