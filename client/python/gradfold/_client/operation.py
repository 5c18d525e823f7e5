"""Calls in progress: the results of push_async(), pull_async() and the like."""

import contextlib
import copy
import itertools
import math
import operator
import time
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, cast

from gradfold import errors
from gradfold._arrays.devices import Upload
from gradfold._client.ffi import CData, Struct, ffi, lib
from gradfold._client.guard import Guard

WAIT_SLICE_MS = 100  # Ctrl-C takes effect between two waits. Requests continue meanwhile.

_FIRST_OPERATIONS = 16  # wait_any() searches the first 16 operations, then the first 256, and so on

_CANCELLED = "the operation was cancelled. If it has a pull, that may have written to `into`"

_submission_of = operator.attrgetter("_submission")
_guard_of = operator.attrgetter("guard")
_slot_of = operator.attrgetter("_slot")


class Submission[Result]:
    """A gf_op, with the memory that it borrows and with its outcome.

    This class is separate from `Operation`, because a push continues after the program drops that.

    Attributes:
        is_collected: The outcome is in `result` or `failure`.
        is_seen: The program has got the outcome, or has cancelled the operation.
        on_seen: Is called when `is_seen` is set.
        on_dropped: Is called when the program has no `Operation` for this submission any more.
    """

    def __init__(
        self, guard: Guard, arguments: list[Struct], read_result: Callable[[CData], Result]
    ):
        self.guard = guard
        self.is_collected = False
        self.is_seen = False
        self.on_seen: Callable[[Submission[Any]], None] | None = None
        self.on_dropped: Callable[[Submission[Any]], None] | None = None
        self.result: Result | None = None
        self.failure: errors.Error | None = None
        self._arguments = arguments  # the library borrows their memory until gf_op_free()
        self._read_result: Callable[[CData], Result] | None = read_result
        self._readers = 0  # the running calls of _read_outcome()
        self._slot = ffi.new("gf_op **")  # the library fills it, so Ctrl-C cannot lose the handle
        self._free = lib.gf_op_free  # `lib` is gone at the interpreter's exit

    def submit(self, function: Callable[..., int]) -> None:
        """Calls gf_push_submit() or a function like it."""
        with self.guard as client:
            errors.checked(function, client, *self._arguments, self._slot)

    @property
    def handle(self) -> CData:
        return self._slot[0]

    @property
    def waiting(self) -> int:
        """The number of threads that wait for the gf_op."""
        return sum(self in awaited for awaited in list(self.guard.awaited.values()))

    @property
    def done(self) -> bool:
        with self.guard.lock:  # another thread's cancel() may still be in gf_op_free()
            return not self.handle or _first_complete(self.guard, [self]) is not None

    @property
    def has_failed_push(self) -> bool:
        """True if the server has not accepted the push of a complete gf_op that is not freed."""
        handles, results = _handles_before_freed([self]), [ffi.new("gf_push_result *")]
        return not all(map(lib.gf_op_push_result, handles, results))

    @property
    def has_pulled(self) -> bool:
        """True if the pull has written all its sums. Reads no failure of the gf_op."""
        with self.guard.lock:
            handles, results = _handles_before_freed([self]), [ffi.new("gf_pull_result *")]
            if any(map(lib.gf_op_pull_result, handles, results)):
                return True
            return self.is_collected and self.failure is None

    def _read_failure(self) -> errors.Error | None:
        """Returns the failure of the gf_op, which must be complete."""
        error = ffi.new("gf_error *")
        code = lib.gf_op_wait(self.handle, error)
        return errors.failure(code, error) if code else None

    def _read_outcome(self) -> None:
        """Reads the complete gf_op. A signal handler may do so meanwhile, but cannot free it."""
        self._readers += 1
        try:
            if not self.is_collected:
                assert self._read_result is not None
                failure = self._read_failure()
                self._keep(failure, None if failure else self._read_result(self.handle))
        finally:
            self._readers -= 1

    def _keep(self, failure: errors.Error | None, result: Result | None) -> None:
        if not self.is_collected:
            self.failure, self.result, self.is_collected = failure, result, True

    def collect(self) -> None:
        """Keeps the outcome, and frees everything else unless other calls still use it.

        Cancels a gf_op that is not complete. Hold the lock of the guard.
        """
        if self.done:
            self._read_outcome()
        else:
            self._keep(errors.Cancelled(_CANCELLED), None)
        if not self._readers and not self.waiting:
            self._free_handle()
            self._arguments = []
            self._read_result = None  # it may refer to arrays

    def hand_over(self) -> None:
        """Collects the outcome for the program. Hold the lock of the guard."""
        self.is_seen = True
        if self.on_seen is not None:
            self.on_seen(self)
        self.collect()

    def _free_handle(self) -> None:
        if handle := self.handle:
            self._slot[0] = ffi.NULL
            self._free(handle)

    def __del__(self) -> None:
        if not self.handle or self.guard.forked:
            return
        if self.guard.is_finalizing():  # a frozen thread may hold the lock
            self._free(self.handle)
            return
        with self.guard.lock:
            was_done = self.done
            self._free_handle()
        if not was_done:
            warnings.warn(
                "a gradfold operation was deleted before it was complete",
                ResourceWarning,
                stacklevel=2,
            )


