"""The sections of lossless compression, after docs/reference/protocol.md."""

import ctypes
import struct

HEADER = struct.Struct("<II")
RAW = 0xFFFFFFFF

_CHECKSUM_FLAG = 201
_zstd = ctypes.CDLL("libzstd.so.1")
_zstd.ZSTD_createCCtx.restype = ctypes.c_void_p
_zstd.ZSTD_compress2.restype = ctypes.c_size_t


def zstd_frame(data, checksum=True):
    context = ctypes.c_void_p(_zstd.ZSTD_createCCtx())
    _zstd.ZSTD_CCtx_setParameter(context, _CHECKSUM_FLAG, int(checksum))
    room = ctypes.create_string_buffer(len(data) + 1024)
    size = _zstd.ZSTD_compress2(
        context, room, ctypes.c_size_t(len(room)), data, ctypes.c_size_t(len(data))
    )
    _zstd.ZSTD_freeCCtx(context)
    return room.raw[:size]


def raw(data):
    return HEADER.pack(len(data), RAW) + data


def encoded(data, declared=None, checksum=True):
    frames = b"".join(zstd_frame(data[plane::4], checksum) for plane in range(4))
    return HEADER.pack(len(data) if declared is None else declared, len(frames)) + frames
