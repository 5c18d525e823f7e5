"""Numbers as programs pass them."""

import numbers
from typing import Any


def as_float(what: str, value: Any) -> float:
    """Takes a real number of Python, or an array of any library that has only one element."""
    if type(value) is float:
        return value
    is_single = all(size == 1 for size in getattr(value, "shape", ()))
    number = value.item() if is_single and hasattr(value, "item") else value
    if not isinstance(number, numbers.Real):
        raise TypeError(f"{what} is {value!r}, but must be a number")
    return float(number)
