"""Tensors of which each process has a shard: the DTensors of FSDP2. Other tensors pass through."""

import importlib
from typing import Any

import torch


def is_sharded(tensor: Any) -> bool:
    return hasattr(tensor, "full_tensor")


def is_opaque(tensor: Any) -> bool:
    """True for tensors with a format of their own, such as 8-bit weights with their scales."""
    return hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor)


def local(tensor: Any) -> Any:
    """The shard of this process."""
    return tensor.detach().to_local() if is_sharded(tensor) else tensor


def whole(value: Any) -> Any:
    """Collects shards in host memory, also in dictionaries. All processes must make this call."""
    if type(value) is dict:
        return {key: whole(item) for key, item in value.items()}
    return value.detach().full_tensor().cpu() if is_sharded(value) else value


def shard_like(value: Any, parameter: Any) -> Any:
    """Shards a tensor that has the shape of a sharded parameter. Needs no other process."""
    if not (is_sharded(parameter) and type(value) is torch.Tensor and
            value.shape == parameter.shape):
        return value
    tensors = importlib.import_module("torch.distributed.tensor")  # PyTorch 1 has no such module
    return tensors.distribute_tensor(value.to(parameter.device), parameter.device_mesh,
                                     parameter.placements, src_data_rank=None)
