# Tests _training/variation.py, elastic/step/recomputation.c.
"""`Steps` measures what rounding explains, so other hardware is accepted and a fault is not."""

import contextlib
import functools

import pytest

import gradfold

torch = pytest.importorskip("torch")

from gradfold._training.variation import WeightVariation  # noqa: E402
from gradfold.torch import Steps  # noqa: E402


def bits(model):
    return [weight.detach().flatten().view(torch.uint8).clone() for weight in model.parameters()]


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("weight_bits", [10, 16])
def test_a_variation_is_small_and_is_undone_also_after_an_error(dtype, weight_bits):
    model = torch.nn.Sequential(torch.nn.Conv2d(8, 100, 3), torch.nn.Conv2d(100, 100, 1))
    model.to(dtype, memory_format=torch.channels_last)[1].requires_grad_(False)
    shared_bias, before = model[1].bias.data, [weight.clone() for weight in model.parameters()]
    before_bits = bits(model)
    with contextlib.suppress(KeyError), WeightVariation(model).applied(1, weight_bits, 0):
        moved = [(new - old).norm() / old.norm() for new, old in zip(model.parameters(), before)]
        assert shared_bias.equal(before[3])
        raise KeyError
    assert [0 < change < 4e-3 for change in moved] == [True, True, False, True]
    assert all(map(torch.equal, bits(model), before_bits))


def train(name, is_second, dropout=0, bfloat16=False, threads=1, smoothing=0, factor=1, shift=0):
    """The first worker leaves after step 5. The options of the second may differ."""
    torch.manual_seed(0)
    inputs = torch.randn(256, 8)
    rows = torch.utils.data.TensorDataset(inputs, inputs[:, :4].argmax(1))
    layers = torch.nn.Linear(8, 16), torch.nn.Dropout(dropout), torch.nn.Linear(16, 4)
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    torch.set_num_threads(threads)
    steps = Steps(model, torch.utils.data.DataLoader(rows, 16), 4, {"o": optimizer}, job=name)
    for step in steps.until(9):
        for x, labels in steps.batches():
            torch.rand(threads - 1)  # other hardware draws other masks
            with torch.autocast("cpu", torch.bfloat16, enabled=bfloat16):
                loss = torch.nn.functional.cross_entropy(
                    model(x) + shift, labels, label_smoothing=smoothing
                )
            steps.backward(loss * factor)
        optimizer.step()
        if step == 5 and not is_second:
            steps.loop.leave()


@pytest.mark.parametrize(
    "both, second, is_sound",
    [
        ({}, {}, True),
        ({}, {"bfloat16": True}, True),
        ({"bfloat16": True}, {"bfloat16": False}, True),
        ({"bfloat16": True, "shift": 100}, {"bfloat16": False}, True),  # as the logits of GPT-2
        ({"shift": 100}, {"bfloat16": True}, True),
        ({"dropout": 0.3}, {"threads": 2}, True),
        ({"dropout": 0.3}, {"threads": 2, "factor": 3}, False),
        ({"dropout": 0.3}, {"smoothing": 0.01}, False),
        ({"bfloat16": True}, {"smoothing": 0.2}, False),
        ({}, {"threads": 2, "smoothing": 0.2}, False),
    ],
    ids=str,
)
@pytest.mark.sampled
def test_a_restart_after_a_leave(address, name, monkeypatch, request, both, second, is_sound):
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    request.addfinalizer(functools.partial(torch.set_num_threads, torch.get_num_threads()))
    with pytest.raises(SystemExit):
        train(name, False, **both)
    refusal = pytest.raises(gradfold.AlreadyExists, match="from step 6: .* does not compute")
    with contextlib.nullcontext() if is_sound else refusal:
        train(name, True, **both | second)
