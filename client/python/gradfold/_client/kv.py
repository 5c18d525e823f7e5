"""Arguments and results of the key-value store."""

from gradfold._client.ffi import CData, ffi, to_str

KEYS_PART = "keys"  # the internal part that has the keys of a whole job

Values = dict[str, tuple[int, bytes | None]]  # {key: (version, value)}


def key_bytes(key: str) -> bytes:
    """The library would silently cut a key at a NUL."""
    if "\0" in key:
        raise ValueError(f"cannot use the key {key!r}: it contains a NUL")
    return key.encode()


def values_of(keys: CData) -> Values:
    values: Values = {}
    for entry in keys.list[0 : keys.n]:
        value = bytes(ffi.buffer(entry.value, entry.bytes)) if entry.value else None
        values[to_str(entry.key)] = (entry.version, value)
    return values
