"""Tensors of PyTorch on a device, such as a GPU, and their copies on the host.

This module imports PyTorch only if the program has given it a tensor of a device.
"""

from typing import Any

from gradfold._arrays.leaves import is_plain_tensor


def is_on_device(leaf: Any) -> bool:
    """True for a plain tensor whose values are in the memory of a device."""
    return is_plain_tensor(leaf) and not (leaf.is_cpu or leaf.is_meta or leaf.is_quantized)


def has_streams(leaf: Any) -> bool:
    """True for a tensor on a device that copies through pinned memory."""
    if not is_on_device(leaf):
        return False
    from gradfold._torch_utils import streams

    return streams.has_streams(leaf.device)


def to_host(leaves: list[Any]) -> list[Any]:
    """Replaces the tensors of devices by copies on the host, with one wait for each 32 MiB."""
    on_device = [leaf for leaf in leaves if is_on_device(leaf)]
    if not on_device:
        return leaves
    from gradfold._torch_utils import streams

    copies = iter(streams.on_host(on_device))
    return [next(copies) if is_on_device(leaf) else leaf for leaf in leaves]
