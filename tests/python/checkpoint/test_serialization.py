"""The format of checkpoints, and the states of optimizers in them."""

import collections
import json
import math
import sys
import types

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from gradfold._checkpoint.serialization import pack, unpack  # noqa: E402
from gradfold._checkpoint.state.optimizer_state import describe_optimizer, load_optimizer  # noqa: E402


def test_a_checkpoint_comes_back_as_it_was():
    tensors = [
        torch.randn(2, 3).t(),
        torch.zeros(()),
        torch.zeros(0, 4),
        torch.tensor([True]),
        torch.randn(3, dtype=torch.bfloat16),
        torch.arange(5),
    ]
    values = {"lr": 0.1, 7: (1, None, True, "text"), "nested": [{"inf": math.inf}]}
    found, rest = unpack(pack([tensors, values]))
    assert rest == values and isinstance(rest[7], tuple)
    for a, b in zip(tensors, found):
        assert a.dtype == b.dtype and a.shape == b.shape and torch.equal(a, b)


def test_an_array_without_dimensions_or_elements_keeps_its_shape():
    assert unpack(pack(np.zeros(()))).shape == ()
    assert unpack(pack(np.zeros(0))).shape == (0,)
    assert unpack(pack(np.arange(3)[::-1])).tolist() == [2, 1, 0]


def test_a_window_of_old_values_keeps_its_length():
    """Some optimizers keep their last gradients in a deque. PyTorch loads it without its limit."""
    assert unpack(pack(collections.deque([1, 2], 3))).maxlen == 3
    model, opt = training()
    opt.state[model.bias]["window"] = collections.deque([torch.ones(2)], 2)
    saved = pack(describe_optimizer(model, opt))
    model, opt = training()
    load_optimizer(model, opt, unpack(saved))
    window = opt.state[model.bias]["window"]
    assert window.maxlen == 2 and [item.tolist() for item in window] == [[1, 1]]


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
def test_lists_and_strings_in_the_state_of_an_optimizer_are_loaded_as_they_were():
    """SOAP and Shampoo keep lists of matrices, with more bits than the weights have."""
    model, opt = training()
    third = torch.tensor([1 / 3], dtype=torch.float64)
    opt.state[model.bias].update(matrices=[third, []], side="left")
    saved = pack(describe_optimizer(model, opt))
    model, opt = training()
    load_optimizer(model, opt, unpack(saved))
    [matrix, empty], side = (opt.state[model.bias][key] for key in ("matrices", "side"))
    assert (matrix.item(), empty, side) == (1 / 3, [], "left")


def test_a_checkpoint_cannot_contain_code():
    with pytest.raises(TypeError, match="cannot save or send a .*function"):
        pack({"lambda": print})


def training():
    model = torch.nn.Linear(3, 2)
    opt = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 3)).sum().backward()
    opt.step()
    return model, opt


def forged(description):
    text = json.dumps(description).encode()
    return len(text).to_bytes(8, "little") + text + bytes(100)


def test_a_checkpoint_cannot_make_a_package_import_more(monkeypatch):
    asked, package = [], types.ModuleType("on_demand")
    package.__getattr__ = asked.append
    monkeypatch.setitem(sys.modules, "on_demand", package)
    with pytest.raises(TypeError, match="import on_demand before"):
        unpack(forged({"composed": ["on_demand", "more", [], [], None, []]}))
    assert "more" not in asked


def test_the_tensors_of_a_checkpoint_cannot_be_larger_than_its_bytes():
    with pytest.raises(ValueError, match="negative size"):
        unpack(forged([{"tensor": ["torch.uint8", [-1], [0]]}] * 10))


@pytest.mark.parametrize("fused_by", ["program", "state"])
@pytest.mark.parametrize(
    "key", ["exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum"]
)
def test_a_fused_optimizer_gets_no_state_of_another_shape(fused_by, key):
    """Another worker chooses the state, and the options with it. No step is made."""
    (model, opt), (other, other_opt) = training(), training()
    (opt if fused_by == "program" else other_opt).param_groups[0]["fused"] = True
    other_opt.state[other.bias][key] = torch.ones(2)
    honest = unpack(pack(describe_optimizer(other, other_opt)))
    other_opt.state[other.bias][key] = torch.ones(3)
    with pytest.raises(ValueError, match=f"its {key} has a different shape than the parameter"):
        load_optimizer(model, opt, unpack(pack(describe_optimizer(other, other_opt))))
    assert all(value.shape in ((), (2,)) for value in opt.state[model.bias].values())
    load_optimizer(model, opt, honest)
    assert opt.state[model.bias][key].tolist() == [1, 1]


def test_a_truncated_checkpoint_is_refused():
    data = pack(describe_optimizer(*training()))
    for end in range(0, len(data), 5):
        with pytest.raises(ValueError, match="cannot load"):
            unpack(data[:end])
