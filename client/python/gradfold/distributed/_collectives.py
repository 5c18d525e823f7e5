"""The collectives of torch.distributed, made of Group.move() and Group.reduce().

Tensors may be on any device and have any strides. Results are written at the end, so inputs and
outputs may share memory. Ranks are numbered within the group.
"""

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

import torch

from gradfold._torch_utils.streams import has_streams, on_host, side_streams, started, upload
from gradfold.distributed._error_feedback import Bucket
from gradfold.distributed._hierarchical import Chunk, Group, bytes_of, typed
from gradfold.distributed._watchdog import Failure

Tensors = Sequence[torch.Tensor]
COMPARED_BYTES = 256 << 10  # a larger broadcast compares hashes of chunks of this size


class Operation(NamedTuple):
    name: str  # "SUM", "MAX", ...
    factor: float | torch.Tensor | None = None  # by which each rank multiplies its input first


def _on_host(tensors: Tensors) -> list[torch.Tensor]:
    """Waits once for all tensors of a device."""
    hosts, copy = on_host(tensors)
    copy.wait()
    return hosts


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """The elements on the CPU, without a copy if they lie there in order."""
    elements = _on_host([tensor])[0].detach().cpu().resolve_conj().resolve_neg().contiguous()
    return elements.as_strided((elements.numel(),), (1,))  # one element can have any stride


def raw(tensor: torch.Tensor) -> torch.Tensor:
    return torch.from_numpy(bytes_of(flat(tensor)))


def write(tensor: torch.Tensor, data: torch.Tensor) -> None:
    """Copies the bytes of a flat tensor. `.data` keeps the version counter, as gloo does."""
    # The data may lie in the tensor already. copy_() raises then, if the two have other strides.
    is_in_place = (
        tensor.device == data.device
        and tensor.data_ptr() == data.data_ptr()
        and tensor.is_contiguous()
        and tensor.nbytes == data.nbytes
    )
    if (tensor.numel() or data.numel()) and not is_in_place:
        upload(tensor.data, data.view(torch.uint8).view(tensor.dtype).view(tensor.shape))
        if has_streams(tensor.device):  # the script may free the tensor before the copy ends
            tensor.record_stream(torch.accelerator.current_stream(tensor.device))


def _call(name: str, tensors: Tensors, *details: object) -> str:
    """The text of a call, such as "all_reduce(float32[8], SUM)"."""
    texts = [f"{str(tensor.dtype)[6:]}[{tensor.numel()}]" for tensor in tensors]
    if len(texts) > 1 and len(set(texts)) == 1:
        texts = [f"{len(texts)} x {texts[0]}"]
    return f"{name}({', '.join([*texts, *map(str, details)])})"


def _root(group: Group, rank: int) -> str:
    return f"root {group.members.ranks[rank]}"


# -- Reductions -----------------------------------------------------------------------------------


def _reduce(
    group: Group,
    call: str,
    operation: Operation,
    inputs: Tensors,
    targets: Sequence[Sequence[int]],
    output: torch.Tensor,
) -> None:
    tensors = [flat(tensor) for tensor in _on_host(inputs)]
    if operation.factor is not None:
        factor = flat(operation.factor) if torch.is_tensor(operation.factor) else operation.factor
        tensors = [(tensor * factor).to(tensor.dtype) for tensor in tensors]
    tensors = [
        torch.view_as_real(tensor).view(-1) if tensor.is_complex() else tensor for tensor in tensors
    ]
    for result in group.reduce(call, operation.name, tensors, targets).values():
        write(output, result)


def all_reduce(group: Group, tensor: torch.Tensor, operation: Operation) -> None:
    if tensor.is_sparse:
        _all_reduce_sparse(group, tensor, operation)
    else:
        _reduce(
            group,
            _call("all_reduce", [tensor], operation.name),
            operation,
            [tensor],
            [group.all],
            tensor,
        )


def average(group: Group, tensor: torch.Tensor, bucket: Bucket) -> None:
    call = _call("all_reduce", [tensor], f"{bucket.name}.{bucket.version}", bucket.compression)
    write(tensor, group.average(call, bucket, flat(tensor)))


def reduce(group: Group, tensor: torch.Tensor, operation: Operation, root: int) -> None:
    _reduce(
        group,
        _call("reduce", [tensor], operation.name, _root(group, root)),
        operation,
        [tensor],
        [[root]],
        tensor,
    )


def reduce_scatter(
    group: Group, output: torch.Tensor, inputs: Tensors, operation: Operation
) -> None:
    _reduce(
        group,
        _call("reduce_scatter", inputs, operation.name),
        operation,
        inputs,
        [[rank] for rank in group.all],
        output,
    )


