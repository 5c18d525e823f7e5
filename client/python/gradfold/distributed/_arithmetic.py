"""The arithmetic of reductions that the server does not do, and the dtypes in which it adds."""

from collections.abc import Iterable

import torch

from gradfold._arrays.dtypes import DTYPES

_NAMES = {getattr(torch, row.long_name): name for name, row in DTYPES.items() if row.long_name}
OTHER_OPERATIONS = {
    "MAX": torch.maximum,
    "MIN": torch.minimum,
    "PRODUCT": torch.mul,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}


def summed_as(dtype: torch.dtype) -> torch.dtype:
    """The dtype of the server's sum. Integers are widened, and wrap around when they come back."""
    if dtype.is_floating_point:
        return dtype if dtype in _NAMES else torch.float32
    return torch.int32 if dtype.itemsize == 1 else torch.int64


def name_of(dtype: torch.dtype) -> str:
    return _NAMES[dtype]


def combine(operation: str, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """One of OTHER_OPERATIONS. Factors are sorted, so that their order changes no bit."""
    rows = list(tensors)
    if operation == "PRODUCT" and rows[0].is_floating_point():
        rows = list(torch.stack(rows).sort(0).values)
    result, *others = rows
    for row in others:
        result = OTHER_OPERATIONS[operation](result, row)
    return result