class Operation[Result]:
    """A push, a pull, or both, in progress. `wait()` returns the result.

    The operation borrows the arrays of `into`, and pushed arrays of `Client.buffer()`: leave them
    alone until it is complete. Any thread may wait for it.

    Sums for a GPU are copied to it by the first call that finds the operation complete: `wait()`,
    `done`, `cancel()` or `wait_any()`. Any stream can then read them.

    A push continues if the program drops its operation, and a later call of the client raises its
    failure. Any other operation that is dropped before it is complete is cancelled.
    """

    def __init__(self, submission: Submission[Result], upload: Upload | None):
        self._submission = submission
        self._upload = upload

    def _deliver(self) -> None:
        """Brings the sums of a complete operation to their devices, without the guard's lock."""
        if self._upload is not None and self._submission.has_pulled:
            self._upload.run()

    @property
    def done(self) -> bool:
        """True if the operation is complete or has failed. Does not wait for the server."""
        self._submission.guard.check_fork()
        if not self._submission.done:
            return False
        self._deliver()
        return True

    def wait(self, timeout: float | None = None) -> Result:
        """Waits until the operation is complete. May be called repeatedly.

        Args:
            timeout: Seconds to wait, or None for no limit.

        Returns:
            The result of the blocking variant of the call.

        Raises:
            TimeoutError: The timeout has expired. The operation continues.
            Error: The operation has failed.
        """
        if not self.done:
            wait_any([self], timeout)
        submission = self._submission
        with submission.guard.lock:
            submission.hand_over()
        if submission.failure is not None:
            # A stored traceback would keep the caller's objects alive, until the next collection.
            raise copy.copy(submission.failure)
        return cast(Result, submission.result)

    def cancel(self) -> None:
        """Stops the operation, so that the arrays that it borrows may be changed.

        The server may have accepted a push anyway. If it has not, the worker's next final push of
        that round fails, and can be repeated. Of a complete operation, only the error is dismissed.
        Raises RuntimeError while a call waits for the operation.
        """
        submission = self._submission
        submission.guard.check_fork()
        with submission.guard.lock:
            if submission.waiting:
                raise RuntimeError(
                    "cannot cancel: another thread is waiting for this operation, or a signal "
                    "handler has interrupted a wait for it. close() ends all waits"
                )
            submission.hand_over()
        self._deliver()

    def __del__(self) -> None:
        if on_dropped := self._submission.on_dropped:
            on_dropped(self._submission)


def wait_any[Result](
    operations: Iterable[Operation[Result]], timeout: float | None = None
) -> Operation[Result]:
    """Waits until any of the operations is complete or has failed.

    List the oldest operations first, because the search ends at the first complete one. A call that
    has to wait takes time in proportion to the number of operations.

    Args:
        operations: Operations of one client.
        timeout: Seconds to wait, or None for no limit.

    Returns:
        That operation. Its `wait()` does not block.

    Raises:
        TimeoutError: The timeout has expired.
        ValueError: There is no operation, or the search has met operations of different clients.
    """
    if not isinstance(operations, Collection):
        operations = list(operations)
    count = _FIRST_OPERATIONS
    while True:
        first = list(itertools.islice(operations, count))
        submissions = list(map(_submission_of, first))
        guard = _guard_of_all(submissions)
        place = _first_complete(guard, submissions)
        if place is None and len(first) < count:
            place = _wait_for_first(guard, submissions, timeout)
        if place is not None:
            first[place]._deliver()
            return first[place]
        count *= _FIRST_OPERATIONS


def _guard_of_all(submissions: list[Submission[Any]]) -> Guard:
    if not submissions:
        raise ValueError("cannot wait for any operation: the list is empty")
    guard = submissions[0].guard
    if len(set(map(_guard_of, submissions))) > 1:
        raise ValueError("cannot wait for the operations: they belong to different clients")
    guard.check_fork()
    guard.was_interrupted = False
    return guard


def _handles_before_freed(submissions: list[Submission[Any]]) -> Iterator[CData]:
    """Stops at the first submission that has freed its handle. That submission is complete.

    With map(), no Python code runs between reading a handle and using it. So no signal handler can
    free it in between.
    """
    handles = map(operator.itemgetter(0), map(_slot_of, submissions))
    return itertools.takewhile(bool, handles)


def _first_complete(guard: Guard, submissions: list[Submission[Any]]) -> int | None:
    """Returns the place of the first complete submission."""
    with guard.lock:
        are_complete = map(lib.gf_op_test, _handles_before_freed(submissions))
        place = len(list(itertools.takewhile(operator.not_, are_complete)))
    return place if place < len(submissions) else None


def _wait_for_first(guard: Guard, submissions: list[Submission[Any]], timeout: float | None) -> int:
    """Returns the place of a submission when it is complete."""
    end = time.monotonic() + (math.inf if timeout is None else timeout)
    if math.isnan(end):
        raise ValueError("cannot wait: the timeout is NaN")
    awaited = set(submissions)
    key = id(awaited)
    guard.acquire()  # if the client is closed, all its operations are complete
    try:
        with guard.lock:
            guard.awaited[key] = awaited
        handles = list(_handles_before_freed(submissions))
        if len(handles) < len(submissions):
            return len(handles)
        array, place = ffi.new("gf_op *[]", handles), ffi.new("size_t *")
        while True:
            slice_ms = math.ceil(min(max(0.0, end - time.monotonic()) * 1000, WAIT_SLICE_MS))
            with contextlib.suppress(errors.DeadlineExceeded):
                errors.checked(lib.gf_op_wait_any_for, array, len(array), slice_ms, place)
                return int(place[0])
            if time.monotonic() >= end:
                break
    except BaseException:  # a signal handler has raised it
        guard.was_interrupted = True
        raise
    finally:
        guard.awaited.pop(key, None)  # before any other call, which Ctrl-C could interrupt
        guard.release()
    raise TimeoutError(f"no operation is complete after {timeout:g} s")
