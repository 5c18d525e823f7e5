"""Tensors of which each process has a shard: the DTensors of FSDP2. Other tensors pass through."""

from typing import Any


def is_sharded(tensor: Any) -> bool:
    return hasattr(tensor, "full_tensor")


def is_opaque(tensor: Any) -> bool:
    """True for tensors with a format of their own, such as 8-bit weights with their scales."""
    return hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor)


def local(tensor: Any) -> Any:
    """The shard of this process."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor
