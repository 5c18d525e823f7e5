"""The table of the dtypes that the server can add. A new dtype needs a row here."""

from typing import Any, NamedTuple

import numpy as np


class Dtype(NamedTuple):
    """A row of the table.

    Attributes:
        bits: The size of one element.
        long_name: The name in NumPy, PyTorch, JAX and MLX. Empty for a quantized dtype.
        stored_as: The NumPy dtype that holds the elements. Empty for a quantized dtype.
        mantissa_bits: The stored bits of a float's mantissa. 0 for integers and quantized dtypes.
        block: The number of elements that share a scale. 0 unless the dtype is quantized.
    """

    bits: int
    long_name: str = ""
    stored_as: str = ""
    mantissa_bits: int = 0
    block: int = 0

    @property
    def is_in_numpy(self) -> bool:
        """False for quantized dtypes, and for bfloat16, whose bits NumPy holds as integers."""
        return bool(self.long_name) and self.long_name == self.stored_as


# Each key is the name of a gf_dtype, without "GF_" and in lower case.
DTYPES = {
    "f32": Dtype(32, "float32", "float32", mantissa_bits=23),
    "f64": Dtype(64, "float64", "float64", mantissa_bits=52),
    "f16": Dtype(16, "float16", "float16", mantissa_bits=10),
    "bf16": Dtype(16, "bfloat16", "uint16", mantissa_bits=7),
    "i32": Dtype(32, "int32", "int32"),
    "i64": Dtype(64, "int64", "int64"),
    "i8_block": Dtype(8, block=2048),
    "i4_block": Dtype(4, block=128),
}

QUANTIZED = tuple(name for name, row in DTYPES.items() if row.block)
NUMPY: dict[str, np.dtype[Any]] = {
    name: np.dtype(row.stored_as) for name, row in DTYPES.items() if row.stored_as
}
NAME_OF_NUMPY: dict[np.dtype[Any], str] = {dtype: name for name, dtype in NUMPY.items()}
