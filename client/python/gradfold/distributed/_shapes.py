"""Notices tensors of the right size whose elements would land in the wrong places.

Dimensions of 1 do not change the order of the elements, so no comparison counts them. A tensor is
*flat* if it has at most one other dimension.
"""

from collections.abc import Sequence

import numpy
import torch
import xxhash

from gradfold.distributed._work import span_of

Shape = list[int]  # without dimensions of 1; empty for a flat tensor


def _significant(sizes: Sequence[int]) -> Shape:
    shape = [size for size in sizes if size != 1]
    return shape if len(shape) > 1 and 0 not in shape else []


def of(tensor: torch.Tensor) -> Shape:
    return _significant(tensor.shape)


def of_part(whole: torch.Tensor, count: int) -> Shape:
    """The shape of each of `count` tensors whose stack or concatenation is `whole`. If its rows
    cannot be divided so, returns the shape of `whole`, which fits only a flat part."""
    shape = of(whole)
    if shape and shape[0] % count == 0:
        return _significant([shape[0] // count, *shape[1:]])
    return shape


def hash_of(tensor: torch.Tensor) -> int:
    """Stands for a shape in messages to other ranks. Fits into an int64, and is 0 if flat."""
    shape = of(tensor)
    return xxhash.xxh3_64_intdigest(str(shape).encode()) >> 1 if shape else 0


def conflict(first: Shape | int, second: Shape | int) -> bool:
    """Takes two shapes, or two hashes. A flat tensor fits any shape."""
    return bool(first and second and first != second)


def check_fit(name: str, tensors: Sequence[torch.Tensor], part: torch.Tensor, count: int) -> None:
    """Raises ValueError unless each tensor consists of `count` tensors like `part`."""
    for tensor in tensors:
        if conflict(of_part(tensor, count), of(part)):
            parts = f"{count} tensors" if count > 1 else "one"
            raise ValueError(
                f"cannot start {name}: a tensor of the shape {list(tensor.shape)} does not fit "
                f"{parts} of the shape {list(part.shape)}. Use matching shapes, or a flat tensor"
            )


def check_separate(name: str, outputs: Sequence[torch.Tensor]) -> None:
    """Raises ValueError if two outputs share memory, because one result would be lost."""
    filled = [output for output in outputs if output.numel()]
    is_shared = len(set(map(id, filled))) < len(filled)
    for device in {output.device for output in filled}:
        # The addresses of a subclass are unknown, so its span begins at 0.
        is_shared |= _overlap([t for t in filled if t.device == device and span_of(t)[0]])
    if is_shared:
        raise ValueError(
            f"cannot start {name}: two of its outputs share memory, as in `[tensor] * n`. Create "
            "a separate tensor for each output"
        )


def _overlap(tensors: Sequence[torch.Tensor]) -> bool:
    """Strided tensors can interleave without sharing an element, as the columns of a matrix do.
    So tensors whose spans intersect form a run, which is then compared byte by byte."""
    runs: list[list[torch.Tensor]] = []
    run_end = 0.0
    for tensor in sorted(tensors, key=span_of):
        start, end = span_of(tensor)
        if start >= run_end:
            runs.append([])
        runs[-1].append(tensor)
        run_end = max(run_end, end)
    return any(_share_a_byte(run) for run in runs if len(run) > 1)


def _share_a_byte(tensors: Sequence[torch.Tensor]) -> bool:
    """The first tensor has the lowest address."""
    start, end = tensors[0].data_ptr(), max(span_of(tensor)[1] for tensor in tensors)
    is_taken = numpy.zeros(int(end) - start, bool)
    for tensor in tensors:
        width = tensor.element_size()
        strides = [stride * width for stride in tensor.stride()]
        marks = numpy.lib.stride_tricks.as_strided(
            is_taken[tensor.data_ptr() - start :], (*tensor.shape, width), (*strides, 1)
        )
        if marks.any():
            return True
        marks[...] = True
    return False
