"""Loads the C library libgradfold, with the cffi bindings that are generated from its headers."""

import os
from typing import Any

from gradfold._client import _bindings
from gradfold._util import env
from gradfold._version import VERSION

type CData = Any  # an object of cffi, whose members exist only at run time

SONAME = "libgradfold.so.0"

ffi: CData = _bindings.ffi


def _load() -> CData:
    """Opens the library in GRADFOLD_LIBRARY, or else the one in this package or the system's."""
    paths = [os.path.join(os.path.dirname(__file__), "..", SONAME), SONAME]
    if os.environ.get(env.LIBRARY):
        paths = [os.environ[env.LIBRARY]]
    failures = ""
    for path in paths:
        try:
            # Without RTLD_NODELETE, cffi may unload the library at exit while its threads run.
            library = ffi.dlopen(path, os.RTLD_NOW | os.RTLD_NODELETE)
        except OSError as error:
            failures += f"  {error}\n"
        else:
            _check_compatible(library, path)
            return library
    raise ImportError(
        f"cannot load the C library of gradfold:\n{failures}"
        "Install the library with `cmake --install build/release` and `ldconfig`, or set "
        f"GRADFOLD_LIBRARY to its path, for example build/release/client/{SONAME}"
    )


def _check_compatible(library: CData, path: str) -> None:
    for name in ("gf_version", *dir(library)):
        try:
            getattr(library, name)
        except AttributeError, ffi.error:
            raise ImportError(
                f"{path} has no function {name}(): the library is older "
                f"than this package, gradfold {VERSION}"
            ) from None
    version = to_str(library.gf_version())
    if version.split(".")[:2] != VERSION.split(".")[:2]:
        raise ImportError(f"{path} is version {version}, but this package needs {VERSION}")


def to_str(string: CData) -> str:
    return str(ffi.string(string), errors="replace")


def address_of(pointer: CData) -> int:
    return int(ffi.cast("uintptr_t", pointer))


class Struct:
    """A C structure that keeps alive what its fields point to. cffi's own structures do not.

    Args:
        name: The C type.
        keep_alive: Further objects whose memory the structure borrows.
        **fields: Numbers, cffi objects, other Structs, bytes for strings, and None for NULL.
    """

    def __init__(self, name: str, /, keep_alive: object = None, **fields: object):
        values = fields.copy()
        for field, value in fields.items():
            if value is None:
                del values[field]
            elif isinstance(value, bytes):
                values[field] = ffi.new("char[]", value)
            elif isinstance(value, Struct):
                values[field] = value.pointer
        self.pointer: CData = ffi.new(f"{name} *", values)
        self._keep_alive: object = (keep_alive, fields, values)

    @classmethod
    def around(cls, pointer: CData, keep_alive: object) -> Struct:
        """Takes a structure that the caller has filled. This is faster than the constructor."""
        struct = cls.__new__(cls)
        struct.pointer, struct._keep_alive = pointer, keep_alive
        return struct


def to_c(value: object) -> object:
    """Converts a Struct or None to a pointer. Returns other values as they are."""
    if isinstance(value, Struct):
        return value.pointer
    return ffi.NULL if value is None else value


lib = _load()

CODES: dict[str, int] = {  # "f32": GF_F32, and so on
    name.removeprefix("GF_").lower(): code
    for code, name in sorted(ffi.typeof("gf_dtype").elements.items())
}
NAMES = {code: name for name, code in CODES.items()}
ROUND_STATES = {
    lib.GF_ROUND_OPEN: "open",
    lib.GF_ROUND_CLOSING: "closing",
    lib.GF_ROUND_CLOSED: "closed",
}
NO_TIMEOUT: int = lib.GF_NO_TIMEOUT
