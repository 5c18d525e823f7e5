"""The client: connects, creates jobs, pushes and pulls."""

import contextlib
import logging
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from gradfold import errors
from gradfold._client import arrays as arrays_module
from gradfold._client import env
from gradfold._client import job as job_module
from gradfold._client.arrays import (
    NO_SCALARS,
    Array,
    DType,
    Into,
    JobAndPart,
    Key,
    Scalars,
    Tensors,
    milliseconds,
    pull_arguments,
    push_arguments,
    unsigned,
)
from gradfold._client.ffi import (
    NO_TIMEOUT,
    ROUND_STATES,
    CData,
    Struct,
    address_of,
    ffi,
    lib,
    to_c,
    to_str,
)
from gradfold._client.guard import Guard, Owned
from gradfold._client.job import Job, Node, Nodes, Part
from gradfold._client.kv import KEYS_PART, Values, key_bytes, put_result, read_result
from gradfold._client.operation import (
    Operation,
    PullResult,
    PushResult,
    Result,
    pull_result,
    push_result,
)
from gradfold._log import printable

logger = logging.getLogger(__name__)

# Ctrl-C cannot interrupt a call into the library. So long calls are made in several slices.
_CALL_SLICE_MS = 1000
_CONNECT_SLICE_MS = 5000

DEFAULT_ADDRESS = "127.0.0.1:7433"

AnyJob = str | Part | Job


@dataclass(frozen=True)
class ServerInfo:
    """The result of `Client.ping()`.

    Attributes:
        version: Of the server.
        max_header_bytes: Limit for the header of a request.
        max_body_bytes: Limit for the tensors of a request.
        servers: The number of servers of this client.
        shared_memory: True if buffers and views share memory with the server, without copies.
        memory_left: Bytes that a new job can reserve.
        started_us: When the server was started, in microseconds since 1970; shows a restart.
    """

    version: str
    max_header_bytes: int
    max_body_bytes: int
    shared_memory: bool
    servers: int = 1
    memory_left: int = 0
    started_us: int = 0


def _in_slices(call: Callable[[int], None], timeout_ms: int, slice_ms: int, again: int) -> None:
    """Repeats a call for as long as it fails with the code `again` and the timeout has not expired.

    Args:
        call: Takes a timeout in milliseconds.
    """
    end = math.inf if timeout_ms == NO_TIMEOUT else time.monotonic() + timeout_ms / 1000
    while True:
        try:
            return call(math.ceil(min(max(1.0, (end - time.monotonic()) * 1000), slice_ms)))
        except errors.Error as error:
            if error.code != again:
                raise
            if time.monotonic() >= end:  # the message has the time of the last slice
                error.args = (re.sub(r"within \d+ ms", f"within {timeout_ms} ms", str(error)),)
                raise


def _place(job: AnyJob) -> JobAndPart:
    """The arguments `job` and `part` of a function of the library."""
    if isinstance(job, str):
        return JobAndPart(job.encode(), None)
    part = job.part if isinstance(job, Job) else job
    number = unsigned("number", part.number, 32)
    return JobAndPart(part.job.encode(), Struct("gf_part", name=part.name.encode(), number=number))


def _place_of_keys(job: AnyJob) -> JobAndPart:
    return _place(Part(job, KEYS_PART) if isinstance(job, str) else job)


def connect(address: str | None = None, **options: Any) -> "Client":
    """Connects to a server: `with gradfold.connect("host:7433") as client:`.

    The options are those of `Client`.

    Args:
        address: As for `Client`.

    Returns:
        A connected client.

    Raises:
        Unreachable: The server does not answer.
    """
    return Client(address, **options)


