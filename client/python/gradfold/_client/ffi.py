"""Loads the C library libgradfold and declares its structures and functions for ctypes.

The declarations repeat those in include/gradfold. tests/python/client/test_ffi.py compiles a C program
and compares every size, offset and signature.
"""

import ctypes
import os
import struct
from ctypes import (
    POINTER,
    Structure,
    c_bool,
    c_char,
    c_char_p,
    c_double,
    c_int,
    c_size_t,
    c_uint32,
    c_uint64,
    c_void_p,
)

from gradfold._version import VERSION

SONAME = "libgradfold.so.0"
NEWEST_ROUND = OPEN_ROUND = 2**64 - 1
NO_TIMEOUT = 2**32 - 1
CODES = {"f32": 1, "f64": 2, "f16": 3, "bf16": 4, "i32": 5, "i64": 6, "i8_block": 7, "i4_block": 8}
ROUND_STATES = {1: "open", 2: "closing", 3: "closed"}


class gf_error(Structure):
    _fields_ = [("code", c_int), ("message", c_char * 508)]


class gf_options(Structure):
    _fields_ = [
        ("size", c_size_t),
        ("connect_timeout_ms", c_uint32),
        ("call_timeout_ms", c_uint32),
        ("retry_min_ms", c_uint32),
        ("retry_max_ms", c_uint32),
        ("name", c_char_p),
        ("token", c_char_p),
        ("no_shared_memory", c_bool),
        ("insecure", c_bool),
        ("ca_file", c_char_p),
        ("cert_file", c_char_p),
        ("key_file", c_char_p),
    ]


class gf_server_info(Structure):
    _fields_ = [
        ("protocol", c_uint32),
        ("version", c_char * 64),
        ("max_header_bytes", c_uint64),
        ("max_body_bytes", c_uint64),
        ("shared_memory", c_bool),
        ("survives", c_int),
        ("servers", c_uint64),
        ("memory_left", c_uint64),
        ("started_us", c_uint64),
    ]


class gf_part(Structure):
    _fields_ = [
        ("name", c_char_p),
        ("number", c_uint32),
    ]


class gf_tensor(Structure):
    _fields_ = [
        ("node", c_uint64),
        ("dtype", c_int),
        ("shape", POINTER(c_uint64)),
        ("ndim", c_size_t),
        ("data", c_void_p),
    ]


class gf_scalar(Structure):
    _fields_ = [
        ("name", c_char_p),
        ("value", c_double),
    ]


class gf_push_args(Structure):
    _fields_ = [
        ("size", c_size_t),
        ("job", c_char_p),
        ("round", c_uint64),
        ("worker", c_uint32),
        ("sequence", c_uint64),
        ("final", c_bool),
        ("checksum", c_bool),
        ("tensors", POINTER(gf_tensor)),
        ("n_tensors", c_size_t),
        ("timeout_ms", c_uint32),
        ("scalars", POINTER(gf_scalar)),
        ("n_scalars", c_size_t),
        ("weight", c_uint32),
        ("part", POINTER(gf_part)),
    ]


class gf_push_result(Structure):
    _fields_ = [
        ("verdict", c_int),
        ("ignored", c_uint32),
        ("round", c_uint64),
        ("reserved", c_uint64 * 4),
    ]


class gf_gradient(Structure):
    _fields_ = [
        ("node", c_uint64),
        ("dtype", c_int),
        ("data", c_void_p),
        ("bytes", c_uint64),
        ("contributions", c_uint32),
        ("weight", c_uint32),
    ]


GRADIENT_FIELDS = struct.Struct("@QiPQII")  # reads many gf_gradients faster than ctypes


class gf_pull_args(Structure):
    _fields_ = [
        ("size", c_size_t),
        ("job", c_char_p),
        ("round", c_uint64),
        ("gradients", POINTER(gf_gradient)),
        ("n_gradients", c_size_t),
        ("no_wait", c_bool),
        ("timeout_ms", c_uint32),
        ("view", c_bool),
        ("part", POINTER(gf_part)),
    ]


class gf_pull_result(Structure):
    _fields_ = [
        ("round", c_uint64),
        ("state", c_int),
        ("view", c_void_p),
        ("reserved", c_uint64 * 3),
    ]


class gf_put_args(Structure):
    _fields_ = [
        ("size", c_size_t),
        ("job", c_char_p),
        ("part", POINTER(gf_part)),
        ("key", c_char_p),
        ("value", c_char_p),
        ("bytes", c_uint64),
        ("exact", c_bool),
        ("conditional", c_bool),
        ("if_version", c_uint64),
        ("lease_ms", c_uint64),
        ("writer", c_uint64),
        ("sequence", c_uint64),
        ("timeout_ms", c_uint32),
    ]


