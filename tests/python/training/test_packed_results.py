# Tests packed_results.py.
"""A result keeps its types and its bits on its way to another worker."""

import collections
import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from gradfold._training.passes.packed_results import CannotPack, pack, unpack  # noqa: E402

CPU = torch.device("cpu")
MATRIX = torch.arange(12.0).reshape(3, 4) / 7
RESULT = {
    "numbers": [None, True, 3, 0.1, float("inf"), "text", np.float32(0.1), np.int64(5)],
    ("a", 1): (MATRIX.T, MATRIX[:, 0], MATRIX[0, 0], MATRIX[:0], MATRIX[:1, :1].expand(2, 2)),
    7: [MATRIX.to(dtype) for dtype in (torch.half, torch.bfloat16, torch.bool, torch.cfloat)],
    "arrays": collections.OrderedDict(a=MATRIX.numpy().T, b=np.zeros((0, 2), np.uint8)),
    "labels of DETR": [transformers.BatchFeature({"boxes": MATRIX})],
}


def describe(value):
    if hasattr(value, "items"):
        return type(value), [(key, describe(child)) for key, child in value.items()]
    if isinstance(value, (list, tuple)):
        return type(value), [describe(child) for child in value]
    if hasattr(value, "dtype"):
        return type(value), value.dtype, tuple(value.shape), value.tolist()
    return type(value), value


def test_a_result_comes_back_as_it_was():
    assert describe(unpack(pack(RESULT) + bytes(3), CPU)) == describe(RESULT)


@pytest.mark.parametrize(
    "value",
    [object(), collections.namedtuple("Pair", "a")(1), np.array([{}]), MATRIX.to_sparse(), {1}],
)
def test_a_value_that_would_change_its_type_is_refused(value):
    with pytest.raises(CannotPack, match="contains a"):
        pack([value])


def test_a_large_result_is_refused_before_it_is_copied():
    with pytest.raises(CannotPack, match="too large"):
        pack(torch.zeros(()).expand(2**40), bytes_max=1000)


def test_damaged_bytes_raise_only_value_errors():
    packed, draw = pack(RESULT), random.Random(0)
    refused = 0
    for _ in range(2000):
        damaged = bytearray(packed[: draw.choice([len(packed), draw.randrange(1, len(packed))])])
        damaged[draw.randrange(len(damaged))] = draw.choice(b'0123456789-"[],eftx')
        try:
            unpack(bytes(damaged), CPU)
        except ValueError:
            refused += 1
    assert refused > 1000
