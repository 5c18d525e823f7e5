"""Gradients that are tensors of PyTorch, without a conversion or a wait for each tensor.

This module imports PyTorch only if the program has given it a tensor of a device.
"""

import sys
from typing import Any


def _is_dense(leaf: Any) -> bool:
    """Subclasses are omitted, because they may keep their values in a different way."""
    torch = sys.modules.get("torch")
    return (
        torch is not None
        and isinstance(leaf, torch.Tensor)
        and type(leaf) in (torch.Tensor, torch.nn.Parameter)
        and leaf.layout == torch.strided
    )


def _is_on_device(leaf: Any) -> bool:
    return _is_dense(leaf) and not (leaf.is_cpu or leaf.is_meta or leaf.is_quantized)


def to_host(leaves: list[Any]) -> list[Any]:
    """Replaces the tensors of devices by copies on the host, with one wait for each 32 MiB."""
    on_device = [leaf for leaf in leaves if _is_on_device(leaf)]
    if not on_device:
        return leaves
    from gradfold._torch_utils import streams

    copies = iter(streams.on_host(on_device))
    return [next(copies) if _is_on_device(leaf) else leaf for leaf in leaves]


def to_devices(means: list[Any], likes: list[Any]) -> list[Any]:
    """Moves each tensor to the device of its entry in `likes`, with one wait for each 32 MiB."""
    torch = sys.modules.get("torch")
    if torch is None or all(not isinstance(like, torch.Tensor) or like.is_cpu for like in likes):
        return means
    from gradfold._torch_utils import streams

    moved = list(means)
    with streams.Staging() as staging:
        for number, (mean, like) in enumerate(zip(means, likes)):
            if mean is not None and isinstance(like, torch.Tensor) and not like.is_cpu:
                moved[number] = torch.empty_like(mean, device=like.device)
                staging.copy(moved[number], mean)
    return moved


def address_of(leaf: Any, shape: tuple[int, ...], dtype: Any) -> int:
    """Returns the address of a host tensor's bytes, or 0 if the leaf needs a conversion."""
    is_ready = (
        _is_dense(leaf)
        and leaf.dtype is dtype
        and leaf.shape == shape
        and leaf.is_cpu
        and leaf.is_contiguous()
        and not leaf.is_neg()
    )
    return int(leaf.data_ptr()) if is_ready else 0
