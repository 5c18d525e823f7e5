"""The memory of tensors as NumPy arrays of bytes."""

import types

import numpy as np
import torch
from numpy.typing import NDArray

Bytes = NDArray[np.uint8]


def memory_of(flat: torch.Tensor) -> Bytes:
    """Returns a writable view of a 1-D CPU tensor, which keeps the tensor alive.

    After Tensor.numpy(), the script could never resize its tensor again.
    """
    data = flat.view(torch.uint8)
    if type(data) is not torch.Tensor or data.device.type != "cpu" or not data.data_ptr():
        return np.asarray(data.numpy())  # the tensor is empty, or PyTorch says what is wrong
    interface = {
        "version": 3,
        "typestr": "|u1",
        "data": (data.data_ptr(), False),
        "shape": tuple(data.shape),
        "strides": data.stride(),
    }
    return np.asarray(types.SimpleNamespace(tensor=data, __array_interface__=interface))
