# Tests state_trees.py, leaves.py, device_arrays.py.
"""Real frameworks in the elastic loop. Workers that replace each other must end as one worker does.

A training is a function that makes a new model, and yields after each update. It returns nothing:
its state is in the dict that it gets.
"""

import numpy as np
import pytest

import gradfold
from gradfold._elastic import device_arrays, state_trees

STEPS, N = 11, 2
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of JAX, about Flax


def slow(*values):
    """Only `tests/run all` installs JAX and MLX."""
    return pytest.param(*values, marks=pytest.mark.slow)


def batch(step, index):
    x = np.random.default_rng([step, index]).standard_normal((8, 4), np.float32)
    return x, x.sum(axis=1, keepdims=True)


def with_torch(open_loop, state, dtype, mistake=None):
    torch = pytest.importorskip("torch")
    nn, dtype = torch.nn, getattr(torch, dtype)
    torch.seed()  # the first worker's weights count
    norm = nn.BatchNorm1d(6) if mistake == "BatchNorm" else nn.LayerNorm(6)
    model = nn.Sequential(nn.Linear(4, 6), norm, nn.Dropout(0.2), nn.Linear(6, 1)).to(dtype)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 8])
    if mistake == "no scheduler":
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    state |= {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    state.pop({"no scheduler": "scheduler", "no optimizer": "optimizer"}.get(mistake), None)
    weights = list(model.parameters())
    loop = open_loop(weights)
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            torch.manual_seed(step * N + index)
            x, y = (torch.from_numpy(array).to(dtype) for array in batch(step, index))
            loss = (model(x) - y).square().mean()
            loop.push(index, torch.autograd.grad(loss, weights), loss)
        for weight, mean in zip(weights, loop.mean()):
            weight.grad = mean
        optimizer.step()
        scheduler.step()
        yield step


def with_flax(open_loop, state, dtype, mistake=None):
    nnx, optax = pytest.importorskip("flax.nnx"), pytest.importorskip("optax")
    import jax

    rngs, dtype = nnx.Rngs(np.random.randint(99)), getattr(jax.numpy, dtype)
    model = nnx.Sequential(
        nnx.Linear(4, 6, param_dtype=dtype, rngs=rngs),
        nnx.BatchNorm(6, rngs=rngs),
        nnx.Dropout(0.2, rngs=rngs),
        nnx.Linear(6, 1, param_dtype=dtype, rngs=rngs),
    )
    optimizer = nnx.Optimizer(model, optax.adam(0.01), wrt=nnx.Param)

    def gradient(model, seed, x, y):
        nnx.reseed(model, default=jax.random.key(seed))
        gradients = nnx.grad(lambda model: ((model(x) - y) ** 2).mean())(model)
        return gradients, nnx.state(model, nnx.BatchStat)

    gradient = (nnx.jit if mistake == "nnx.jit" else jax.jit)(gradient)
    state |= {"model": model, "optimizer": optimizer}
    loop = open_loop(nnx.state(model, nnx.Param, nnx.BatchStat))
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            loop.push(index, gradient(model, step * N + index, *batch(step, index)))
        gradients, statistics = loop.mean()
        optimizer.update(model, gradients)
        nnx.update(model, statistics)
        yield step


def with_jax(open_loop, state, dtype, mistake=None):
    jax, optax = pytest.importorskip("jax"), pytest.importorskip("optax")
    optimizer = optax.adam(0.01)
    weights = {"w": jax.numpy.full((4, 1), np.random.rand(), dtype)}
    state |= {"weights": weights, "moments": optimizer.init(weights), "key": jax.random.key(0)}
    loop = open_loop(weights)
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            x, y = batch(step, index)
            x += jax.random.normal(jax.random.fold_in(state["key"], index), x.shape)
            loop.push(index, jax.grad(lambda p: ((x @ p["w"] - y) ** 2).mean())(state["weights"]))
        change, moments = optimizer.update(loop.mean(), state["moments"])
        weights = optax.apply_updates(
            weights if mistake == "old name" else state["weights"], change
        )
        state |= {"weights": weights, "moments": moments, "key": jax.random.split(state["key"])[0]}
        yield step


def with_mlx(open_loop, state, dtype):
    mx = pytest.importorskip("mlx.core")
    from mlx import nn, optimizers

    model = nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Dropout(0.2), nn.Linear(6, 1))
    model.set_dtype(getattr(mx, dtype))
    optimizer = optimizers.Adam(optimizers.cosine_decay(0.01, STEPS))
    state |= {"model": model, "optimizer": optimizer}
    gradient = nn.value_and_grad(model, lambda x, y: ((model(x) - y) ** 2).mean())
    loop = open_loop(model.trainable_parameters())
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            mx.random.seed(step * N + index)
            loss, gradients = gradient(
                *(mx.array(a, getattr(mx, dtype)) for a in batch(step, index))
            )
            loop.push(index, gradients, loss)
        optimizer.update(model, loop.mean())
        yield step


