"""Tensor subclasses: the DTensors of FSDP2, and quantized tensors."""

from typing import TYPE_CHECKING, TypeGuard, cast

import torch

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor  # slow to import


def is_sharded(tensor: object) -> TypeGuard["DTensor"]:
    return hasattr(tensor, "full_tensor")


def is_opaque(tensor: torch.Tensor) -> bool:
    """True for tensors with a format of their own, such as 8-bit weights with their scales."""
    return hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor)


def inner_tensors(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Returns the tensors that an opaque tensor consists of."""
    assert hasattr(tensor, "__tensor_flatten__")
    names, _ = tensor.__tensor_flatten__()
    return [getattr(tensor, name) for name in names]


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a DTensor, or any other tensor itself."""
    if is_sharded(tensor):
        return cast("DTensor", tensor.detach()).to_local()
    return tensor
