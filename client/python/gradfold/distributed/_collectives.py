"""The collectives of torch.distributed, as segments for the communicator.

Tensors may be on any device and have any strides. Inputs and outputs may share memory. Ranks are
numbered within the group.

A function that returns a `Finish` only submits its collective. Calling the result waits for it, and
writes the outputs. The other functions need several collectives, and wait themselves.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch

from gradfold._client.communicator import ALL_RANKS, Reduction, Segment
from gradfold._torch_utils.memory import memory_of
from gradfold._torch_utils.streams import has_streams, on_host, side_streams, started, upload
from gradfold.distributed import _arithmetic
from gradfold.distributed._compression import Bucket
from gradfold.distributed._group import Group, Pending
from gradfold.distributed._watchdog import Failure

Tensors = Sequence[torch.Tensor]
Finish = Callable[[], None]
COMPARED_BYTES = 256 << 10  # a larger broadcast compares hashes of chunks of this size


class Operation(NamedTuple):
    name: str  # "SUM", "MAX", ...
    factor: float | torch.Tensor | None = None  # by which each rank multiplies its input first


def _on_host(tensors: Tensors) -> list[torch.Tensor]:
    """Waits once for all tensors of a device."""
    hosts, copy = on_host(tensors)
    copy.wait()
    return hosts


def _is_plain(tensor: torch.Tensor) -> bool:
    """True if the elements lie in order at data_ptr(), in the memory of the host."""
    return (
        type(tensor) is torch.Tensor
        and tensor.is_cpu
        and tensor.is_contiguous()
        and not (tensor.is_conj() or tensor.is_neg())
    )


def flat(tensor: torch.Tensor) -> torch.Tensor:
    """The elements on the CPU, without a copy if they lie there in order."""
    if not _is_plain(tensor):
        tensor = _on_host([tensor])[0].detach().cpu().resolve_conj().resolve_neg().contiguous()
    if type(tensor) is not torch.Tensor and tensor.numel():  # its data_ptr() may mean nothing
        return torch.from_numpy(memory_of(tensor.view(-1))).view(tensor.dtype)
    return tensor.detach().as_strided((tensor.numel(),), (1,))  # one element can have any stride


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
    targets: Sequence[int],
    output: torch.Tensor,
) -> Finish:
    """Reduces each input for its target. This rank is the target of at most one."""
    tensors = [flat(tensor) for tensor in (_on_host(inputs) if len(inputs) > 1 else inputs)]
    if operation.factor is not None:
        factor = flat(operation.factor) if torch.is_tensor(operation.factor) else operation.factor
        tensors = [(tensor * factor).to(tensor.dtype) for tensor in tensors]
    if tensors[0].is_complex():
        tensors = [torch.view_as_real(tensor).view(-1) for tensor in tensors]
    own = next((i for i, rank in enumerate(targets) if rank in (ALL_RANKS, group.me)), None)
    if operation.name in _arithmetic.OTHER_OPERATIONS:
        return _combine(group, call, operation.name, tensors, targets, own, output)

    dtype = tensors[0].dtype
    wide = _arithmetic.summed_as(dtype)
    if wide != dtype:
        tensors = [tensor.to(wide) for tensor in tensors]
    result = tensors[own or 0]  # a single tensor is reduced in place
    if len(tensors) > 1:
        is_direct = output.dtype == wide
        result = _landing(output, tensors) if is_direct else torch.empty_like(result)
    segments = [
        Segment(ALL_RANKS, target, tensor.numel(), tensor.data_ptr(), result.data_ptr())
        for tensor, target in zip(tensors, targets)
    ]
    is_mean = operation.name == "AVG"
    reduction: Reduction = "mean" if is_mean and dtype.is_floating_point else "sum"
    kind = _arithmetic.name_of(wide), reduction
    pending = group.exchange(call, segments, (tensors, result), kind)

    def finish() -> None:
        pending.wait()
        if own is not None:
            is_divided = is_mean and reduction == "sum"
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
    segments = [
        Segment(
            rank, target, tensor.nbytes, tensor.data_ptr(), rows[rank].data_ptr() if rows else 0
        )
        for tensor, target in zip(tensors, targets)
        for rank in group.all
    ]
    pending = group.exchange(call, segments, (tensors, rows))

    def finish() -> None:
        pending.wait()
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
    call = _call("all_reduce", [tensor], f"{bucket.name}.{bucket.version}", bucket.compression)
    mean = flat(tensor)
    return _writing(group.average(call, bucket, mean), [(tensor, mean)])


def _writing(pending: Pending, results: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> Finish:
    def finish() -> None:
        pending.wait()
        for output, data in results:
            write(output, data)

    return finish


def reduce(group: Group, tensor: torch.Tensor, operation: Operation, root: int) -> Finish:
    call = _call("reduce", [tensor], operation.name, _root(group, root))
    return _reduce(group, call, operation, [tensor], [root], tensor)


def reduce_scatter(
    group: Group, output: torch.Tensor, inputs: Tensors, operation: Operation
) -> Finish:
    call = _call("reduce_scatter", inputs, operation.name)
    if len(inputs) == 1:  # which would be reduced in place
        inputs = [flat(inputs[0]).clone()]
    return _reduce(group, call, operation, inputs, group.all, output)


def reduce_scatter_single(
    group: Group, output: torch.Tensor, tensor: torch.Tensor, operation: Operation
) -> Finish:
    rows = flat(tensor).view(len(group.all), output.numel()).unbind()
    return reduce_scatter(group, output, rows, operation)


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
    _gather_rows(group, call, rows, flat(places)).wait()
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
) -> Pending:
    """Takes flat tensors. A rank that is not the target has no rows."""
    segments = [
        Segment(rank, target, row.nbytes, own.data_ptr(), row.data_ptr() if rows else 0)
        for rank, row in enumerate(rows or [own] * len(group.all))
    ]
    return group.exchange(call, segments, (rows, own))


def _gather_numbers(group: Group, call: str, numbers: Sequence[int]) -> list[list[int]]:
    """Returns the lists of all ranks."""
    own = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    rows = [torch.empty_like(own) for _ in group.all]
    _gather_rows(group, call, rows, own).wait()
    return [row.tolist() for row in rows]


def barrier(group: Group, seconds: float | None, devices: Sequence[torch.device]) -> None:
    """Waits for all ranks.

    Args:
        seconds: Another timeout than that of the group.
        devices: Of earlier calls, whose results the script may read after a barrier.
    """
    with side_streams(devices):
        started(devices).wait()
    group.exchange("barrier()", [], None, seconds=seconds).wait()


def broadcast(group: Group, tensor: torch.Tensor, root: int) -> None:
    """A large tensor is compared first, because DDP broadcasts frozen weights with the others."""
    call, data = _call("broadcast", [tensor], _root(group, root)), flat(tensor)
    starts = range(0, data.nbytes, COMPARED_BYTES)
    differs = [[rank != root for rank in group.all]] * len(starts)
    if len(starts) > 1:
        memory = memory_of(data)
        digests = [hashlib.sha256(memory[at : at + COMPARED_BYTES].data).digest() for at in starts]
        own = torch.frombuffer(bytearray().join(d[:16] for d in digests), dtype=torch.uint8)
        rows = host_empty(len(group.all) * len(own)).view(len(group.all), -1)
        _gather_rows(group, call, rows.unbind(), own).wait()
        rows = rows.view(len(group.all), len(starts), -1)
        differs = (rows != rows[root]).any(2).T.tolist()
    segments = [
        Segment(
            root,
            ALL_RANKS,
            min(COMPARED_BYTES, data.nbytes - start),
            data.data_ptr() + start,
            data.data_ptr() + start if ranks[group.me] else 0,
        )
        for start, ranks in zip(starts, differs)
        if any(ranks)
    ]
    group.exchange(call, segments, data).wait()
    if any(segment.recv for segment in segments):
        write(tensor, data)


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
    pending = _gather_rows(group, _call("all_gather", [tensor] * size), rows, own)
    return _writing(pending, [(output, whole)])


def gather(group: Group, outputs: Tensors, tensor: torch.Tensor, root: int) -> Finish:
    call, own = _call("gather", [tensor], _root(group, root)), flat(tensor)
    rows = [_landing(output, [own]) for output in outputs]
    return _writing(_gather_rows(group, call, rows, own, root), zip(outputs, rows))


def scatter(group: Group, output: torch.Tensor, inputs: Tensors, root: int) -> Finish:
    rows = [flat(tensor) for tensor in _on_host(inputs)]
    own = _landing(output, rows)
    segments = [
        Segment(root, rank, own.nbytes, rows[rank].data_ptr() if rows else 0, own.data_ptr())
        for rank in group.all
    ]
    call = _call("scatter", [output], _root(group, root))
    return _writing(group.exchange(call, segments, (rows, own)), [(output, own)])


def all_to_all(group: Group, outputs: Tensors, inputs: Tensors) -> None:
    """The ranks tell each other their sizes first."""
    call, size = f"all_to_all({str(inputs[0].dtype)[6:]})", len(group.all)
    table = _gather_numbers(group, call, [tensor.nbytes for tensor in (*inputs, *outputs)])
    pairs = [(source, (source + shift) % size) for shift in group.all for source in group.all]
    for source, target in sorted(pairs):
        sent, expected = table[source][target], table[target][size + source]
        if sent != expected:
            raise Failure(
                f"cannot finish {call}: {group.members.describe(source)} sends {sent} "
                f"bytes to {group.members.describe(target)}, which expects {expected}"
            )
    sent_rows = [flat(tensor) for tensor in _on_host(inputs)]
    rows = [_landing(output, sent_rows) for output in outputs]
    segments = [
        Segment(s, t, table[s][t], sent_rows[t].data_ptr(), rows[s].data_ptr()) for s, t in pairs
    ]
    _writing(group.exchange(call, segments, (sent_rows, rows)), zip(outputs, rows))()