def train(client, name, training, *arguments, until=None):
    """Returns the bytes of each array of the state."""
    state = {}

    def open_loop(like):
        return gradfold.ElasticLoop(client, name, state, like, N)

    for step in training(open_loop, state, *arguments):
        if step == until:
            break
    return {key: array.tobytes() for key, array in state_trees.SavedState(state).arrays.items()}


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("training", [with_torch, slow(with_flax), slow(with_jax), slow(with_mlx)])
def test_workers_that_replace_each_other_end_as_one_worker(client, name, caplog, training, dtype):
    def begin_both(open_loop, state, dtype):
        """The undisturbed worker also begins the other job, with the same weights."""

        def open_both(like):
            gradfold.ElasticLoop(client, name, state, like, N)
            return open_loop(like)

        return training(open_both, state, dtype)

    alone = train(client, f"{name}-alone", begin_both, dtype)
    states = [train(client, name, training, dtype, until=until) for until in (2, 6, None, None)]
    assert states[0] != states[1] != states[2]
    assert states[2] == states[3] == alone
    lines = [line.removeprefix("gradfold: ").removeprefix("warning: ") for line in caplog.messages]
    usual = "job '", "the server has", "the last worker"
    assert not [line for line in lines if not line.startswith(usual)]


@pytest.mark.parametrize(
    "training, mistake, text",
    [
        (with_torch, "BatchNorm", "a micro-batch has changed the state.*'model.1.(running|num)"),
        (with_torch, "no scheduler", "undone and repeated.*param_groups.0.lr"),
        (with_torch, "no optimizer", "undone and repeated"),
        slow(with_flax, "nnx.jit", "a micro-batch has changed the state"),
        slow(with_jax, "old name", "undone and repeated.*'weights.w'"),
    ],
)
def test_a_natural_mistake_shows_with_one_worker(client, name, training, mistake, text):
    with pytest.raises(gradfold.InvalidArgument, match=text):
        train(client, name, training, "float32", mistake)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_gradient_of_sgn_has_no_memory_and_is_pushed_as_zeros(client, name, dtype):
    torch = pytest.importorskip("torch")
    weight = torch.ones(2, dtype=getattr(torch, dtype), requires_grad=True)
    (gradient,) = torch.autograd.grad(weight.sgn().sum(), weight)
    assert gradient.data_ptr() == 0
    with gradfold.ElasticLoop(client, name, {}, weight, 2, check_determinism=False) as loop:
        for _ in loop.steps(1):
            for index in loop.microbatches():
                loop.push(index, weight if index else gradient)
            assert loop.mean().tolist() == [0.5, 0.5]


@pytest.mark.slow
def test_float64_of_mlx_keeps_its_bits(client, name):
    mx = pytest.importorskip("mlx.core")
    state = {"w": mx.array([1 + 2**-40], mx.float64)}
    gradfold.ElasticLoop(client, name, state, np.zeros(1), N)
    assert np.asarray(state["w"]).tolist() == [1 + 2**-40]


@pytest.mark.slow
def test_a_weak_type_of_jax_stays(client, name):
    jax = pytest.importorskip("jax")
    state = {"rate": jax.numpy.asarray(0.1), "all": jax.numpy.full(2, 3), "f": jax.nn.relu}
    before = repr(state)
    gradfold.ElasticLoop(client, name, state, np.zeros(1), N)
    assert repr(state) == before


def test_an_average_that_begins_in_the_memory_of_its_model_leaves_the_model_alone(client, name):
    torch = pytest.importorskip("torch")
    first, later = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    average = {key: tensor * 2 for key, tensor in first.state_dict().items()}
    gradfold.ElasticLoop(client, name, {"average": average, "model": first}, np.zeros(1), N)
    state = {"average": later.state_dict(), "model": later}
    gradfold.ElasticLoop(client, name, state, np.zeros(1), N)
    assert later.weight.equal(first.weight)
    assert state["average"]["weight"].equal(2 * first.weight)


@pytest.mark.slow
def test_jax_arrays_of_a_device_are_saved_as_those_of_the_host(monkeypatch):
    jax = pytest.importorskip("jax")
    values = jax.numpy.arange(6.0).reshape(2, 3)
    state = {
        "float32": values,
        "bfloat16": values.astype("bfloat16"),
        "weak": jax.numpy.full(3, 1.5),
        "keys": jax.random.split(jax.random.key(0)),
    }
    on_host = state_trees.SavedState(state)
    monkeypatch.setattr(device_arrays, "_is_jax_on_device", lambda x: isinstance(x, jax.Array))
    on_device = state_trees.SavedState(state)
    assert on_device.definition == on_host.definition
    for key in "float32", "bfloat16", "weak":
        np.testing.assert_array_equal(
            on_device.arrays[key].read(), on_host.arrays[key], strict=True
        )
