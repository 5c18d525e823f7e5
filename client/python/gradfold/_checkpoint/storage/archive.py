"""The format of checkpoint files, and of snapshots in memory.

    magic | length of the index | checksum of the index | index | blobs

The index is JSON: the manifest of the whole checkpoint, and the names of the blobs in this archive.
The header is written last. So an archive whose writer has died is never taken for a complete one.

The magic has the number of the format. That number also covers the blobs and the launcher's record.
If an earlier release could not read a change, raise the number, and keep reading published formats.
"""

import json
import mmap
import os
import re
import secrets
import struct
import weakref
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import xxhash
from numpy.typing import NDArray

from gradfold._checkpoint.storage.manifest import Manifest, blob_name, size_of
from gradfold._version import VERSION

Bytes = NDArray[np.uint8]

_FORMAT = 1
_MAGIC = b"gradfold ckpt%2d\n" % _FORMAT
_ANY_MAGIC = re.compile(rb"gradfold ckpt ?\d+\n")
_INCOMPLETE = b"being written\n"
_HEADER = struct.Struct("<16sQ16s")
_ALIGNMENT = 64  # alignment of blobs in bytes, the same as for PyTorch's own tensors
_COPIED_BYTES = 64 << 10  # a smaller blob is not worth a view
_MAP_NORESERVE = 0x4000  # the mapping may be larger than the memory


class DamagedArchive(Exception):
    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"the checkpoint file '{path}' is damaged: {reason}")


class UnknownFormat(Exception):
    """A later release has written the file. Unlike a damaged file, it must not be replaced."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"cannot read the checkpoint file '{path}': gradfold {VERSION} does not know its "
            "format. Use the release that wrote it, or a later one"
        )


class OlderFormat(Exception):
    """A release before 0.12 has written the checkpoints. They must stay unchanged."""

    def __init__(self, directory: Path) -> None:
        super().__init__(
            f"cannot read the checkpoints in '{directory}': a release of gradfold before 0.12 "
            "wrote them. Use that release, or a different --job, or delete them with "
            "`gradfold checkpoints --delete`"
        )


def _checksum(index: bytes) -> bytes:
    """Depends on the format, so that a damaged number in the magic is no later format."""
    return xxhash.xxh3_128_digest(index, seed=_FORMAT - 1)


def _layout(index_bytes: int, names: Iterable[str]) -> tuple[dict[str, int], int]:
    """Returns the offset of each blob, and the size of the archive."""
    offsets, end = {}, _HEADER.size + index_bytes
    for name in names:
        offsets[name] = end + -end % _ALIGNMENT if size_of(name) else end
        end = offsets[name] + size_of(name)
    return offsets, end


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    rest = memoryview(data)
    while rest:
        written = os.pwrite(descriptor, rest, offset)
        rest, offset = rest[written:], offset + written


def is_blank(path: Path) -> bool:
    """Returns True for a snapshot that was never written, or was discarded."""
    with open(path, "rb") as file:
        return not any(file.read(_HEADER.size))


def make_blank(path: Path) -> None:
    """Keeps the size: truncation would also destroy the private pages of an Archive's views."""
    with open(path, "r+b") as file:
        file.write(bytes(_HEADER.size))


class ArchiveWriter:
    """Overwrites an open file. Blobs can come in any order. Methods raise OSError.

    Args:
        mapping: Of the file's start. A copy into memory that is mapped takes half of the time.
        archive_id: By default a random one.
    """

    def __init__(
        self,
        descriptor: int,
        manifest: Manifest,
        names: Iterable[str],
        mapping: mmap.mmap | None = None,
        archive_id: str = "",
    ) -> None:
        self.id = archive_id or secrets.token_hex(4)
        self._descriptor = descriptor
        self._mapping = mapping
        names = list(names)
        index = json.dumps({"id": self.id, "manifest": manifest.to_json(), "blobs": names}).encode()
        self._header = _HEADER.pack(_MAGIC, len(index), _checksum(index))
        self._offsets, _ = _layout(len(index), names)
        write_at(descriptor, _HEADER.pack(_INCOMPLETE, 0, b"") + index, 0)

    def write(self, name: str, start: int, data: Bytes) -> None:
        offset = self._offsets[name] + start
        if self._mapping and offset + len(data) <= len(self._mapping):
            self._mapping[offset : offset + len(data)] = data.data
        else:
            write_at(self._descriptor, data.data, offset)

    def finish(self) -> None:
        write_at(self._descriptor, self._header, 0)


class Archive:
    """Reads an archive through a copy-on-write mapping, which needs no memory of its own.

    Attributes:
        size: The bytes in use. A snapshot can be longer.

    Raises:
        DamagedArchive: The header or the index is wrong.
        UnknownFormat: A later release has written the file.
        OSError: The file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with open(path, "rb") as file:
            magic, length, checksum = _HEADER.unpack(file.read(_HEADER.size).ljust(_HEADER.size))
            if not _ANY_MAGIC.fullmatch(magic):
                raise DamagedArchive(path, "it has no header")
            self._mapping = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE | _MAP_NORESERVE)
        encoded = self._mapping[_HEADER.size : _HEADER.size + length]
        is_intact = _checksum(encoded) == checksum
        if magic != _MAGIC:
            raise DamagedArchive(path, "its header is wrong") if is_intact else UnknownFormat(path)
        if not is_intact:
            raise DamagedArchive(path, "its index has a wrong checksum")
        try:
            index = json.loads(encoded)
            self.id = str(index["id"])
            self.manifest = Manifest.from_json(index["manifest"])
            self.offsets, self.size = _layout(length, index["blobs"])
        except (AttributeError, KeyError, TypeError, ValueError):
            raise UnknownFormat(path) from None
        self._views = weakref.WeakValueDictionary[str, Bytes]()

    def verify(self, name: str) -> None:
        """Raises DamagedArchive unless the blob has the checksum of its name."""
        if self.offsets[name] + size_of(name) > len(self._mapping):
            raise DamagedArchive(self.path, "it is too short")
        data = self.view(name)
        if blob_name(xxhash.xxh3_128_hexdigest(data.data), len(data)) != name:
            raise DamagedArchive(self.path, "a tensor has a wrong checksum")

    def view(self, name: str) -> Bytes:
        """Returns a blob for reading at once."""
        return np.frombuffer(self._mapping, np.uint8, size_of(name), self.offsets[name])

    def load(self, name: str) -> Bytes:
        """Returns a blob that the caller may change and keep, once all blobs are loaded."""
        if size_of(name) < _COPIED_BYTES or name in self._views:
            return self.view(name).copy()
        view = self._views[name] = self.view(name)
        return view

    def detach(self) -> None:
        """Makes the loaded blobs that are still in use independent of the archive.

        Most tensors are copied into the model or to a device. But an optimizer on the CPU keeps
        the tensors that it loads, and the next snapshot must not change these.
        """
        for view in list(self._views.values()):
            view[:: mmap.PAGESIZE] += 0  # a write makes the kernel copy the page
            view[-1:] += 0
