"""The collectives of torch.distributed, as parts that go from ranks to ranks.

Tensors may be on any device and have any strides. Inputs and outputs may share memory. Ranks are
numbered within the group. A contiguous tensor of a device moves in pieces, straight through pinned
buffers. Other tensors of a device, and arithmetic that the server lacks, need a copy on the host.

A function that returns a `Finish` only submits its collective. Calling the result waits for it, and
writes the outputs. The other functions need several collectives, and wait themselves.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
import xxhash

from gradfold._torch_utils import streams
from gradfold._torch_utils.memory import memory_of
from gradfold.distributed import _arithmetic, _shapes
from gradfold.distributed._communicator import ALL_RANKS, Reduction
from gradfold.distributed._compression import Bucket
from gradfold.distributed._group import Group
from gradfold.distributed._pieces import Finish, Part, transfer
from gradfold.distributed._watchdog import Failure

Tensors = Sequence[torch.Tensor]
COMPARED_BYTES = 256 << 10  # a larger broadcast compares hashes of chunks of this size


class Operation(NamedTuple):
    name: str  # "SUM", "MAX", ...
    # Each rank first multiplies its input by this factor.
    factor: float | torch.Tensor | None = None


def _is_plain(tensor: torch.Tensor) -> bool:
    """True if the elements lie in order at data_ptr(), where a piece can get them."""
    return (
        type(tensor) in (torch.Tensor, torch.nn.Parameter)
        and (tensor.is_cpu or streams.has_streams(tensor.device))
        and tensor.is_contiguous()
        and not (tensor.is_conj() or tensor.is_neg())
    )


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """The elements in order: a view if they lie so in memory, else a copy on the host.

    `.data` keeps the version counter when the view is written, as gloo does."""
    if not _is_plain(tensor):
        tensor = streams.on_host([tensor])[0].detach().resolve_conj().resolve_neg().contiguous()
        # data_ptr() of a subclass may mean nothing.
        if type(tensor) is not torch.Tensor and tensor.numel():
            return torch.from_numpy(memory_of(tensor.view(-1))).view(tensor.dtype)
    return tensor.data.as_strided((tensor.numel(),), (1,))  # one element can have any stride


def flat_on_host(tensor: torch.Tensor) -> torch.Tensor:
    return streams.on_host([flat(tensor)])[0]


def host_empty(length: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    return torch.empty(length, dtype=dtype, device="cpu")


def _landing(output: torch.Tensor, inputs: Tensors) -> torch.Tensor:
    """Returns a flat tensor for a result: the output itself, unless that would overwrite inputs."""
    if _is_plain(output):
        start, end = output.data_ptr(), output.data_ptr() + output.nbytes
        if not any(start - tensor.nbytes < tensor.data_ptr() < end for tensor in inputs):
            return flat(output)
    return host_empty(output.numel(), output.dtype)


def write(tensor: torch.Tensor, data: torch.Tensor) -> None:
    """Copies the bytes of a flat tensor. `.data` keeps the version counter, as gloo does."""
    # The data may lie in the tensor already. copy_() raises then, if the two have different
    # strides.
    is_in_place = (
        tensor.device == data.device
        and tensor.data_ptr() == data.data_ptr()
        and tensor.is_contiguous()
        and tensor.nbytes == data.nbytes
    )
    if (tensor.numel() or data.numel()) and not is_in_place:
        values = data.view(torch.uint8).view(tensor.dtype).view(tensor.shape)
        with streams.Staging() as staging:
            staging.copy(tensor.data, values)
        if not data.is_cpu:
            streams.synchronize([data.device])


def _writing(wait: Finish, results: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> Finish:
    def finish() -> None:
        wait()
        for output, data in results:
            write(output, data)

    return finish


def _call(name: str, tensors: Tensors, *details: object, shape: _shapes.Shape | None = None) -> str:
    """The text of a call, such as "all_reduce(float32[2, 4], SUM)". All ranks must have the same.

    Args:
        shape: Replaces the shapes of the tensors.
    """
    shapes = [_shapes.of(tensor) if shape is None else shape for tensor in tensors]
    texts = [
        f"{str(tensor.dtype)[6:]}{sizes or [tensor.numel()]}"
        for tensor, sizes in zip(tensors, shapes)
    ]
    if len(texts) > 1 and len(set(texts)) == 1:
        texts = [f"{len(texts)} x {texts[0]}"]
    return f"{name}({', '.join([*texts, *map(str, details)])})"


def _root(group: Group, rank: int) -> str:
    return f"root {group.topology.ranks[rank]}"


# -- Reductions -----------------------------------------------------------------------------------


def _reduce(
    group: Group,
    call: str,
    operation: Operation,
    inputs: Tensors,
    targets: Sequence[int],
    output: torch.Tensor,
) -> Finish:
    """Reduces each input for its target. This rank is the target of at most one."""
    dtype, is_mean = inputs[0].dtype, operation.name == "AVG"
    is_float = dtype.is_floating_point or dtype.is_complex
    needs_arithmetic = (
        operation.factor is not None
        or operation.name in _arithmetic.OTHER_OPERATIONS
        or (is_mean and not is_float)
        or _arithmetic.summed_as(dtype.to_real()) != dtype.to_real()
    )
    tensors = [flat(tensor) for tensor in inputs]
    if needs_arithmetic:
        tensors = streams.on_host(tensors)
    if (factor := operation.factor) is not None:
        factor = flat_on_host(factor) if isinstance(factor, torch.Tensor) else factor
        tensors = [(tensor * factor).to(tensor.dtype) for tensor in tensors]
    if dtype.is_complex:
        tensors, dtype = [torch.view_as_real(t).view(-1) for t in tensors], dtype.to_real()
    own = next((i for i, rank in enumerate(targets) if rank in (ALL_RANKS, group.me)), None)
    if operation.name in _arithmetic.OTHER_OPERATIONS:
        return _combine(group, call, operation.name, tensors, targets, own, output)

    wide = _arithmetic.summed_as(dtype)
    if wide != dtype:
        tensors = [tensor.to(wide) for tensor in tensors]
    # This tensor is reduced in place if it is the output, or a copy of it.
    result = tensors[own or 0]
    is_in_place = len(inputs) == 1 and inputs[0] is output
    if not is_in_place and result.data_ptr() != output.data_ptr():
        is_direct = output.dtype == wide and not needs_arithmetic
        result = _landing(output, tensors) if is_direct else host_empty(len(result), wide)
    parts = [
        Part(ALL_RANKS, target, tensor.nbytes, tensor, result)
        for tensor, target in zip(tensors, targets)
    ]
    reduction: Reduction = "mean" if is_mean and is_float else "sum"
    wait = transfer(group, call, parts, (wide, reduction))

    def finish() -> None:
        wait()
        if own is not None:
            is_divided = is_mean and not is_float
            total = result.div(len(group.all), rounding_mode="trunc") if is_divided else result
            write(output, total if wide == dtype else total.to(dtype))

    return finish


def _combine(
    group: Group,
    call: str,
    operation: str,
    tensors: Tensors,
    targets: Sequence[int],
    own: int | None,
    output: torch.Tensor,
) -> Finish:
    """The server only adds. So a target gets the tensors of all ranks."""
    rows = [] if own is None else [torch.empty_like(tensors[own]) for _ in group.all]
    parts = [
        Part(rank, target, tensor.nbytes, tensor, rows[rank] if rows else None)
        for tensor, target in zip(tensors, targets)
        for rank in group.all
    ]
    wait = transfer(group, call, parts)

    def finish() -> None:
        wait()
        if rows:
            write(output, _arithmetic.combine(operation, rows))

    return finish


def all_reduce(group: Group, tensor: torch.Tensor, operation: Operation) -> Finish | None:
    if tensor.is_sparse:
        _all_reduce_sparse(group, tensor, operation)
        return None
    call = _call("all_reduce", [tensor], operation.name)
    return _reduce(group, call, operation, [tensor], [ALL_RANKS], tensor)


def average(group: Group, tensor: torch.Tensor, bucket: Bucket) -> Finish:
    name = f"{bucket.name}.{bucket.first_piece}.{bucket.version}"
    call, mean = _call("all_reduce", [tensor], name, bucket.compression), flat(tensor)
    parts = [Part(ALL_RANKS, ALL_RANKS, mean.nbytes, mean, mean)]
    return _writing(transfer(group, call, parts, (mean.dtype, "mean"), bucket), [(tensor, mean)])


def reduce(group: Group, tensor: torch.Tensor, operation: Operation, root: int) -> Finish:
    call = _call("reduce", [tensor], operation.name, _root(group, root))
    return _reduce(group, call, operation, [tensor], [root], tensor)


def reduce_scatter(
    group: Group, output: torch.Tensor, inputs: Tensors, operation: Operation
) -> Finish:
    call = _call("reduce_scatter", inputs, operation.name)
    return _reduce(group, call, operation, inputs, group.all, output)


def reduce_scatter_single(
    group: Group, output: torch.Tensor, tensor: torch.Tensor, operation: Operation
) -> Finish:
    rows = flat(tensor).view(len(group.all), output.numel()).unbind()
    shape = _shapes.of(output) or _shapes.of_part(tensor, len(rows))
    call = _call("reduce_scatter", rows, operation.name, shape=shape)
    return _reduce(group, call, operation, rows, group.all, output)


def _all_reduce_sparse(group: Group, tensor: torch.Tensor, operation: Operation) -> None:
    """The ranks gather their indices, and sum the rows that any of them has."""
    own = tensor.detach().cpu().coalesce()
    shape = own.shape[: own.sparse_dim()]
    call = (
        f"all_reduce(sparse {str(own.dtype)[6:]}{list(own.shape)} with {len(shape)} sparse "
        f"dimensions, {operation.name})"
    )
    places = torch.zeros(own.indices().shape[1], dtype=torch.int64, device="cpu")
    for size, index in zip(shape, own.indices()):
        places = places * size + index
    counts = _gather_numbers(group, call, [len(places)])
    rows = [host_empty(count, torch.int64) for (count,) in counts]
    _gather_rows(group, call, rows, flat(places))()
    union = torch.unique(torch.cat(rows))
    values = own.values().new_zeros((len(union), *own.shape[len(shape) :]))
    values[torch.searchsorted(union, places)] = own.values()
    _reduce(group, call, operation, [values], [ALL_RANKS], values)()
    indices = union.new_empty((len(shape), len(union)))
    for i in reversed(range(len(shape))):
        indices[i], union = union % shape[i], union // shape[i]
    tensor.detach_().copy_(
        torch.sparse_coo_tensor(
            indices,
            values,
            own.shape,
            device=tensor.device,
            is_coalesced=True,
            check_invariants=False,
        )
    )


# -- Bytes ----------------------------------------------------------------------------------------


def _gather_rows(
    group: Group, call: str, rows: Tensors, own: torch.Tensor, target: int = ALL_RANKS
) -> Finish:
    """Takes flat tensors. A rank that is not the target has no rows."""
    parts = [
        Part(rank, target, row.nbytes, own, row if rows else None)
        for rank, row in enumerate(rows or [own] * len(group.all))
    ]
    return transfer(group, call, parts)


def _gather_numbers(group: Group, call: str, numbers: Sequence[int]) -> list[list[int]]:
    """Returns the lists of all ranks."""
    own = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    rows = [torch.empty_like(own) for _ in group.all]
    _gather_rows(group, call, rows, own)()
    return [row.tolist() for row in rows]


def barrier(group: Group, seconds: float | None) -> None:
    """Waits for all ranks. seconds: a timeout that replaces that of the group"""
    group.exchange("barrier()", [], None, seconds=seconds).wait()


def broadcast(group: Group, tensor: torch.Tensor, root: int) -> Finish:
    """A large tensor is compared first, because DDP broadcasts frozen weights with the others.
    This function waits for that comparison.

    PyTorch asks only for equal numbers of elements here, so a flat tensor fits any shape."""
    call = _call("broadcast", [tensor], _root(group, root), shape=[])
    shape = str(_shapes.of(tensor)) if _shapes.of(tensor) else None
    data = flat(tensor).view(torch.uint8)
    chunks = torch.split(data, COMPARED_BYTES)
    differs = [[rank != root for rank in group.all]] * len(chunks)
    if len(chunks) > 1:
        digests = bytearray()
        for piece in torch.split(data, streams.BUFFER_BYTES):  # limits the memory of the host
            for chunk in torch.split(streams.on_host([piece])[0], COMPARED_BYTES):
                digests += xxhash.xxh3_128_digest(memory_of(chunk).data)
        own = torch.frombuffer(digests, dtype=torch.uint8)
        rows = host_empty(len(group.all) * len(own)).view(len(group.all), -1)
        _gather_rows(group, call, rows.unbind(), own)()
        rows = rows.view(len(group.all), len(chunks), -1)
        differs = (rows != rows[root]).any(2).T.tolist()
    parts = [
        Part(root, ALL_RANKS, len(chunk), chunk, chunk if ranks[group.me] else None)
        for chunk, ranks in zip(chunks, differs)
        if any(ranks)
    ]
    count = streams.BUFFER_BYTES // COMPARED_BYTES  # the parts of one piece
    starts = range(0, max(len(parts), 1), count)
    waits = [transfer(group, call, parts[start : start + count], shape=shape) for start in starts]

    def finish() -> None:
        for wait in waits:
            wait()
        if any(part.recv is not None for part in parts):
            write(tensor, data)

    return finish


def all_gather(group: Group, outputs: Tensors, tensor: torch.Tensor) -> Finish:
    own = flat(tensor)
    rows = [_landing(output, [own]) for output in outputs]
    return _writing(
        _gather_rows(group, _call("all_gather", outputs), rows, own), zip(outputs, rows)
    )


def all_gather_single(group: Group, output: torch.Tensor, tensor: torch.Tensor) -> Finish:
    """FSDP2 passes this rank's part of the output as the input."""
    size, own = len(group.all), flat(tensor)
    is_in_place = own.data_ptr() == output.data_ptr() + group.me * own.nbytes
    whole = _landing(output, [] if is_in_place else [own])
    rows = whole.view(size, own.numel()).unbind()
    shape = _shapes.of(tensor) or _shapes.of_part(output, size)
    wait = _gather_rows(group, _call("all_gather", [tensor] * size, shape=shape), rows, own)
    return _writing(wait, [(output, whole)])


