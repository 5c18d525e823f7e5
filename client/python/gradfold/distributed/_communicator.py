"""The communicator of the C library, an internal part of the backend for torch.distributed."""

import collections
import contextlib
import dataclasses
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from gradfold import errors
from gradfold._arrays.dtypes import dtype_name
from gradfold._client import environment, interrupt
from gradfold._client.arrays import milliseconds
from gradfold._client.client import DEFAULT_ADDRESS
from gradfold._client.ffi import CODES, CData, Struct, ffi, lib, to_str
from gradfold._util import env

ALL_RANKS: int = lib.GF_ALL_RANKS
Reduction = Literal["sum", "mean"]

_REDUCTIONS = {"sum": lib.GF_SUM, "mean": lib.GF_MEAN}
_CONNECT_SECONDS = 30.0


@dataclasses.dataclass(frozen=True)
class Rank:
    """A rank of a communicator.

    Attributes:
        machine: Ranks with equal numbers meet through shared memory, and share one link.
        id: The number that error messages show for this rank.
        host: The host name that error messages show for this rank.
    """

    machine: int
    id: int
    host: str = ""


@dataclasses.dataclass(frozen=True)
class ShardServer:
    """A server that sums an equal shard of each large collective.

    Attributes:
        address: The address of one server.
        token: The token for this server. By default, the token of the main server.
        machine: The machine on which the server runs, as in `Rank`. None for a dedicated server.
    """

    address: str
    token: str | None = None
    machine: int | None = None


class Segment(NamedTuple):
    """A gf_segment of communicator.h. `send` and `recv` are addresses, or 0."""

    source: int
    target: int
    length: int
    send: int
    recv: int


class Call(NamedTuple):
    """A gf_call of communicator.h. The timeout is in seconds."""

    description: str
    timeout: float | None = None
    shape: str | None = None

    def to_struct(self) -> Struct:
        return Struct(
            "gf_call",
            size=ffi.sizeof("gf_call"),
            description=self.description.encode(),
            timeout_ms=milliseconds(self.timeout),
            shape=self.shape.encode() if self.shape else None,
        )


def _bucket_struct(name: str, version: int, wire: str) -> Struct:
    return Struct(
        "gf_bucket",
        name=name.encode(),
        version=version,
        format=CODES[dtype_name(wire, "cannot quantize")],
    )


class Collective:
    """A collective in flight. Its arrays must not be used until it is complete."""

    def __init__(self, handle: CData, memory: object) -> None:
        self._handle, self._memory = handle, memory

    @property
    def done(self) -> bool:
        """True if `wait()` would not wait."""
        if not self._handle:  # the submission has failed
            return True
        return bool(lib.gf_collective_wait(self._handle, 0, ffi.NULL) != lib.GF_CLIENT_PENDING)

    def wait(self, timeout: float | None = None) -> None:
        """Waits until the collective is complete.

        Args:
            timeout: Seconds. By default, only the communicator's timeout applies.

        Raises:
            Pending: The timeout of this call is over. The collective continues.
            Conflict: The ranks make different calls.
            DeadlineExceeded: Nothing has arrived for the communicator's timeout.
            Unavailable: A rank has left, or a server has restarted.
        """
        error = ffi.new("gf_error *")
        wait_ms = 200 if timeout is None else milliseconds(timeout)  # Python must see Ctrl-C
        code = lib.gf_collective_wait(self._handle, wait_ms, error)
        while code == lib.GF_CLIENT_PENDING and timeout is None:
            code = lib.gf_collective_wait(self._handle, wait_ms, error)
        if code != lib.GF_CLIENT_PENDING:
            self._memory = None
        if code:
            raise errors.failure(code, error)

    def __del__(self) -> None:
        if self.done:  # otherwise this is a fork, whose copy never completes
            lib.gf_collective_free(self._handle)