def narrow(
    token: str,
    *,
    role: str | None = None,
    job: str | None = None,
    worker: int | str | None = None,
    hours: float | None = None,
    note: str | None = None,
) -> str:
    """Returns a token that allows less than the given one. Needs no server.

    Args:
        token: The token to restrict.
        role: "reader" can read jobs and sums, "worker" can also create jobs and push, "admin" can
            also close rounds and delete jobs.
        job: The name of a job; "NAME*" for all jobs that begin with NAME.
        worker: The number of a worker, or a range such as "0-3".
        hours: The token ends after this time.
        note: Who gets the token, for the server's log.

    Returns:
        The new token.

    Raises:
        PermissionDenied: The given token does not allow this.
    """
    end = None if hours is None else time.gmtime(time.time() + 3600 * hours)
    rules = {
        "job": job,
        "role": role,
        "worker": worker,
        "until": end and time.strftime("%Y-%m-%dT%H:%M:%SZ", end),
        "note": note,
    }
    text = ",".join(f"{name}={value}" for name, value in rules.items() if value is not None)
    narrowed = ffi.new("char[]", 4096)
    errors.checked(
        lib.gf_token_narrow, token.strip().encode(), text.encode(), narrowed, len(narrowed)
    )
    return to_str(narrowed)


class Client:
    """A client of a gradfold server.

    The client connects again after a lost connection and repeats requests without an answer, until
    their timeout. The server counts a repeated push once.

    Threads may share a client. A child process after fork() must create its own client.

    Calls raise a subclass of `Error` if the server or the network fails, and TypeError or
    ValueError for invalid arrays and numbers. Ctrl-C interrupts a push or pull within 0.1 s, other
    calls within 1 s, and connecting within 5 s.

    Args:
        address: "host:port", "1.2.3.4:port", "[::1]:port" or "unix:/path"; the default port is
            7433. Several servers: "a:7433,b:7433" or "node{0..3}:7433". The name of a job decides
            which server has it, so all clients need the same list. By default $GRADFOLD_SERVER, or
            127.0.0.1:7433.
        connect_timeout: Seconds until Unreachable is raised; by default 5, or 1 if the address
            refuses connections.
        call_timeout: Timeout in seconds of calls without a `timeout`; may be math.inf.
        name: Name of this client in the server's log.
        token: Says what this client may do. By default the token in $GRADFOLD_TOKEN, or in the file
            $GRADFOLD_TOKEN_FILE. Servers on other machines want a token.
        shared_memory: False disables shared memory with a server on this machine.
        insecure: True uses neither TLS nor the token, for servers with --insecure; or set
            $GRADFOLD_INSECURE to 1.
        ca: PEM file of your own certificate authority; by default $GRADFOLD_CA.
        cert: PEM file with the client certificate; by default $GRADFOLD_CERT.
        key: PEM file with the private key; by default $GRADFOLD_KEY.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        connect_timeout: float | None = None,
        call_timeout: float = 60.0,
        name: str | None = None,
        token: str | None = None,
        shared_memory: bool = True,
        insecure: bool = False,
        ca: str | None = None,
        cert: str | None = None,
        key: str | None = None,
    ):
        if address is None:
            address = os.environ.get(env.SERVER) or DEFAULT_ADDRESS
        self.address = address
        self._guard = Guard()
        self._call_timeout_ms = milliseconds(call_timeout)
        self._jobs: dict[Part, Job] = {}
        self._bfloat16: dict[bytes, DType] = {}  # by job: the caller's dtype instead of uint16
        self._writer = threading.local()  # a writer of keys makes one put at a time
        strings = {"name": name, "token": token, "ca_file": ca, "cert_file": cert, "key_file": key}
        options = Struct(
            "gf_options",
            size=ffi.sizeof("gf_options"),
            call_timeout_ms=self._call_timeout_ms,
            no_shared_memory=not shared_memory,
            insecure=bool(insecure),
            **{field: os.fsencode(text) for field, text in strings.items() if text},
        )

        def attempt(slice_ms: int) -> None:
            options.pointer.connect_timeout_ms = slice_ms
            slot = ffi.new("gf_client **")
            status = errors.checked(lib.gf_connect, self.address.encode(), options, slot)
            self._guard.handle = slot[0]
            if warning := to_str(status.message):
                logger.warning("%s", printable(warning))

        try:
            if connect_timeout is None:
                attempt(0)
            else:
                _in_slices(
                    attempt,
                    milliseconds(connect_timeout),
                    _CONNECT_SLICE_MS,
                    errors.Unreachable.code,
                )
        except errors.Unreachable as error:
            raise errors.Unreachable(
                f"{error}. Start gradfoldd there, or use its address"
            ) from None

    def close(self) -> None:
        """Closes the connection.

        Operations in progress fail with Cancelled. Arrays of buffers and views remain valid. May be
        called repeatedly.
        """
        if self._guard.handle:
            self._guard.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if hasattr(self, "_guard"):  # missing if __init__() was called with wrong arguments
            self.close()

    def __repr__(self) -> str:
        return f"<gradfold.Client {self.address}{' (closed)' if self._guard.closed else ''}>"

    # -- Jobs -------------------------------------------------------------------------------------

    def _call(
        self,
        function: Callable[..., int],
        *arguments: object,
        timeout: float | None,
        results: Iterable[CData] = (),
    ) -> None:
        """Runs function(handle, *arguments, timeout_ms, *results, error)."""

        def attempt(slice_ms: int) -> None:
            with self._guard as handle:
                errors.checked(function, handle, *arguments, slice_ms, *results)

        _in_slices(
            attempt,
            milliseconds(timeout, self._call_timeout_ms),
            _CALL_SLICE_MS,
            errors.DeadlineExceeded.code,
        )

    def ping(self, timeout: float | None = None, part: Part | None = None) -> ServerInfo:
        """Checks that all servers answer.

        Args:
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.
            part: Asks only the server that has this part, or would have it.

        Returns:
            The version and limits of the server.
        """
        info = ffi.new("gf_server_info *")
        if part is None:
            self._call(lib.gf_ping, timeout=timeout, results=[info])
        else:
            self._call(lib.gf_ping_part, *_place(part), timeout=timeout, results=[info])
        return ServerInfo(
            to_str(info.version),
            info.max_header_bytes,
            info.max_body_bytes,
            info.shared_memory,
            info.servers,
            info.memory_left,
            info.started_us,
        )

    def create_job(
        self,
        name: str | Part,
        nodes: Nodes,
        world_size: int,
        *,
        quorum: int = 0,
        grace: float = 0.0,
        reduction: str = "sum",
        accumulation: str = "exact",
        non_finite: str = "reject",
        retain_rounds: int = 2,
        durability: str = "server",
        error_feedback: bool = False,
        internal: bool = False,
        round_bytes: int = 0,
        timeout: float | None = None,
    ) -> Job:
        """Creates a job.

        If a job with the same name and spec exists, returns that job. All workers make the same
        call.

        Args:
            name: Name of the job, or one of its parts: see `Part`.
            nodes: A list of `Node`, or {name: array} to copy names, shapes and dtypes.
            world_size: Number of workers; they are numbered from 0.
            quorum: A round closes when all workers are final, or `grace` seconds after this many
                are. 0 means all workers.
            grace: Seconds to wait for stragglers. It ends early when all workers are final that
                were final in the round before.
            reduction: "sum" or "mean" of the contributions, with the weights of their pushes.
            accumulation: "exact": the order of the pushes does not change the result, not even its
                last bit; "in_order": ordinary additions in the order of the pushes.
            non_finite: "reject" refuses pushes that contain NaN or infinity; "propagate" adds them.
            retain_rounds: Number of closed rounds that can still be pulled.
            durability: "server": the job survives what the server's state directory survives;
                "memory": it ends with the server, and its pushes wait for no disk.
            error_feedback: Enables error feedback: the quantization error in sums of "bf16", "f16",
                "i8_block" and "i4_block" is added to those of the next round, so that small values
                are not lost.
            internal: True for a part without sums that people care about: `gradfold status` and the
                dashboard do not show it.
            round_bytes: Size of all pushes of one round, for which the server reserves memory; 0:
                each node gets its `expected` contributions, or else one from each worker.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The job. `Job.created` may be False for a new job if the connection was lost during the
            call.

        Raises:
            AlreadyExists: The job exists with another spec.
            ResourceExhausted: The server cannot reserve the memory of the job. The reference has
                the formula.
        """
        nodes = job_module.nodes_of(nodes)
        job, part = _place(Part(name) if isinstance(name, str) else name)
        self._note_dtypes(job, (node._bfloat16 for node in nodes))
        spec = lib.gf_spec_new(job, unsigned("world_size", world_size, 32))
        if not spec:
            raise errors.NoMemory("cannot create a spec: out of memory")
        try:
            job_module.set_policies(
                spec,
                reduction=reduction,
                accumulation=accumulation,
                non_finite=non_finite,
                durability=durability,
            )
            lib.gf_spec_set_quorum(
                spec, unsigned("quorum", quorum, 32), unsigned("grace", round(grace * 1000), 64)
            )
            lib.gf_spec_set_retain_rounds(spec, unsigned("retain_rounds", retain_rounds, 32))
            lib.gf_spec_set_error_feedback(spec, bool(error_feedback))
            job_module.add_nodes(spec, nodes)
            lib.gf_spec_set_part(spec, to_c(part), bool(internal))
            lib.gf_spec_set_round_bytes(spec, unsigned("round_bytes", round_bytes, 64))
            created, handle = ffi.new("bool *"), ffi.new("gf_job **")
            self._call(lib.gf_job_create, spec, timeout=timeout, results=[created, handle])
        finally:
            lib.gf_spec_free(spec)
        return self._remember(handle[0], JobAndPart(job, part), nodes, created[0])

    def describe(self, job: AnyJob, timeout: float | None = None) -> Job:
        """Returns the current state of a job, or of one of its parts.

        For the name of a job with several parts, returns the newest one that is not internal.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Raises:
            NotFound: There is no such job.
        """
        handle, place = ffi.new("gf_job **"), _place(job)
        self._call(lib.gf_job_describe, *place, timeout=timeout, results=[handle])
        return self._remember(handle[0], place)

    def _remember(
        self,
        handle: CData,
        place: JobAndPart,
        nodes: tuple[Node, ...] | None = None,
        created: bool = False,
    ) -> Job:
        try:
            job = job_module.job_of(handle, place, nodes, created)
        finally:
            lib.gf_job_free(handle)
        self._jobs[job.part] = job
        return job

    def delete_job(self, job: AnyJob, timeout: float | None = None) -> None:
        """Deletes a job on all servers, or only the given `Part`.

        Pushes and pulls in progress fail with NotFound. Use a new name for a new run, because late
        pushes of the old run may still arrive.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Raises:
            NotFound: There is no such job.
        """
        self._jobs.clear()
        started = time.monotonic()
        try:
            self._call(
                lib.gf_job_delete,
                *_place(job.name if isinstance(job, Job) else job),
                timeout=timeout,
            )
        except errors.NotFound:
            if time.monotonic() - started < _CALL_SLICE_MS / 1000:
                raise  # after that time, an earlier slice of this call has deleted the job

    def end_job(self, name: str, timeout: float | None = None) -> None:
        """Says that a job has ended.

        Its sums can still be pulled until other jobs need the memory, for at most seven days. While
        one of its workers is connected and uses no other job, the job stays. A push to the job
        makes it go on.

        Args:
            name: The name of the job.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.
        """
        self._call(lib.gf_job_end, name.encode(), timeout=timeout)

    def jobs(self, timeout: float | None = None, misplaced: bool = False) -> list[str]:
        """Returns the names of all jobs.

        Args:
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.
            misplaced: Only jobs that are not on the server where this client looks for them,
                because their clients have another list of servers.
        """
        return self._names(
            lib.gf_job_list_misplaced if misplaced else lib.gf_job_list, timeout=timeout
        )

    def parts(self, job: AnyJob, timeout: float | None = None) -> list[str]:
        """Returns the names of the parts of a job.

        With several servers, asks only the one that has the given `Part`, or would have it.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.
        """
        return self._names(lib.gf_job_list_parts, *_place(job), timeout=timeout)

    def _names(
        self, function: Callable[..., int], *arguments: object, timeout: float | None
    ) -> list[str]:
        slot = ffi.new("gf_job_names **")
        self._call(function, *arguments, timeout=timeout, results=[slot])
        handle = slot[0]
        try:
            return [
                to_str(lib.gf_job_names_get(handle, i))
                for i in range(lib.gf_job_names_count(handle))
            ]
        finally:
            lib.gf_job_names_free(handle)

    def close_round(self, job: AnyJob, round: int, timeout: float | None = None) -> str:
        """Closes a round without its missing workers, and opens the next round.

        Does nothing if the round is closed already.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            round: The number of the round.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The state of the round: "closing" or "closed".
        """
        state = ffi.new("gf_round_state *")
        self._call(
            lib.gf_round_close,
            *_place(job),
            unsigned("round", round, 64),
            timeout=timeout,
            results=[state],
        )
        return ROUND_STATES[state[0]]

    # -- Push and pull ----------------------------------------------------------------------------

    def push(
        self,
        job: AnyJob,
        round: int | None,
        worker: int,
        sequence: int,
        tensors: Tensors = (),
        *,
        final: bool = False,
        checksum: bool = False,
        scalars: Scalars = NO_SCALARS,
        weight: int = 1,
        timeout: float | None = None,
    ) -> PushResult:
        """Adds arrays to the sums of a round. The server adds all of them or none.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            round: None selects the round that is open when the push is complete. The result names
                the round. The sequence must then be new in the whole job: draw a random number.
            worker: Number of this worker, from 0 to world_size - 1.
            sequence: Number of this push. Each push of a worker in a round needs another number. If
                a push is repeated with the same number, the server counts it once.
            tensors: {name or id of a node: array}, or a list of such pairs. The arrays must be
                C-contiguous, must have the shapes of their nodes, and must not change during the
                call. uint16 arrays hold bfloat16.
            final: True for the last push of this worker in the round.
            checksum: True to detect arrays that change on their way to the server.
            scalars: Up to 8 numbers for the dashboard of the server, such as {"loss": 0.5}.
            weight: How often the arrays are added, such as their number of samples: 1 to 2**24. A
                mean is divided by the sum of the weights.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The round, and whether the push was a duplicate.

        Raises:
            StaleRound: The round is closed.
            ShapeMismatch: An array has another shape than its node.
            NonFinite: An array has NaN or infinity, and the job rejects these.
        """
        return self._run(
            self.push_async(
                job,
                round,
                worker,
                sequence,
                tensors,
                final=final,
                checksum=checksum,
                scalars=scalars,
                weight=weight,
                timeout=timeout,
            )
        )

    def pull(
        self,
        job: AnyJob,
        round: int | None = None,
        into: Into = None,
        *,
        wait: bool = True,
        timeout: float | None = None,
    ) -> PullResult:
        """Waits until the sums of a round are complete, and returns them.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            round: None selects the newest closed round, or round 0 if no round is closed yet.
            into: {name or id of a node: array for its sum}; or a list of names and ids; or None for
                all nodes. The arrays must be C-contiguous and have the dtype and size of their
                nodes. New arrays for "bf16" are uint16 with the bits. They have the bfloat16 of
                ml_dtypes (JAX) if this client has used it in create_job() or a push of the job.
            wait: False raises DeadlineExceeded at once if the sums are not complete.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The sum or mean of each node, with its number of contributions.

        Raises:
            NotFound: The server no longer keeps the round.
            FutureRound: The round is not open yet.
        """
        return self._run(self.pull_async(job, round, into, wait=wait, timeout=timeout))

    def push_pull(
        self,
        job: AnyJob,
        round: int,
        worker: int,
        sequence: int,
        tensors: Tensors,
        into: Into = None,
        *,
        final: bool = True,
        checksum: bool = False,
        scalars: Scalars = NO_SCALARS,
        weight: int = 1,
        timeout: float | None = None,
    ) -> tuple[PushResult, PullResult]:
        """Makes a push and a pull of the same round, faster than one after the other.

        The arrays of `tensors` and `into` must not share memory.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            round: The number of the round.
            worker: As for `push()`.
            sequence: As for `push()`.
            tensors: As for `push()`.
            into: As for `pull()`.
            final: As for `push()`.
            checksum: As for `push()`.
            scalars: As for `push()`.
            weight: As for `push()`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The results of the push and of the pull.
        """
        return self._run(
            self.push_pull_async(
                job,
                round,
                worker,
                sequence,
                tensors,
                into,
                final=final,
                checksum=checksum,
                scalars=scalars,
                weight=weight,
                timeout=timeout,
            )
        )

    def push_async(
        self,
        job: AnyJob,
        round: int | None,
        worker: int,
        sequence: int,
        tensors: Tensors = (),
        *,
        final: bool = False,
        checksum: bool = False,
        scalars: Scalars = NO_SCALARS,
        weight: int = 1,
        timeout: float | None = None,
    ) -> Operation[PushResult]:
        """Starts a push and returns at once. Takes the arguments of the blocking call.

        Returns:
            An operation, whose `wait()` returns the result.
        """
        push = self._push(
            job, round, worker, sequence, tensors, final, checksum, timeout, scalars, weight
        )
        return Operation(self._guard, lib.gf_push_submit, [push], push_result)

    def pull_async(
        self,
        job: AnyJob,
        round: int | None = None,
        into: Into = None,
        *,
        wait: bool = True,
        view: bool = False,
        timeout: float | None = None,
    ) -> Operation[PullResult]:
        """Starts a pull and returns at once. Takes the arguments of the blocking call.

        Args:
            view: True returns the sums as pull_view() does, for the nodes in `into`.

        Returns:
            An operation, whose `wait()` returns the result.
        """
        arrays = self._targets(job, into, view)
        pull = pull_arguments(_place(job), self._id_of(job), round, arrays, wait, timeout, view)
        guard = self._guard

        def result(handle: CData) -> PullResult:
            return pull_result(handle, guard, pull, arrays, readonly=True)

        return Operation(guard, lib.gf_pull_submit, [pull], result)

    def push_pull_async(
        self,
        job: AnyJob,
        round: int,
        worker: int,
        sequence: int,
        tensors: Tensors,
        into: Into = None,
        *,
        final: bool = True,
        checksum: bool = False,
        scalars: Scalars = NO_SCALARS,
        weight: int = 1,
        view: bool = False,
        timeout: float | None = None,
    ) -> Operation[tuple[PushResult, PullResult]]:
        """Starts push_pull() and returns at once. Takes the arguments of the blocking call.

        Args:
            view: True returns the sums as pull_view() does, for the nodes in `into`. The program
                may change them: other processes do not see that.

        Returns:
            An operation, whose `wait()` returns the result.
        """
        push = self._push(
            job, round, worker, sequence, tensors, final, checksum, timeout, scalars, weight
        )
        arrays = self._targets(job, into, view)
        pull = pull_arguments(_place(job), self._id_of(job), round, arrays, True, timeout, view)
        guard = self._guard

        def results(handle: CData) -> tuple[PushResult, PullResult]:
            return push_result(handle), pull_result(handle, guard, pull, arrays, readonly=False)

        return Operation(guard, lib.gf_push_pull_submit, [push, pull], results)

    @contextlib.contextmanager
    def pull_view(
        self,
        job: AnyJob,
        round: int | None = None,
        nodes: Iterable[Key] | None = None,
        *,
        wait: bool = True,
        timeout: float | None = None,
    ) -> Iterator[PullResult]:
        """Pulls sums without a copy: `with client.pull_view("job", 3) as sums:`.

        The arrays are read-only and show memory of the server. If the client and the server do not
        share memory, the arrays are copies.

        The server keeps the memory until the end of the `with` block, or longer if an array is
        still in use. A client can have 64 views at a time.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            round: The number of the round.
            nodes: The names or ids of the nodes, or None for all.
            wait: As for `pull()`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.
        """
        result = self._run(
            self.pull_async(job, round, nodes, wait=wait, view=True, timeout=timeout)
        )
        try:
            yield result
        finally:
            result.arrays.clear()

    def buffer(self, shape: int | tuple[int, ...], dtype: DTypeLike = "f32") -> Any:
        """Returns an array of zeros that a server on the same machine can read directly.

        A push is not copied if all its arrays are such arrays or parts of them.

        Args:
            shape: The shape of the array.
            dtype: As for `Node`.

        Returns:
            A NumPy array, or a `Quantized` for a block dtype.
        """
        shape = tuple(shape) if isinstance(shape, Iterable) else (shape,)
        like, dtype = dtype, arrays_module.dtype_name(dtype)
        nbytes = arrays_module.outline(shape, dtype).nbytes
        if nbytes == 0:
            return arrays_module.empty(shape, dtype)
        slot = ffi.new("gf_buffer **")
        owner = Owned(self._guard, slot, lib.gf_buffer_free)
        with self._guard as handle:
            errors.checked(lib.gf_buffer_new, handle, unsigned("bytes", nbytes, 64), slot)
        address = address_of(lib.gf_buffer_data(owner.handle))
        return arrays_module.lent_array(owner, address, shape, dtype, readonly=False, like=like)

    def is_stale(self, array: Any) -> bool:
        """Returns True if a new array of `buffer()` would be faster than this one: the connection
        was lost since, and the server cannot read this array directly any more.
        """
        while isinstance(array, np.ndarray):
            array = array.base
        with self._guard:
            return array is not None and lib.gf_buffer_is_stale(array.owner.handle)

    # -- Keys -------------------------------------------------------------------------------------

    def create_keys(self, job: str, *, timeout: float | None = None) -> bool:
        """Creates the key-value store of a job, and creates the job if there is none.

        All workers make the same call.

        The keys lie in the internal part "keys". They survive a restart of the server, and end with
        the job. Any other part can have keys, too: give its `Part` to put() and read().

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            True if the job had no key-value store.
        """
        return self.create_job(
            Part(job, KEYS_PART), [], 1, retain_rounds=1, internal=True, timeout=timeout
        ).created

    def put(
        self,
        job: AnyJob,
        key: str,
        value: bytes | None,
        *,
        if_version: int | None = None,
        lease: float | None = None,
        exact: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Sets a key, or deletes keys.

        A put happens once, even if the connection is lost or the server restarts. Versions rise,
        and no version is used twice.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            key: 1 to 1,024 bytes in UTF-8, without NUL.
            value: Up to 4,000,000 bytes. None deletes all keys that begin with `key`.
            if_version: Put only if `key` has this version; 0: only if it is absent.
            lease: Seconds after which the key vanishes. A put with the value and the lease that the
                key has renews the lease: the version stays, and no read wakes up. A restarted
                server grants all leases anew.
            exact: True: a value of None deletes only `key` itself.
            timeout: Seconds until DeadlineExceeded is raised. By default, the client's
                `call_timeout`.

        Returns:
            The version of the key or of the deletion, or 0 if `if_version` was not met.

        Raises:
            NotFound: The job has no key-value store, or was deleted.
            ResourceExhausted: The store would exceed 65,536 keys or 64 MiB.
            DeadlineExceeded: The timeout has expired. The put may still happen.
        """
        writer = self._writer
        if not hasattr(writer, "number"):
            writer.number, writer.sequence = int.from_bytes(os.urandom(8), "little"), 0
        writer.sequence += 1
        return self._run(
            self.put_async(
                job,
                key,
                value,
                if_version=if_version,
                lease=lease,
                exact=exact,
                timeout=timeout,
                writer=writer.number,
                sequence=writer.sequence,
            )
        )

    def put_async(
        self,
        job: AnyJob,
        key: str,
        value: bytes | None,
        *,
        if_version: int | None = None,
        lease: float | None = None,
        exact: bool = False,
        timeout: float | None = None,
        writer: int = 0,
        sequence: int = 0,
    ) -> Operation[int]:
        """Starts a put and returns at once. Takes the arguments of the blocking call.

        Args:
            writer: A random id to reuse for frequent puts, because the server remembers each
                writer. 0 makes a new one.
            sequence: Must rise with each put of the writer, which makes one put at a time.

        Returns:
            An operation, whose `wait()` returns the result.
        """
        data = None if value is None else memoryview(value).tobytes()
        arguments = Struct(
            "gf_put_args",
            size=ffi.sizeof("gf_put_args"),
            **_place_of_keys(job)._asdict(),
            key=key_bytes(key),
            value=data,
            bytes=len(data or b""),
            exact=bool(exact),
            conditional=if_version is not None,
            if_version=unsigned("if_version", if_version or 0, 64),
            lease_ms=milliseconds(lease),
            writer=unsigned("writer", writer, 64),
            sequence=unsigned("sequence", sequence, 64),
            timeout_ms=milliseconds(timeout),
        )
        return Operation(self._guard, lib.gf_put_submit, [arguments], put_result)

    def read(
        self,
        job: AnyJob,
        prefix: str = "",
        *,
        exact: bool = False,
        after_version: int | None = None,
        wait: float = 0.0,
        values: bool = True,
        timeout: float | None = None,
    ) -> tuple[int, Values]:
        """Reads all keys that begin with `prefix`, in ascending order.

        Args:
            job: The name of the job, a `Job`, or a `Part`.
            prefix: The beginning of the keys.
            exact: True reads only the key that is equal to `prefix`.
            after_version: The first number that an earlier read has returned. This read then waits
                up to `wait` seconds until one of its keys was put, was deleted or has vanished
                since. It may return earlier. The end of the wait is no error.
            wait: Seconds to wait for a change.
            values: False returns None in place of each value.
            timeout: Counts from the end of `wait`.

        Returns:
            The newest version, and `{key: (version, value)}`.

        Raises:
            NotFound: The job has no key-value store, or was deleted.
            ResourceExhausted: The result has more than 16 MiB.
        """
        return self._run(
            self.read_async(
                job,
                prefix,
                exact=exact,
                after_version=after_version,
                wait=wait,
                values=values,
                timeout=timeout,
            )
        )

    def read_async(
        self,
        job: AnyJob,
        prefix: str = "",
        *,
        exact: bool = False,
        after_version: int | None = None,
        wait: float = 0.0,
        values: bool = True,
        timeout: float | None = None,
    ) -> Operation[tuple[int, Values]]:
        """Starts a read and returns at once. Takes the arguments of the blocking call.

        Returns:
            An operation, whose `wait()` returns the result.
        """
        arguments = Struct(
            "gf_read_args",
            size=ffi.sizeof("gf_read_args"),
            **_place_of_keys(job)._asdict(),
            prefix=key_bytes(prefix),
            exact=bool(exact),
            without_values=not values,
            timeout_ms=milliseconds(timeout),
            after_version=unsigned("after_version", after_version or 0, 64),
            wait_ms=milliseconds(wait) if wait > 0 and after_version is not None else 0,
        )
        return Operation(self._guard, lib.gf_read_submit, [arguments], read_result)

    # -- Nodes ------------------------------------------------------------------------------------

    def _job(self, job: AnyJob) -> Job:
        """Asks the server only for a job that this client has not seen yet."""
        if isinstance(job, Job):
            return job
        part = Part(job) if isinstance(job, str) else job
        return self._jobs.get(part) or self.describe(part)

    def _id_of(self, job: AnyJob) -> Callable[[Key], int]:
        """A function from the key of a node to its id."""
        return lambda key: (
            self._job(job).id(key) if isinstance(key, str) else unsigned("node", key, 64)
        )

    def _note_dtypes(self, job: bytes, dtypes: Iterable[DTypeLike | None]) -> None:
        """A program that has a bfloat16, as that of JAX, would take uint16 for integers."""
        if (bfloat16 := arrays_module.own_bfloat16(dtypes)) is not None:
            self._bfloat16[job] = bfloat16

    def _push(
        self,
        job: AnyJob,
        round: int | None,
        worker: int,
        sequence: int,
        tensors: Tensors,
        final: bool,
        checksum: bool,
        timeout: float | None,
        scalars: Scalars,
        weight: int,
    ) -> Struct:
        place = _place(job)
        pairs = list(tensors.items() if isinstance(tensors, Mapping) else tensors)
        push = push_arguments(
            place,
            self._id_of(job),
            round,
            worker,
            sequence,
            pairs,
            final,
            checksum,
            timeout,
            scalars,
            weight,
        )
        self._note_dtypes(place.job, (array.dtype for _, array in pairs))
        return push

    def _targets(self, job: AnyJob, into: Into, view: bool) -> dict[Key, Array]:
        """Returns the arrays that a pull fills. For a view, they only have shapes and dtypes."""
        if isinstance(into, Mapping) and not view:
            return {
                key: arrays_module.check(array, f"pull: node {key!r}", writeable=True)
                for key, array in into.items()
            }
        known = self._job(job)
        if into is None:
            into = [node.name or i for i, node in enumerate(known.nodes)]
        allocate = arrays_module.outline if view else arrays_module.empty
        bfloat16 = self._bfloat16.get(known.name.encode())
        arrays = {}
        for key in into:
            node = known.node(key)
            arrays[key] = arrays_module.with_bfloat16(allocate(node.shape, node.dtype), bfloat16)
        return arrays

    @staticmethod
    def _run(operation: Operation[Result]) -> Result:
        """Waits for the operation. If anything interrupts the wait, the operation is cancelled."""
        try:
            return operation.wait()
        finally:
            operation.cancel()