def gather(group: Group, outputs: Tensors, tensor: torch.Tensor, root: int) -> Finish:
    call, own = _call("gather", [tensor], _root(group, root)), flat(tensor)
    rows = [_landing(output, [own]) for output in outputs]
    return _writing(_gather_rows(group, call, rows, own, root), zip(outputs, rows))


def scatter(group: Group, output: torch.Tensor, inputs: Tensors, root: int) -> Finish:
    rows = [flat(tensor) for tensor in inputs]
    own = _landing(output, rows)
    parts = [Part(root, rank, own.nbytes, rows[rank] if rows else None, own) for rank in group.all]
    call = _call("scatter", [output], _root(group, root))
    return _writing(transfer(group, call, parts), [(output, own)])


def all_to_all(group: Group, outputs: Tensors, inputs: Tensors) -> None:
    """The ranks tell each other their sizes and shapes first."""
    call, size = f"all_to_all({str(inputs[0].dtype)[6:]})", len(group.all)
    tensors = [*inputs, *outputs]
    numbers = [*(tensor.nbytes for tensor in tensors), *map(_shapes.hash_of, tensors)]
    table = _gather_numbers(group, call, numbers)
    shapes = [row[len(tensors) :] for row in table]
    pairs = [(source, (source + shift) % size) for shift in group.all for source in group.all]
    for source, target in sorted(pairs):
        sent, expected = table[source][target], table[target][size + source]
        if sent != expected:
            raise Failure(
                f"cannot finish {call}: {group.topology.describe(source)} sends {sent} "
                f"bytes to {group.topology.describe(target)}, which expects {expected}"
            )
        if _shapes.conflict(shapes[source][target], shapes[target][size + source]):
            raise Failure(
                f"cannot finish {call}: {group.topology.describe(source)} sends a tensor to "
                f"{group.topology.describe(target)}, which expects another shape"
            )
    sent_rows = [flat(tensor) for tensor in inputs]
    rows = [_landing(output, sent_rows) for output in outputs]
    parts = [Part(s, t, table[s][t], sent_rows[t], rows[s]) for s, t in pairs]
    _writing(transfer(group, call, parts), zip(outputs, rows))()