class gf_read_args(Structure):
    _fields_ = [
        ("size", c_size_t),
        ("job", c_char_p),
        ("part", POINTER(gf_part)),
        ("prefix", c_char_p),
        ("exact", c_bool),
        ("without_values", c_bool),
        ("after_version", c_uint64),
        ("wait_ms", c_uint32),
        ("timeout_ms", c_uint32),
    ]


class gf_key(Structure):
    _fields_ = [
        ("key", c_char_p),
        ("version", c_uint64),
        ("value", c_void_p),
        ("bytes", c_uint64),
    ]


class gf_keys(Structure):
    _fields_ = [
        ("version", c_uint64),
        ("list", POINTER(gf_key)),
        ("n", c_size_t),
    ]


class gf_node(Structure):
    _fields_ = [
        ("name", c_char_p),
        ("shape", POINTER(c_uint64)),
        ("ndim", c_size_t),
        ("dtype", c_int),
        ("requires_grad", c_bool),
        ("expected", c_uint32),
        ("reserved", c_uint64 * 4),
    ]


class gf_round(Structure):
    _fields_ = [
        ("round", c_uint64),
        ("state", c_int),
        ("final_workers", POINTER(c_uint32)),
        ("n_final_workers", c_size_t),
        ("pushes", c_uint64),
        ("bytes", c_uint64),
        ("age_ms", c_uint64),
        ("reserved", c_uint64 * 4),
    ]


_handle = c_void_p  # gf_client *, gf_op *, gf_spec *, gf_job * and so on
_out = POINTER(c_void_p)
_error = POINTER(gf_error)
_part = POINTER(gf_part)
_code = c_int

