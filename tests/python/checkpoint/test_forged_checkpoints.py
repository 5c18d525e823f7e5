"""Another worker may have forged a checkpoint. No optimizer makes a step with a wrong state."""

import functools
import json
import traceback

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from gradfold._checkpoint.serialization import pack, unpack  # noqa: E402
from gradfold._checkpoint.state.state_dict import TrainingState, with_replica  # noqa: E402

BYTES = 1 << 16
BLOCK = {"tensor": ["torch.uint8", [BYTES], [0]]}
CONTROL = "\x1b[1m\x9b"


def forged(description):
    text = json.dumps(description).encode()
    return len(text).to_bytes(8, "little") + text + bytes(BYTES)


def nested(depth):
    return functools.reduce(lambda inner, _: [inner], range(depth), 0)


@pytest.mark.parametrize(
    "description, why",
    [
        ([BLOCK, *[{"same": 0}] * 40], "refers to the same tensors too often"),
        ({"tensor": ["torch.uint8", [1 << 22, 0], [0, 1]]}, "too large for the bytes"),
        ({"composed": ["torch", "Tensor", [1 << 22], [1], None, []]}, "too large for the bytes"),
        ({"tensor": ["torch.uint8", [1] * 65, list(range(65))]}, "too many dimensions"),
        ({"tensor": ["torch.uint8", [1], [0, 0]]}, "invalid order"),
        ({"bounded": [{"tensor": ["torch.uint8", [2], [0]]}, 2]}, "a different type"),
        (["\\", '"]]]', nested(300)], "nested too deeply"),
        ({"same": 0}, "IndexError"),
        ({"device": CONTROL}, r"\\x1b"),
    ],
)
def test_few_bytes_cannot_stand_for_much(description, why):
    with pytest.raises(ValueError, match=f"^cannot load the checkpoint: .*{why}"):
        unpack(forged(description))


def test_a_quantized_dtype_never_reaches_pytorch():
    """The tensor has too few bytes, so it would not reach PyTorch without the check either."""
    with pytest.raises(ValueError, match="quantized"):
        unpack(forged({"tensor": ["torch.qint8", [BYTES + 1], [0]]}))


def test_unusual_but_honest_checkpoints_are_loaded():
    values = ["[" * 400 + CONTROL, '\\"' + "{" * 400, nested(200), 1 << 100]
    assert unpack(pack(values)) == values
    for shape in (0, 1 << 30), (100_000, 0):
        assert unpack(pack(torch.empty(shape))).shape == shape
    shared = torch.arange(BYTES)  # such as a layer that a model uses many times
    data = pack([shared] * 100)
    found = unpack(data)
    assert len(data) < 7 * 8 * BYTES and found[0] is found[1]
    assert all(torch.equal(one, shared) for one in found)


def load_with(path, value, optimizer_class=torch.optim.Adam):
    """Loads an honest checkpoint in which one value is replaced. Returns the model."""
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    optimizer = optimizer_class(model.parameters(), lr=0.1)
    objects = TrainingState([model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 3)])
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    state = container = unpack(pack(with_replica(*objects.state_dict())))
    for key in path[:-1]:
        container = container[key]
    container[path[-1]] = value
    objects.load_state_dict(unpack(pack(state)), is_own=True)
    return model


PARAM_GROUP = ("objects", 1, "state", "param_groups", 0)
PARAM_STATE = ("objects", 1, "state", "state", 0)


@pytest.mark.parametrize(
    "path, value",
    [
        (("objects",), torch.ones(2)),
        (("objects", 0, "0.bias"), None),
        (("objects", 0, CONTROL), torch.ones(1)),
        (("objects", 2, "base_lrs"), ["1"]),
        ((*PARAM_GROUP, "lr"), "1"),
        ((*PARAM_GROUP, "eps"), torch.ones(3)),
        ((*PARAM_GROUP, "betas"), (0.9, [1])),
        ((*PARAM_GROUP, "params"), torch.arange(4)),
        ((*PARAM_STATE, "exp_avg"), torch.ones(2, 2, 3)),
        ((*PARAM_STATE, "step"), torch.ones(0)),
        (("attributes", "0.0.more"), np.ones(3)),
    ],
)
def test_a_wrong_value_gives_one_error_without_control_characters(path, value):
    with pytest.raises(ValueError, match="^cannot load the (checkpoint|state of)") as caught:
        load_with(path, value)
    text = "".join(traceback.format_exception(caught.value))
    assert text.count("Traceback") == 1 and text.replace("\n", "").isprintable()


@pytest.mark.parametrize(
    "attribute", ["forward", "bias", "running_mean", "_forward_hooks", "__dict__", "_private"]
)
def test_a_checkpoint_sets_only_attributes_of_the_training_script(attribute):
    model = load_with(("attributes", f"0.1.{attribute}"), None)
    assert getattr(model[1], attribute, "absent") is not None


class LowRank(torch.optim.Adam):
    """Optimizers of other packages keep other things under the same names, as GaLore does."""


@pytest.mark.parametrize("path", [(*PARAM_STATE, "exp_avg"), (*PARAM_GROUP, "eps")])
def test_other_optimizers_may_keep_anything(path):
    load_with(path, torch.ones(5, 7), LowRank)
