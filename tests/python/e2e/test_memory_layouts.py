# Tests memory_order.py.
"""The order of a tensor's elements in memory does not change the result of a training."""

import functools
import logging
import os
import pickle

import numpy as np
import pytest

torch = pytest.importorskip("torch", minversion="2.9")

import forkserver  # noqa: E402
import gpus  # noqa: E402
import ranks  # noqa: E402

import gradfold  # noqa: E402
from gradfold._elastic.state_trees import SavedState, StateLoader  # noqa: E402
from gradfold.local_steps import LocalSteps  # noqa: E402

STEPS, LAST_STEP_OF_FIRST_WORKER, MICROBATCHES = 6, 3, 2


def by_columns(matrix):
    return matrix.t().contiguous().t()


def network(layout, device="cpu"):
    """Two weights have the same shape, and the layout "mixed" stores one of them by columns."""
    torch.manual_seed(0)
    convolutions = torch.nn.Conv2d(3, 4, 3), torch.nn.Tanh(), torch.nn.Conv2d(4, 6, 1)
    linear = torch.nn.Linear(24, 24), torch.nn.Tanh(), torch.nn.Linear(24, 24)
    model = torch.nn.Sequential(*convolutions, torch.nn.Flatten(), *linear).to(device)
    if layout != "contiguous":
        model.to(memory_format=torch.channels_last)
    if layout == "mixed":
        model[-1].weight.data = by_columns(model[-1].weight.data)
    return model


def loss_of(model, step, index):
    images = torch.randn(8, 3, 4, 4, generator=torch.Generator().manual_seed(10 * step + index))
    return (model(images.to(model[0].weight.device)) - 1).square().mean()


def flat(model):
    return torch.cat([weight.detach().cpu().flatten() for weight in model.parameters()]).numpy()


def rotate(gradient, moments, step):
    """As in SOAP, the bases begin as contiguous matrices, and later are stored by columns."""
    matrix = gradient.reshape(len(gradient), -1)
    bases = moments.setdefault("bases", [[torch.eye(len(matrix))]])[0]
    if step == 2:
        bases[0] = torch.linalg.qr(bases[0] + 0.1 * matrix @ matrix.t()).Q
    # Whether real products depend on the strides differs between processors, so this one does.
    scale = 1.0 if bases[0].is_contiguous() else 0.5
    return scale * (bases[0] @ matrix).reshape(gradient.shape)


class Soap(torch.optim.Optimizer):
    def __init__(self, weights):
        super().__init__(weights, {"steps": 0})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for weight in group["params"]:
            weight -= 0.1 * rotate(weight.grad, self.state[weight], group["steps"])
        group["steps"] += 1


class PlainSoap:
    """Is no Optimizer, and has its contiguous bases from the start."""

    def __init__(self, weights):
        self.weights = weights
        moments = [{"bases": [[torch.eye(len(weight))]]} for weight in weights]
        self.saved = {"steps": 0, "moments": moments}

    @torch.no_grad()
    def step(self):
        for weight, moments in zip(self.weights, self.saved["moments"]):
            weight -= 0.1 * rotate(weight.grad, moments, self.saved["steps"])
        self.saved["steps"] += 1

    def state_dict(self):
        return self.saved

    def load_state_dict(self, saved):
        self.saved = saved


class Wrapper:
    """Delegates to the optimizer in the given attribute. Accelerate's is named "optimizer"."""

    def __init__(self, attribute, optimizer):
        setattr(self, attribute, optimizer)
        self.step, self.state_dict = optimizer.step, optimizer.state_dict
        self.load_state_dict = optimizer.load_state_dict


def fused(weights):
    return torch.optim.AdamW(weights, 0.01, fused=True)


OPTIMIZERS = {
    "fused": fused,
    "wrapped twice": lambda weights: Wrapper("optimizer", Wrapper("optimizer", fused(weights))),
    "hidden": lambda weights: Wrapper("inner", fused(weights)),
    "SOAP": Soap,
    "plain SOAP": PlainSoap,
}


