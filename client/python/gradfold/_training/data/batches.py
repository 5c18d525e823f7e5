"""The leaves of a batch, whatever containers the script has chosen, and what follows from them."""

import copy
import dataclasses
from collections.abc import Iterator, Mapping

import numpy as np
import torch
import xxhash

Batch = object  # only the script knows its structure


def leaves_of(batch: Batch) -> Iterator[object]:
    """Yields all that is no mapping, list, tuple or dataclass, in the same order on all workers."""
    if isinstance(batch, Mapping):
        for key in sorted(batch, key=str):
            yield from leaves_of(batch[key])
    elif isinstance(batch, (list, tuple)):
        for child in batch:
            yield from leaves_of(child)
    elif dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        yield from leaves_of(getattr(batch, "__dict__", {}))
    else:
        yield batch


def floats_of(batch: Batch) -> Iterator[torch.Tensor]:
    """Yields the dense leaves with floating-point numbers, as tensors."""
    for leaf in leaves_of(batch):
        if isinstance(leaf, torch.Tensor):
            is_dense = leaf.layout == torch.strided and not leaf.is_nested
            if is_dense and (leaf.is_floating_point() or leaf.is_complex()):
                yield leaf
        elif isinstance(leaf, (float, np.ndarray, np.floating)):
            if np.asarray(leaf).dtype.kind == "f":
                yield torch.from_numpy(np.array(leaf, np.float64))


def add_to_checksum(hasher: xxhash.xxh32, batch: Batch, with_floats: bool) -> None:
    """Machines may round differently when they make floats. So between them, only shapes count."""
    for leaf in leaves_of(batch):
        if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biuf":
            leaf = torch.tensor(leaf.copy())
        if isinstance(leaf, (str, int)):
            hasher.update(repr(leaf).encode())
        if not isinstance(leaf, torch.Tensor):
            continue
        hasher.update(repr(tuple(leaf.shape)).encode())
        has_floats = leaf.is_floating_point() or leaf.is_complex()
        if (with_floats or not has_floats) and not leaf.is_sparse:
            elements = leaf.detach().cpu().contiguous().reshape(-1)
            hasher.update(elements.view(torch.uint8).numpy().data)


def checksum_of(batch: Batch, with_floats: bool = True) -> int:
    hasher = xxhash.xxh32()
    add_to_checksum(hasher, batch, with_floats)
    return hasher.intdigest()


def copy_of(batch: Batch) -> Batch:
    """deepcopy() alone would lose pinned memory, and copy the whole storage of a view."""
    copies: dict[int, object] = {}
    # The tensors stay alive until the end, so that their ids stay unique.
    tensors = [leaf for leaf in leaves_of(batch) if isinstance(leaf, torch.Tensor)]
    for tensor in tensors:
        if tensor.is_cpu and tensor.is_pinned():
            copies[id(tensor)] = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
        elif not (tensor.requires_grad and tensor.is_leaf):
            copies[id(tensor)] = tensor.clone()
    return copy.deepcopy(batch, copies)