def reduce_scatter_single(
    group: Group, output: torch.Tensor, tensor: torch.Tensor, operation: Operation
) -> None:
    rows = flat(tensor).view(len(group.all), output.numel()).unbind()
    reduce_scatter(group, output, rows, operation)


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
    rows = _gather_bytes(group, call, places, [8 * count for (count,) in counts])
    union = torch.unique(torch.cat([typed(row, torch.int64) for row in rows]))
    values = own.values().new_zeros((len(union), *own.shape[len(shape) :]))
    values[torch.searchsorted(union, places)] = own.values()
    _reduce(group, call, operation, [values], [group.all], values)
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


def _gather_bytes(
    group: Group, call: str, tensor: torch.Tensor, lengths: Sequence[int]
) -> list[torch.Tensor]:
    chunks = [Chunk([rank], group.all, length) for rank, length in enumerate(lengths)]
    return list(group.move(call, chunks, {group.me: raw(tensor)}).values())


def _gather_numbers(group: Group, call: str, numbers: Sequence[int]) -> list[list[int]]:
    """Returns the lists of all ranks."""
    mine = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    return [
        row.view(torch.int64).tolist()
        for row in _gather_bytes(group, call, mine, [mine.nbytes] * len(group.all))
    ]


def barrier(group: Group, seconds: float | None, devices: Sequence[torch.device]) -> None:
    """Waits for all ranks.

    Args:
        seconds: Another timeout than that of the group.
        devices: Of earlier calls, whose results the script may read after a barrier.
    """
    with side_streams(devices):
        started(devices).wait()
    usual = group.seconds
    if seconds is not None:
        group.seconds = seconds
    try:
        group.move("barrier()", [], {})
    finally:
        group.seconds = usual


def broadcast(group: Group, tensor: torch.Tensor, root: int) -> None:
    """A large tensor is compared first, because DDP broadcasts frozen weights with the others."""
    call, data = _call("broadcast", [tensor], _root(group, root)), raw(tensor)
    parts = torch.split(data, COMPARED_BYTES)
    targets = [[rank for rank in group.all if rank != root]]
    if len(parts) > 1:
        digests = b"".join(hashlib.sha256(part.numpy().data).digest()[:16] for part in parts)
        own = torch.frombuffer(bytearray(digests), dtype=torch.uint8)
        gathered = _gather_bytes(group, call, own, [len(digests)] * len(group.all))
        rows = torch.stack(gathered).view(len(group.all), len(parts), -1)
        targets = [differs.nonzero().view(-1).tolist() for differs in (rows != rows[root]).any(2).T]
    received = group.move(
        call,
        [Chunk([root] if to else [], to, len(part)) for part, to in zip(parts, targets)],
        dict(enumerate(parts)),
    )
    for i, part in received.items():
        parts[i].copy_(part)
    if received and (data.data_ptr() != tensor.data_ptr() or tensor.device.type != "cpu"):
        write(tensor, data)


def all_gather(group: Group, outputs: Tensors, tensor: torch.Tensor) -> None:
    rows = _gather_bytes(
        group,
        _call("all_gather", outputs),
        flat(tensor).clone(),
        [output.nbytes for output in outputs],
    )
    for output, row in zip(outputs, rows):
        write(output, row)


def all_gather_single(group: Group, output: torch.Tensor, tensor: torch.Tensor) -> None:
    size = len(group.all)
    call = _call("all_gather", [tensor] * size)
    write(output, torch.cat(_gather_bytes(group, call, tensor, [tensor.nbytes] * size)))


def gather(group: Group, outputs: Tensors, tensor: torch.Tensor, root: int) -> None:
    rows = group.move(
        _call("gather", [tensor], _root(group, root)),
        [Chunk([rank], [root], tensor.nbytes) for rank in group.all],
        {group.me: raw(tensor).clone()},
    )
    for rank, row in rows.items():
        write(outputs[rank], row)


def scatter(group: Group, output: torch.Tensor, inputs: Tensors, root: int) -> None:
    rows = group.move(
        _call("scatter", [output], _root(group, root)),
        [Chunk([root], [rank], output.nbytes) for rank in group.all],
        dict(enumerate(map(raw, _on_host(inputs)))),
    )
    write(output, rows[group.me].clone())


def all_to_all(group: Group, outputs: Tensors, inputs: Tensors) -> None:
    """The ranks tell each other their sizes first."""
    call, size = f"all_to_all({str(inputs[0].dtype)[6:]})", len(group.all)
    table = _gather_numbers(group, call, [tensor.nbytes for tensor in (*inputs, *outputs)])
    pairs = [(source, target) for target in group.all for source in group.all]
    for source, target in pairs:
        sent, expected = table[source][target], table[target][size + source]
        if sent != expected:
            raise Failure(
                f"cannot finish {call}: {group.members.describe(source)} sends {sent} "
                f"bytes to {group.members.describe(target)}, which expects {expected}"
            )
    rows = group.move(
        call,
        [Chunk([source], [target], table[source][target]) for source, target in pairs],
        {
            target * size + group.me: raw(tensor).clone() if target == group.me else raw(tensor)
            for target, tensor in enumerate(_on_host(inputs))
        },
    )
    for output, row in zip(outputs, rows.values()):
        write(output, row)