def train_plainly(kind, device="cpu"):
    model = network("mixed", device=device)
    optimizer = OPTIMIZERS[kind](list(model.parameters()))
    for step in range(STEPS):
        model.zero_grad()
        for index in range(MICROBATCHES):
            (loss_of(model, step, index) / MICROBATCHES).backward()
        optimizer.step()
    return flat(model)


def train(kind, address, job, layout="mixed", leaves_at=None, device="cpu"):
    model = network(layout, device)
    weights = list(model.parameters())
    strides = [weight.stride() for weight in weights]
    state = {"optimizer": OPTIMIZERS[kind](weights), "model": model}
    with gradfold.connect(address) as client:
        loop = gradfold.ElasticLoop(client, job, state, weights, MICROBATCHES)
        for step in loop.steps(STEPS):
            for index in loop.microbatches():
                loop.push(index, list(torch.autograd.grad(loss_of(model, step, index), weights)))
            for weight, mean in zip(weights, loop.mean()):
                assert (mean.stride(), mean.device) == (weight.stride(), weight.device)
                weight.grad = mean
            state["optimizer"].step()
            if step == leaves_at:
                loop.leave()
    assert [weight.stride() for weight in model.parameters()] == strides
    return flat(model)


def train_locally(rounding, address, job, layout="mixed", leaves_at=None):
    model = network(layout)
    local = LocalSteps(fused(model.parameters()), rounding=rounding)
    state = {"model": model, "local": local}
    with gradfold.connect(address) as client:
        loop = gradfold.ElasticLoop(client, job, state, local.like, MICROBATCHES, rounding=rounding)
        for number in loop.steps(STEPS):
            for index in loop.microbatches():
                with local.replica(index) as replica:
                    for step in range(2):
                        loss_of(model, 2 * number + step, index).backward()
                        replica.step()
                loop.push(index, replica.result)
            local.update(loop.mean(), steps=2)
            if number == leaves_at:
                loop.leave()
    return flat(model)


def _save_result(path, function):
    torch.set_num_threads(1)
    warnings = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("gradfold").addHandler(handler)
    path.write_bytes(pickle.dumps((function(), warnings)))
    os._exit(0)


@pytest.fixture
def in_new_process(tmp_path):
    def call(function, *arguments, **options):
        path = tmp_path / "result"
        process = forkserver.fork(
            _save_result, path, functools.partial(function, *arguments, **options)
        )
        process.join(ranks.SECONDS)
        process.kill()
        assert process.exitcode == 0
        weights, warnings = pickle.loads(path.read_bytes())
        assert not [warning for warning in warnings if "differ" in warning]
        return weights

    return call


def assert_same_training(weights, expected, limit=1e-3):
    update = expected - flat(network("contiguous"))
    assert np.linalg.norm(weights - expected) < limit * np.linalg.norm(update)


@pytest.mark.slow
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_new_process_continues_the_plain_training(kind, in_new_process, address, name):
    undisturbed = in_new_process(train, kind, address, f"{name}-undisturbed")
    assert_same_training(undisturbed, in_new_process(train_plainly, kind))
    in_new_process(train, kind, address, name, leaves_at=LAST_STEP_OF_FIRST_WORKER)
    assert in_new_process(train, kind, address, name).tobytes() == undisturbed.tobytes()


@pytest.mark.parametrize(
    "kind, first, second",
    [
        ("fused", "mixed", "contiguous"),
        ("fused", "contiguous", "mixed"),
        ("wrapped twice", "contiguous", "mixed"),
        ("hidden", "channels_last", "contiguous"),
        ("hidden", "contiguous", "channels_last"),
    ],
)
@pytest.mark.sampled
def test_machines_may_use_different_memory_formats(
    kind, first, second, in_new_process, address, name
):
    in_new_process(train, kind, address, name, first, LAST_STEP_OF_FIRST_WORKER)
    resumed = in_new_process(train, kind, address, name, second)
    assert_same_training(resumed, in_new_process(train_plainly, kind))


