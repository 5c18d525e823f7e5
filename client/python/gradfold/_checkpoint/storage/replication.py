"""Moves blobs in chunks: from a device to the host, and from rank to rank.

A blob is a flat uint8 tensor on any device. No function here needs memory for a whole one.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import torch
import xxhash

from gradfold._checkpoint.storage.manifest import blob_name, size_of
from gradfold._checkpoint.storage.placement import Transfers
from gradfold._torch_utils import streams
from gradfold._torch_utils.memory import Bytes, memory_of, read_in_pieces
from gradfold.distributed._own_group import own_group

ROUND_BYTES = 32 << 20  # bytes that a rank sends or receives in one all-to-all

Key = TypeVar("Key")


@dataclass(frozen=True)
class Chunk(Generic[Key]):
    blob: Key
    start: int
    size: int

    def of(self, blobs: Mapping[Key, torch.Tensor]) -> torch.Tensor:
        return blobs[self.blob].narrow(0, self.start, self.size)


def _batches(sizes: Iterable[tuple[Key, int]], max_bytes: int) -> Iterator[list[Chunk[Key]]]:
    batch: list[Chunk[Key]] = []
    free = max_bytes
    for blob, size in sizes:
        start = 0
        while start < size:
            batch.append(Chunk(blob, start, min(free, size - start)))
            start += batch[-1].size
            free -= batch[-1].size
            if free == 0:
                yield batch
                batch, free = [], max_bytes
    if batch:
        yield batch


def _concatenate_on_host(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    sizes = [len(tensor) for tensor in tensors]
    joined = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu")
    with streams.Staging() as staging:
        for target, tensor in zip(joined.split_with_sizes(sizes), tensors, strict=True):
            staging.copy(target, tensor)
    return joined


def _split(batch: list[Chunk[Key]], buffer: torch.Tensor) -> Iterator[tuple[Chunk[Key], Bytes]]:
    return zip(
        batch, map(memory_of, buffer.split_with_sizes([chunk.size for chunk in batch])), strict=True
    )


def read(blobs: Mapping[Key, torch.Tensor]) -> Iterator[tuple[Chunk[Key], Bytes]]:
    """Yields the chunks of each blob in their order. The bytes are valid until the next chunk."""
    for key, blob in blobs.items():
        if blob.is_cpu:
            yield Chunk(key, 0, len(blob)), memory_of(blob)
    on_devices = [(key, len(blob)) for key, blob in blobs.items() if not blob.is_cpu]
    chunks = list(itertools.chain.from_iterable(_batches(on_devices, streams.BUFFER_BYTES)))
    yield from zip(chunks, read_in_pieces(chunk.of(blobs) for chunk in chunks), strict=True)


def names_of(blobs: Sequence[torch.Tensor]) -> list[str]:
    hashers = [xxhash.xxh3_128() for _ in blobs]
    for chunk, data in read(dict(enumerate(blobs))):
        hashers[chunk.blob].update(data.data)
    return [
        blob_name(hasher.hexdigest(), len(blob))
        for hasher, blob in zip(hashers, blobs, strict=True)
    ]


def exchange(
    transfers: Transfers, blobs: Mapping[str, torch.Tensor]
) -> Iterator[tuple[Chunk[str], Bytes]]:
    """Sends this rank's blobs, and yields what it receives. All ranks must exhaust the iterator."""
    if not transfers:
        return
    group = own_group()
    me, ranks = group.rank, range(group.size)
    partners = max(len(set(side)) for side in zip(*transfers, strict=True))
    queues = [
        _batches(((name, size_of(name)) for name in names), ROUND_BYTES // partners)
        for names in transfers.values()
    ]
    for batches in itertools.zip_longest(*queues):
        by_pair = dict(zip(transfers, batches, strict=True))
        outgoing = [by_pair.get((me, rank)) or [] for rank in ranks]
        incoming = [by_pair.get((rank, me)) or [] for rank in ranks]
        inputs = [_concatenate_on_host([chunk.of(blobs) for chunk in batch]) for batch in outgoing]
        outputs = [
            torch.empty(sum(chunk.size for chunk in batch), dtype=torch.uint8, device="cpu")
            for batch in incoming
        ]
        group.all_to_all(outputs, inputs)
        for batch, output in zip(incoming, outputs, strict=True):
            yield from _split(batch, output)
