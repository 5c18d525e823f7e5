"""A client for the tests: frames, messages and a blocking connection.

It follows docs/reference/protocol.md and shares no code with the server and the C library. So a
mistake in one of them is noticed.
"""

import os
import socket
import struct

from protobuf import DecodeError, decode, new
from server import SCALE

MAGIC = b"GFD1"
PREFIX = struct.Struct("<4sIQ")
HEADER_MAX = 4 << 20
RESPONSE_HEADER_MAX = 16 << 20

F32, F64, F16, BF16, I32, I64, I8_BLOCK, I4_BLOCK = range(1, 9)
BLOCKS = {I8_BLOCK: (2048, 8), I4_BLOCK: (128, 4)}  # elements that share a scale, bits of a code
ITEM_BYTES = {F32: 4, F64: 8, F16: 2, BF16: 2, I32: 4, I64: 8}
DTYPE_NAMES = {
    F32: "f32",
    F64: "f64",
    F16: "f16",
    BF16: "bf16",
    I32: "i32",
    I64: "i64",
    I8_BLOCK: "i8_block",
    I4_BLOCK: "i4_block",
}
SUM, MEAN = 1, 2
EXACT, IN_ORDER = 1, 2
REJECT, PROPAGATE = 1, 2
IN_MEMORY = 2
OPEN, CLOSING, CLOSED = 1, 2, 3
ACCEPTED, DUPLICATE = 1, 2
WANT_NOTHING, WANT_WORK, WANT_RESULT, WANT_STEP = range(1, 5)
WANT_RESUME, WANT_STATE, WANT_COPY, WANT_BEGIN = range(5, 9)
CONTINUE, COMPUTE, SAVE, DROP, DONE, HASH, LOAD, START = range(1, 9)
MOVE = 10

CODES = (
    "OK INVALID_ARGUMENT MALFORMED TOO_LARGE NOT_FOUND ALREADY_EXISTS UNKNOWN_NODE SHAPE_MISMATCH "
    "DTYPE_MISMATCH NON_FINITE STALE_ROUND FUTURE_ROUND CONFLICT CHECKSUM_MISMATCH "
    "RESOURCE_EXHAUSTED DEADLINE_EXCEEDED UNAUTHENTICATED PERMISSION_DENIED UNAVAILABLE "
    "OUT_OF_RANGE INTERNAL"
).split()
# fmt: off
(OK, INVALID_ARGUMENT, MALFORMED, TOO_LARGE, NOT_FOUND, ALREADY_EXISTS, UNKNOWN_NODE,
 SHAPE_MISMATCH, DTYPE_MISMATCH, NON_FINITE, STALE_ROUND, FUTURE_ROUND, CONFLICT, CHECKSUM_MISMATCH,
 RESOURCE_EXHAUSTED, DEADLINE_EXCEEDED, UNAUTHENTICATED, PERMISSION_DENIED, UNAVAILABLE,
 OUT_OF_RANGE, INTERNAL) = range(21)
# fmt: on

OPS = {
    "hello": "Hello",
    "goodbye": "Goodbye",
    "create_job": "CreateJob",
    "describe_job": "DescribeJob",
    "list_jobs": "ListJobs",
    "delete_job": "DeleteJob",
    "push": "Push",
    "pull": "Pull",
    "close_round": "CloseRound",
    "put": "Put",
    "read": "Read",
    "claim": "Claim",
    "save": "Save",
    "load": "Load",
    "health_check": "HealthCheck",
    "add_buffer": "AddBuffer",
    "drop_buffer": "DropBuffer",
    "end_view": "EndView",
    "keep_alive": "KeepAlive",
}

DEADLINE = 20.0 * SCALE


def column(tensors, name):
    """Returns a column of a TensorList, with an entry for each tensor."""
    entries = list(getattr(tensors, name))
    return entries * len(tensors.nodes) if len(entries) == 1 else entries


def deferred(header):
    """Returns the header of a request with `Request.defer`."""
    return header + new("Request", defer=True).encode()


def node(dtype=F32, shape=(), **fields):
    return new("Node", dtype=dtype, shape=list(shape), **fields)


def elements(shape):
    count = 1
    for dimension in shape:
        count *= dimension
    return count


