"""Puts and reads of keys, as operations."""

import ctypes

from gradfold._client.ffi import gf_keys, lib
from gradfold._client.operation import Operation

KEYS_PART = "keys"  # the helper part that has the keys of a whole job

Values = dict[str, tuple[int, bytes | None]]  # {key: (version, value)}


def key_bytes(key: str) -> bytes:
    """The library would silently cut a key at a NUL."""
    if "\0" in key:
        raise ValueError(f"cannot use the key {key!r}: it contains a NUL")
    return key.encode()


class Put(Operation[int]):
    def _read_result(self) -> int:
        version = ctypes.c_uint64()
        lib.gf_op_put_result(self._handle, version)
        return version.value


class Read(Operation[tuple[int, Values]]):
    def _read_result(self) -> tuple[int, Values]:
        pointer = ctypes.POINTER(gf_keys)()
        lib.gf_op_read_result(self._handle, pointer)
        try:
            keys = pointer.contents
            return keys.version, {
                one.key.decode(errors="replace"): (
                    one.version,
                    ctypes.string_at(one.value, one.bytes) if one.value else None,
                )
                for one in keys.list[: keys.n]
            }
        finally:
            lib.gf_keys_free(pointer)