@pytest.mark.parametrize("rounding, limit", [("off", 1e-3), ("fine", 0.05)])
def test_local_steps_train_the_model_of_contiguous_weights(
    rounding, limit, in_new_process, address, name
):
    worker = functools.partial(in_new_process, train_locally, rounding, address)
    undisturbed = worker(f"{name}-undisturbed")
    assert_same_training(undisturbed, worker(f"{name}-contiguous", layout="contiguous"), limit)
    worker(name, leaves_at=LAST_STEP_OF_FIRST_WORKER)
    assert worker(name).tobytes() == undisturbed.tobytes()


def test_local_steps_refuse_complex_weights():
    weight = torch.nn.Parameter(torch.zeros(2, 2, dtype=torch.complex64))
    with pytest.raises(TypeError, match="cannot make local steps: a trained weight is complex"):
        LocalSteps(torch.optim.Adam([weight]))


@pytest.mark.slow
@pytest.mark.gpu
def test_a_new_process_continues_the_plain_training_on_a_gpu(address, name):
    gpus.call(train, "fused", address, name, "mixed", LAST_STEP_OF_FIRST_WORKER, "cuda")
    resumed = gpus.call(train, "fused", address, name, "mixed", None, "cuda")
    assert_same_training(resumed, gpus.call(train_plainly, "fused", "cuda"), limit=0.01)


def test_means_are_dense_and_have_the_memory_order_of_like(client, name):
    complex_weight = by_columns(torch.zeros(3, 4, dtype=torch.complex64))
    cases = [
        (torch.zeros(2, 3, 4, 5).to(memory_format=torch.channels_last), (60, 1, 15, 3)),
        (torch.zeros(2, 3, 1, 5).to(memory_format=torch.channels_last), (15, 1, 15, 3)),
        (torch.zeros(2, 3, 1, 1).to(memory_format=torch.channels_last), (3, 1, 3, 3)),
        (torch.zeros(4, 6).t()[::2], (1, 3)),
        (torch.zeros(3).expand(2, 3), (3, 1)),
        (torch.view_as_real(complex_weight), (2, 6, 1)),
    ]
    like = [tensor for tensor, _ in cases]
    gradients = [torch.randn(tensor.shape) for tensor in like]
    with gradfold.ElasticLoop(client, name, {}, like, 1, check_determinism=False) as loop:
        for step in loop.steps(2):
            for index in loop.microbatches():
                loop.push(index, [gradient + step for gradient in gradients])
            for mean in loop.mean():
                mean.neg_()
            for mean, gradient, (_, strides) in zip(loop.mean(), gradients, cases):
                assert mean.stride() == strides
                torch.testing.assert_close(mean, -(gradient + step))


def test_an_array_of_numpy_is_replaced_only_if_the_training_has_changed_its_order(client, name):
    values = np.arange(6.0).reshape(2, 3)

    def state_after_one_step(weight):
        state = {"weight": weight, "basis": np.zeros((2, 3))}
        with gradfold.ElasticLoop(client, name, state, np.zeros(1), 1) as loop:
            for _ in loop.steps(1):
                for index in loop.microbatches():
                    loop.push(index, np.zeros(1))
                state["weight"] += values + loop.mean()
                state["basis"] = np.asfortranarray(values)
        return state

    state_after_one_step(np.zeros((2, 3)))
    weight = np.zeros((2, 3), order="F")
    loaded = state_after_one_step(weight)
    assert loaded["weight"] is weight and loaded["basis"].flags.f_contiguous
    assert weight.tolist() == loaded["basis"].tolist() == values.tolist()


@pytest.mark.parametrize(
    "forged", ['{"q":[1,1]}', '{"q":[2,1,0]}', '{"q":[1.0,0]}', '{"q":1}', "[]"]
)
def test_an_invalid_memory_order_in_a_checkpoint_is_refused(forged):
    saved = SavedState({"q": np.zeros((2, 3), order="F")})
    with pytest.raises(ValueError, match="memory order"):
        StateLoader(saved.arrays).load({}, saved.definition.replace('{"q":[1,0]}', forged))