def tensor_bytes(dtype, shape):
    if dtype in BLOCKS:
        block, bits = BLOCKS[dtype]
        return 4 * -(-elements(shape) // block) + -(-elements(shape) * bits // 8)
    return ITEM_BYTES[dtype] * elements(shape)


def frame(header, body=b""):
    """Returns a frame with this header and body."""
    return PREFIX.pack(MAGIC, len(header), len(body)) + header + body


def request_header(op, id, message=None, **fields):
    if message is None:
        message = new(OPS[op], **fields)
    return new("Request", id=id, **{op: message}).encode()


def send_fds(sock, data, fds):
    """Returns how many bytes were sent: with the descriptors, or without them if the kernel refuses
    them for the server."""
    try:
        return socket.send_fds(sock, [data], list(fds))
    except PermissionError:
        return sock.send(data)


class Reply:
    """A response. `result` is set only with OK. `body` has the tensors of a pull. `fd` is the
    received descriptor or None."""

    def __init__(self, header, body):
        response = decode("Response", header)
        if not response.has("status"):
            raise DecodeError("a response without a status")
        self.id, self.code, self.message = (
            response.id,
            response.status.code,
            response.status.message,
        )
        results = [op for op in OPS if response.has(op)]
        if len(results) != (1 if self.code == OK else 0):
            raise DecodeError(f"code {self.code} with results {results}")
        self.op = results[0] if results else None
        self.result = getattr(response, self.op) if results else None
        self.body = body
        self._check_body()

    def _check_body(self):
        has_body = self.op == "pull" and not self.result.has("segment")
        gradients = self.result.gradients if has_body else []
        want = sum(tensor_bytes(g.dtype, g.shape) for g in gradients)
        if has_body and self.result.has("sums"):
            sums, sizes = self.result.sums, iter(self.result.sums.dimensions)
            for dtype, ndim in zip(column(sums, "dtypes"), column(sums, "ndims")):
                want += tensor_bytes(dtype, [next(sizes) for _ in range(ndim)])
        if want != len(self.body):
            raise DecodeError(f"a body of {len(self.body)} bytes where the header lists {want}")

    def __repr__(self):
        return f"Reply({self.id}, {CODES[self.code]}, {self.message!r}, {self.result!r})"


class Connection:
    """A blocking connection. Each call raises TimeoutError after a deadline.

    address: (host, port), or the path of a Unix socket. `passed` collects received descriptors.
    They are closed with the connection."""

    def __init__(self, address, deadline=DEADLINE):
        self.unix = isinstance(address, str)
        self.passed = []
        self.skips_heartbeats = False
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        self.sock = socket.socket(socket.AF_UNIX if self.unix else family, socket.SOCK_STREAM)
        self.sock.settimeout(deadline)
        if not self.unix:
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            self.sock.connect(address)
        except OSError:
            self.sock.close()
            raise
        self.next_id = 1
        self.kept = {}

    def close(self):
        self.sock.close()
        while self.passed:
            os.close(self.passed.pop())

    def reset(self):
        """Closes the connection with RST instead of FIN."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.sock.close()

    def send_raw(self, data):
        self.sock.sendall(data)

    def take_id(self):
        self.next_id += 1
        return self.next_id - 1

    def send(self, op, message=None, body=b"", fds=(), **fields):
        """Sends a request and returns its id. Descriptors go with the first byte."""
        id = self.take_id()
        header = request_header(op, id, message, **fields)
        if fds:
            whole = frame(header, body)
            sent = send_fds(self.sock, whole, fds)
            self.sock.sendall(whole[sent:])
        elif len(body) < 65536:
            self.sock.sendall(frame(header, body))
        else:
            self.sock.sendall(PREFIX.pack(MAGIC, len(header), len(body)) + header)
            self.sock.sendall(body)
        return id

    def read(self, size):
        data = bytearray(size)
        view, got = memoryview(data), 0
        while got < size:
            count = self.receive_into(view[got:])
            if count == 0:
                raise EOFError(f"connection closed after {got} of {size} bytes")
            got += count
        return data

    def receive_into(self, view):
        if not self.unix:
            return self.sock.recv_into(view)
        data, fds, flags, _ = socket.recv_fds(self.sock, len(view), 16)
        self.passed += fds
        if flags & socket.MSG_CTRUNC:
            raise DecodeError("more descriptors than there is room for")
        view[: len(data)] = data
        return len(data)

    def receive(self):
        """Returns the next response."""
        before = len(self.passed)
        magic, header_size, body_size = PREFIX.unpack(self.read(PREFIX.size))
        if magic != MAGIC or not 1 <= header_size <= RESPONSE_HEADER_MAX:
            raise DecodeError(f"a prefix {magic!r} {header_size} {body_size}")
        fds = self.passed[before:]
        header = bytes(self.read(header_size))
        if self.skips_heartbeats and decode("Response", header).has("heartbeat"):
            return self.receive()
        reply = Reply(header, self.read(body_size))
        if len(self.passed) > before + len(fds) or len(fds) > 1:
            raise DecodeError("a descriptor that is not with the first byte, or one too many")
        reply.fd = fds[0] if fds else None
        return reply

    def wait(self, id):
        """Returns the response to this request. Other responses are kept until somebody waits for
        them."""
        while id not in self.kept:
            reply = self.receive()
            if reply.id in self.kept:
                raise DecodeError(f"two replies to request {reply.id}")
            self.kept[reply.id] = reply
        return self.kept.pop(id)

    def call(self, op, message=None, body=b"", fds=(), **fields):
        return self.wait(self.send(op, message, body, fds, **fields))

    def quiet(self, seconds):
        """Returns True if nothing arrives in this time, not even the end of the connection."""
        self.sock.settimeout(seconds)
        try:
            self.sock.recv(1, socket.MSG_PEEK)
            return False
        except TimeoutError:
            return True
        finally:
            self.sock.settimeout(DEADLINE)

    def ended(self):
        """Waits until the server closes the connection. Returns True if no more data arrives."""
        try:
            return self.sock.recv(1) == b""
        except ConnectionResetError:
            return True