# name: (result, arguments)
FUNCTIONS = {
    "gf_version": (c_char_p, ()),
    "gf_code_retryable": (c_bool, (_code,)),
    "gf_connect": (_code, (c_char_p, POINTER(gf_options), _out, _error)),
    "gf_token_narrow": (_code, (c_char_p, c_char_p, c_char_p, c_size_t, _error)),
    "gf_quantize": (c_bool, (c_int, c_void_p, c_size_t, c_void_p, c_void_p)),
    "gf_dequantize": (c_bool, (c_int, c_void_p, c_size_t, c_void_p)),
    "gf_close": (None, (_handle,)),
    "gf_ping": (_code, (_handle, c_uint32, POINTER(gf_server_info), _error)),
    "gf_ping_part": (_code, (_handle, c_char_p, _part, c_uint32, POINTER(gf_server_info), _error)),
    "gf_spec_new": (c_void_p, (c_char_p, c_uint32)),
    "gf_spec_free": (None, (_handle,)),
    "gf_spec_add_node": (c_uint64, (_handle, c_char_p, c_int, POINTER(c_uint64), c_size_t)),
    "gf_spec_set_part": (None, (_handle, _part, c_bool)),
    "gf_spec_mark_auxiliary": (None, (_handle, c_uint64)),
    "gf_spec_freeze_node": (None, (_handle, c_uint64)),
    "gf_spec_expect": (None, (_handle, c_uint64, c_uint32)),
    "gf_spec_set_quorum": (None, (_handle, c_uint32, c_uint64)),
    "gf_spec_set_reduction": (None, (_handle, c_int)),
    "gf_spec_set_accumulation": (None, (_handle, c_int)),
    "gf_spec_set_non_finite": (None, (_handle, c_int)),
    "gf_spec_set_durability": (None, (_handle, c_int)),
    "gf_spec_set_retain_rounds": (None, (_handle, c_uint32)),
    "gf_spec_set_round_bytes": (None, (_handle, c_uint64)),
    "gf_spec_set_reserve_bytes": (None, (_handle, c_uint64)),
    "gf_spec_set_carry": (None, (_handle, c_bool)),
    "gf_spec_set_expendable": (None, (_handle, c_bool)),
    "gf_job_create": (_code, (_handle, _handle, c_uint32, POINTER(c_bool), _out, _error)),
    "gf_job_describe": (_code, (_handle, c_char_p, _part, c_uint32, _out, _error)),
    "gf_job_delete": (_code, (_handle, c_char_p, _part, c_uint32, _error)),
    "gf_job_end": (_code, (_handle, c_char_p, c_uint32, _error)),
    "gf_job_list": (_code, (_handle, c_uint32, _out, _error)),
    "gf_job_list_misplaced": (_code, (_handle, c_uint32, _out, _error)),
    "gf_job_list_parts": (_code, (_handle, c_char_p, _part, c_uint32, _out, _error)),
    "gf_job_names_count": (c_size_t, (_handle,)),
    "gf_job_names_get": (c_char_p, (_handle, c_size_t)),
    "gf_job_names_free": (None, (_handle,)),
    "gf_round_close": (
        _code,
        (_handle, c_char_p, _part, c_uint64, c_uint32, POINTER(c_int), _error),
    ),
    "gf_job_free": (None, (_handle,)),
    "gf_job_part": (c_char_p, (_handle,)),
    "gf_job_world_size": (c_uint32, (_handle,)),
    "gf_job_quorum": (c_uint32, (_handle,)),
    "gf_job_grace_ms": (c_uint64, (_handle,)),
    "gf_job_reduction": (c_int, (_handle,)),
    "gf_job_accumulation": (c_int, (_handle,)),
    "gf_job_non_finite": (c_int, (_handle,)),
    "gf_job_durability": (c_int, (_handle,)),
    "gf_job_retain_rounds": (c_uint32, (_handle,)),
    "gf_job_carry": (c_bool, (_handle,)),
    "gf_job_round_bytes": (c_uint64, (_handle,)),
    "gf_job_node_count": (c_size_t, (_handle,)),
    "gf_job_node": (c_bool, (_handle, c_uint64, POINTER(gf_node))),
    "gf_job_round_count": (c_size_t, (_handle,)),
    "gf_job_round": (c_bool, (_handle, c_size_t, POINTER(gf_round))),
    "gf_buffer_new": (_code, (_handle, c_uint64, _out, _error)),
    "gf_buffer_is_stale": (c_bool, (_handle,)),
    "gf_buffer_free": (None, (_handle,)),
    "gf_buffer_data": (c_void_p, (_handle,)),
    "gf_view_free": (None, (_handle,)),
    "gf_push_submit": (_code, (_handle, POINTER(gf_push_args), _out, _error)),
    "gf_pull_submit": (_code, (_handle, POINTER(gf_pull_args), _out, _error)),
    "gf_push_pull_submit": (
        _code,
        (_handle, POINTER(gf_push_args), POINTER(gf_pull_args), _out, _error),
    ),
    "gf_put_submit": (_code, (_handle, POINTER(gf_put_args), _out, _error)),
    "gf_read_submit": (_code, (_handle, POINTER(gf_read_args), _out, _error)),
    "gf_keys_free": (None, (POINTER(gf_keys),)),
    "gf_op_wait": (_code, (_handle, _error)),
    "gf_op_wait_any_for": (_code, (_out, c_size_t, c_uint32, POINTER(c_size_t), _error)),
    "gf_op_test": (c_bool, (_handle,)),
    "gf_op_push_result": (c_bool, (_handle, POINTER(gf_push_result))),
    "gf_op_pull_result": (c_bool, (_handle, POINTER(gf_pull_result))),
    "gf_op_put_result": (c_bool, (_handle, POINTER(c_uint64))),
    "gf_op_read_result": (c_bool, (_handle, POINTER(POINTER(gf_keys)))),
    "gf_op_free": (None, (_handle,)),
}


def _open() -> ctypes.CDLL:
    """Opens the library in GRADFOLD_LIBRARY, or else the one in this package or the system's."""
    chosen, failures = os.environ.get("GRADFOLD_LIBRARY"), ""
    for path in (
        [chosen] if chosen else [os.path.join(os.path.dirname(__file__), "..", SONAME), SONAME]
    ):
        try:
            return ctypes.CDLL(path)
        except OSError as failure:
            failures += f"  {path}: {failure}\n"
    raise ImportError(
        f"cannot load the C library of gradfold:\n{failures}"
        "Install the library with `cmake --install build/release` and `ldconfig`, or set "
        f"GRADFOLD_LIBRARY to its path, for example build/release/client/{SONAME}"
    )


def _load() -> ctypes.CDLL:
    library = _open()
    for name, (result, arguments) in FUNCTIONS.items():
        try:
            function = getattr(library, name)
        except AttributeError:
            raise ImportError(
                f"{library._name} has no function {name}(): the library is older "
                f"than this package, gradfold {VERSION}"
            ) from None
        function.restype = result
        function.argtypes = arguments
    found = library.gf_version().decode()
    if found.split(".")[:2] != VERSION.split(".")[:2]:
        raise ImportError(f"{library._name} is version {found}, but this package needs {VERSION}")
    return library


lib = _load()
