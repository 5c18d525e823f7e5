"""A client for the tests: frames, messages and a blocking connection.

It follows docs/reference/protocol.md and shares no code with the server and the C library. So a
mistake in one of them is noticed.
"""

import os
import socket
import struct

from protobuf import DecodeError, Schema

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
WANT_NOTHING, WANT_WORK, WANT_CHECKPOINT = 1, 2, 3
CONTINUE, COMPUTE, SAVE, DROP, DONE = range(1, 6)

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

SCHEMA = Schema(
    """
Node: name=1 string, dtype=2 enum, shape=3 packed uint64, requires_grad=4 bool (true), \
expected=5 uint32, auxiliary=6 bool, loss=7 bool
ElasticSpec: microbatches=1 uint32, checkpoint_every=2 uint32, settings=3 string, \
gradients_hash=4 fixed64
Placement: id=1 fixed64, run=2 fixed64, first_step=3 uint64, servers=4 packed uint32
JobSpec: name=1 string, nodes=2 repeated Node, world_size=3 uint32, quorum=4 uint32, \
grace_ms=5 uint64, reduction=6 enum (1), accumulation=7 enum (1), non_finite=8 enum (1), \
retain_rounds=9 uint32 (2), durability=10 enum (1), error_feedback=20 bool, \
part=21 string, number=22 uint32, internal=23 bool, round_bytes=25 uint64, elastic=26 bool, \
chunks=27 packed uint32, elastic_spec=28 ElasticSpec, placement=29 Placement
RoundStatus: round=1 uint64, state=2 enum, final_workers=3 packed uint32, pushes=4 uint64, \
bytes=5 uint64, age_ms=6 uint64
JobStatus: spec=1 JobSpec, rounds=2 repeated RoundStatus, job_id=3 fixed64
Contribution: node=1 uint64, dtype=2 enum, shape=3 packed uint64, buffer=16 uint64, \
offset=17 uint64
Gradient: node=1 uint64, dtype=2 enum, shape=3 packed uint64, contributions=4 uint32, \
weight=5 uint64, offset=16 uint64
TensorList: nodes=1 packed uint64, dtypes=2 packed uint32, ndims=3 packed uint32, \
dimensions=4 packed uint64, contributions=5 packed uint32, weights=6 packed uint32, \
buffers=16 packed uint64, offsets=17 packed uint64
Hello: protocol=1 uint32, client=2 string, token=3 string, http_end=4 string, ticket=5 string, \
heartbeats=24 bool, host=25 string, lossless=27 bool, client_id=28 fixed64
HelloResult: protocol=1 uint32, server_version=2 string, max_header_bytes=3 uint64, \
max_body_bytes=4 uint64, unix_path=16 string, survives=18 enum, ticket=19 string, \
proof=20 string, heartbeat_ms=24 uint32, memory_left=25 uint64, started_us=26 uint64, \
lossless=27 bool, server_id=28 uint32, supports_elastic=29 bool
Heartbeat: stall_reason=1 string
CreateJob: spec=1 JobSpec, run=3 fixed64, tombstones=4 packed fixed64
CreateJobResult: job=1 JobStatus, created=2 bool, tombstones=3 packed fixed64
DescribeJob: job=1 string, part=21 string
DescribeJobResult: job=1 JobStatus
ListJobs: job=1 string
ListJobsResult: jobs=1 repeated string, numbers=2 packed uint32
DeleteJob: job=1 string, part=21 string, when_needed=22 bool, abandon=23 bool
DeleteJobResult:
Push: job=1 string, round=2 uint64, worker=3 uint32, sequence=4 uint64, final=5 bool, \
body_checksum=6 fixed64, contributions=7 repeated Contribution, any_round=9 bool, \
scalars=10 repeated Scalar, tensors=11 TensorList, weight=20 uint32 (1), part=21 string, \
partial_sum=12 PartialSum, blob=13 Blob
PartialSum: microbatches=1 uint32, chunk=2 uint32, weight=3 uint32, loss_weight=4 uint32, \
high_components=5 uint32, skipped=6 uint32
Blob: hash=1 fixed64, check=2 fixed64, bytes=3 uint32
Scalar: name=1 string, value=2 double
PushResult: verdict=1 enum, round=2 uint64, ignored=3 uint32, job_id=4 fixed64, received=14 uint64
Pull: job=1 string, round=2 uint64, nodes=3 packed uint64, wait_ms=4 uint64, view=16 bool, \
origin=17 uint64, part=21 string, as_list=5 bool, blob=6 Blob
PullResult: round=1 uint64, state=2 enum, gradients=3 repeated Gradient, segment=16 uint64, \
segment_bytes=17 uint64, retired=18 packed uint64, origin=19 uint64, skip=20 uint64, \
job_id=4 fixed64, sums=5 TensorList
CloseRound: job=1 string, round=2 uint64, part=21 string
CloseRoundResult: round=1 RoundStatus
Put: job=1 string, key=2 string, value=3 bytes, exact=4 bool, if_version=5 uint64, \
writer=7 fixed64, sequence=8 uint64, part=21 string
PutResult: version=1 uint64
Read: job=1 string, prefix=2 string, exact=3 bool, after_version=4 uint64, wait_ms=5 uint64, \
without_values=6 bool, part=21 string
KeyValue: key=1 string, version=2 uint64, value=3 bytes
ReadResult: version=1 uint64, keys=2 repeated KeyValue
Assignment: first=1 uint32, microbatches=2 uint32
Claim: job=1 string, step=2 uint64, want=3 enum, wait_ms=4 uint32, planned_steps=5 uint64, \
finish=6 bool, name=7 string, assignments=8 repeated Assignment, computing=9 uint32, \
microbatch_us=10 uint64, microbatch_max_ms=11 uint32, push_ms=12 uint32, busy_ms=13 uint32, \
quiet_ms=14 uint32, sending_ms=15 uint32, backlog_ms=16 uint32, \
state_hash=17 fixed64, non_finite=18 uint64, run=19 fixed64, replaces=20 fixed64, \
servers=21 packed uint32
CheckpointHead: step=1 uint64, hash=2 fixed64, finish=3 bool
ClaimResult: order=1 enum, assignment=2 Assignment, means=3 uint64, checkpoint=4 CheckpointHead, \
deaths=5 uint32, fatal=6 uint32, excluded=7 packed uint32, workers=8 uint32, is_reporter=9 bool
Save: job=1 string, step=2 uint64, hash=3 fixed64, blobs=4 repeated Blob
SaveResult: missing=1 packed uint32
HealthCheck: run=1 fixed64, tombstones=2 packed fixed64, placement=3 fixed64, replaced=4 fixed64, \
behind=5 uint64, is_coordinator=6 bool
Load: job=1 string, without_blobs=2 bool, health_check=3 HealthCheck
LoadResult: checkpoint=1 CheckpointHead, blobs=2 repeated Blob, means=3 uint64, \
job_id=4 fixed64, placement=5 Placement, excluded=6 packed uint32, \
tombstones=7 packed fixed64, placed_step=8 uint64
AddBuffer: buffer=1 uint64, bytes=2 uint64
AddBufferResult:
DropBuffer: buffer=1 uint64
DropBufferResult:
EndView: pull=1 uint64
EndViewResult:
Status: code=1 enum, message=2 string
Request: id=1 uint64, hello=2 Hello, create_job=3 CreateJob, describe_job=4 DescribeJob, \
list_jobs=5 ListJobs, delete_job=6 DeleteJob, push=7 Push, pull=8 Pull, close_round=9 CloseRound, \
put=10 Put, read=11 Read, claim=12 Claim, save=13 Save, load=14 Load, \
add_buffer=16 AddBuffer, drop_buffer=17 DropBuffer, end_view=18 EndView, skip=24 uint64, \
skip_hash=25 fixed64, job_id=26 fixed64, defer=27 bool
Response: id=1 uint64, status=2 Status, hello=3 HelloResult, create_job=4 CreateJobResult, \
describe_job=5 DescribeJobResult, list_jobs=6 ListJobsResult, delete_job=7 DeleteJobResult, \
push=8 PushResult, pull=9 PullResult, close_round=10 CloseRoundResult, \
put=11 PutResult, read=12 ReadResult, claim=13 ClaimResult, save=14 SaveResult, \
load=15 LoadResult, \
add_buffer=16 AddBufferResult, drop_buffer=17 DropBufferResult, end_view=18 EndViewResult, \
heartbeat=24 Heartbeat
"""
)
OPS = {
    "hello": "Hello",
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
    "add_buffer": "AddBuffer",
    "drop_buffer": "DropBuffer",
    "end_view": "EndView",
}

SCALE = max(1.0, float(os.environ.get("GRADFOLD_TEST_SCALE", "1")))
DEADLINE = 20.0 * SCALE


def new(kind, **fields):
    return SCHEMA.new(kind, **fields)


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
        response = SCHEMA.decode("Response", header)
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