class Communicator:
    """Asynchronous collectives as in NCCL and MPI, with exact sums on gradfold servers.

    All ranks submit the same collectives in the same order. Each method returns at once, and keeps
    its `memory` alive until the collective is complete. After a failure, all later ones fail.

    Args:
        job: The name of the job on the servers.
        name: Equal on all ranks, and new in each run. It must not begin with the name of another
            communicator and a dot, except with that of `parent`.
        rank: The number of this process, from 0 to world_size - 1.
        world_size: The number of ranks.
        address: The main server, as for `connect()`. The servers of a list get equal shards.
        token: The token for the main server. By default, the token of the environment.
        ranks: One for each rank. By default, each rank is a machine.
        servers: The servers that sum large collectives, in place of `address`.
        parent: The name of a communicator with these and more ranks. A rank that has left the
            parent has also left this one.
        timeout: Seconds for which a collective may make no progress. By default 30 minutes.
        shown: The dashboard shows a round for each collective, or for a burst of them.
        private_server: As for `Client`, for all servers.

    Raises:
        Unreachable: A server does not answer within 30 seconds.
        InvalidArgument: A name, the rank or an address is not valid.
    """

    def __init__(
        self,
        job: str,
        name: str,
        rank: int,
        world_size: int,
        *,
        address: str | None = None,
        token: str | None = None,
        ranks: Sequence[Rank] | None = None,
        servers: Sequence[ShardServer] = (),
        parent: str | None = None,
        timeout: float | None = None,
        shown: bool = False,
        private_server: bool = False,
    ) -> None:
        if ranks is not None and len(ranks) != world_size:
            raise ValueError(f"cannot use {len(ranks)} entries of `ranks` for {world_size} ranks")
        strings: list[CData] = []

        def c_string(text: str | None) -> CData:
            strings.append(ffi.NULL if text is None else ffi.new("char[]", text.encode()))
            return strings[-1]

        rank_rows = [(own.machine, own.id, c_string(own.host)) for own in ranks or ()]
        server_rows = [
            (
                c_string(server.address),
                c_string(server.token),
                lib.GF_NO_MACHINE if server.machine is None else server.machine,
            )
            for server in servers
        ]
        options = Struct(
            "gf_comm_options",
            size=ffi.sizeof("gf_comm_options"),
            address=c_string(address or environment.text(env.SERVER) or DEFAULT_ADDRESS),
            client=Struct(
                "gf_options",
                size=ffi.sizeof("gf_options"),
                connect_timeout_ms=milliseconds(_CONNECT_SECONDS),
                token=c_string(token),
                private_server=private_server,
            ),
            job=c_string(job),
            name=c_string(name),
            rank=rank,
            world_size=world_size,
            ranks=ffi.new("gf_comm_rank[]", rank_rows) if rank_rows else None,
            servers=ffi.new("gf_comm_server[]", server_rows),
            n_servers=len(server_rows),
            parent=c_string(parent),
            timeout_ms=milliseconds(timeout),
            shown=shown,
        )
        slot = ffi.new("gf_comm **")
        interrupt.call(lib.gf_comm_init, options, slot)
        self.rank, self.world_size = rank, world_size
        self._handle, self._process = slot[0], os.getpid()
        self._lock = threading.RLock()  # is held during each call that uses the handle
        self._in_flight = collections.deque[Collective]()  # keeps their arrays alive
        self._destroy = weakref.finalize(self, _destroy, slot[0], self._process, self._in_flight)

    def __enter__(self) -> Communicator:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type:
            self.abort()
        self.close()

    def close(self) -> None:
        """Waits for pending collectives, and leaves. Later collectives of other ranks fail."""
        for collective in list(self._in_flight):
            if self._process == os.getpid() and not collective.done:
                with contextlib.suppress(errors.Error):
                    collective.wait()
        with self._lock:
            self._destroy()

    def abort(self, reason: str = "the communicator was aborted") -> None:
        """Lets all collectives of this rank fail soon with `Cancelled`."""
        with self._lock:
            if self._destroy.alive and self._process == os.getpid():
                lib.gf_comm_abort(self._handle, reason.encode())

    @property
    def stalled_seconds(self) -> float:
        """For how long the oldest collective has made no progress, or 0."""
        with self._lock:
            return float(lib.gf_comm_stalled_ms(self._open_handle())) / 1000

    def missing(self) -> str:
        """Asks the servers for whom the oldest collective waits, such as "rank 2 on beta"."""
        text = ffi.new("char[]", lib.GF_ERROR_MESSAGE_MAX)
        with self._lock:
            lib.gf_comm_missing(self._open_handle(), text, len(text))
        return to_str(text)

    def exchange_at(
        self,
        segments: Sequence[Segment],
        kind: tuple[str, Reduction] | None,
        memory: object,
        call: Call,
    ) -> Collective:
        """Calls gf_exchange(). `kind` is a dtype and a reduction, or None to only move bytes."""
        rows = [
            (source, target, length, ffi.cast("void *", send), ffi.cast("void *", recv))
            for source, target, length, send, recv in segments
        ]
        codes = (CODES[kind[0]], _REDUCTIONS[kind[1]]) if kind else (0, 0)
        return self._submit(lib.gf_exchange, memory, rows, len(rows), *codes, call=call)

    def quantize_at(
        self,
        address: CData,
        length: int,
        dtype: str,
        bucket: tuple[str, int, str],
        memory: object,
        call: Call | None = None,
    ) -> Collective:
        """Calls gf_all_reduce_quantized(). `bucket` is a name, a version and a format."""
        arguments = ffi.cast("void *", address), length, CODES[dtype], _bucket_struct(*bucket)
        return self._submit(lib.gf_all_reduce_quantized, memory, *arguments, call=call)

    def _open_handle(self) -> CData:
        if self._process != os.getpid():
            raise RuntimeError("cannot use a communicator after fork(): make one in the child")
        if not self._destroy.alive:
            raise RuntimeError("the communicator is closed")
        return self._handle

    def _submit(
        self,
        function: Callable[..., int],
        memory: object,
        *arguments: object,
        call: Call | None = None,
    ) -> Collective:
        slot = ffi.new("gf_collective **")
        with self._lock:
            while self._in_flight and self._in_flight[0].done:
                self._in_flight.popleft()
            # Ctrl-C right after the submission must not free the memory.
            self._in_flight.append(collective := Collective(ffi.NULL, memory))
            try:
                errors.checked(
                    function, self._open_handle(), *arguments, call and call.to_struct(), slot
                )
            finally:
                collective._handle = slot[0]
        return collective


def _destroy(handle: CData, process: int, _in_flight: object) -> None:
    """Is also called for a communicator that was not closed, whose ranks may never come."""
    if process == os.getpid():
        lib.gf_comm_abort(handle, b"the communicator was not closed")
        lib.gf_comm_destroy(handle)
