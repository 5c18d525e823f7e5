"""The arithmetic of reductions that the server does not do, and the dtypes in which it adds."""

from typing import Any, Iterable, Iterator, List

import torch

_FLOATS = {torch.float32: "f32", torch.float64: "f64", torch.float16: "f16", torch.bfloat16: "bf16"}
_NAMES = {**_FLOATS, torch.int32: "i32", torch.int64: "i64"}
OTHER_OPERATIONS = {"MAX": torch.maximum, "MIN": torch.minimum, "PRODUCT": torch.mul,
                    "BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}


def summed_as(dtype: torch.dtype) -> torch.dtype:
    """The dtype of the server's sum. Integers are widened, and wrap around when they come back."""
    if dtype.is_floating_point:
        return dtype if dtype in _FLOATS else torch.float32
    return torch.int32 if dtype.itemsize == 1 else torch.int64


def name_of(dtype: torch.dtype) -> str:
    return _NAMES[dtype]


def sum_of_machine(tensors: Iterator[torch.Tensor], count: int, is_mean: bool) -> torch.Tensor:
    """Adds the tensors of `count` ranks in their order. Floats are added as float64."""
    first = next(tensors)
    if count == 1:
        return first.to(summed_as(first.dtype))
    total = first.to(torch.float64 if first.is_floating_point() else torch.int64, copy=True)
    for tensor in tensors:
        total += tensor.to(total.dtype)
    return (total / count if is_mean else total).to(summed_as(first.dtype))


def combine(operation: str, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """One of OTHER_OPERATIONS. Factors are sorted, so that their order changes no bit."""
    rows: Any = list(tensors)
    if operation == "PRODUCT" and rows[0].is_floating_point():
        rows = torch.stack(rows).sort(0).values
    result: torch.Tensor = rows[0]
    others: List[torch.Tensor] = rows[1:]
    for row in others:
        result = OTHER_OPERATIONS[operation](result, row)
    return result
