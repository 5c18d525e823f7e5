"""Pushes and pulls in progress: the result of push_async(), pull_async() and push_pull_async()."""

import contextlib
import copy
import math
import time
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from gradfold import errors
from gradfold._client.arrays import Array, Key, view_arrays
from gradfold._client.ffi import ROUND_STATES, CData, Struct, ffi, lib
from gradfold._client.guard import Guard

_SLICE_MS = 100  # the longest wait in the library, so that Ctrl-C and close() take effect


Result = TypeVar("Result")


@dataclass(frozen=True)
class PushResult:
    """The result of a push.

    Attributes:
        round: The round to which the arrays were added.
        duplicate: True if the server had accepted the same push before; it was not added again.
        ignored: The number of arrays for nodes that require no gradient.
    """

    round: int
    duplicate: bool
    ignored: int


@dataclass(frozen=True)
class PullResult:
    """The result of a pull. `result["weight"]` is short for `result.arrays["weight"]`.

    Attributes:
        round: The round of the sums.
        state: State of the round: "open", "closing" or "closed".
        arrays: An array or a `Quantized` for each node, by the keys of the call.
        contributions: The number of arrays in each sum, by the same keys.
        weights: The sum of the weights of these arrays, by the same keys.
    """

    round: int
    state: str
    arrays: dict[Key, Any]
    contributions: dict[Key, int]
    weights: dict[Key, int]

    def __getitem__(self, key: Key) -> Any:
        return self.arrays[key]


class Operation(Generic[Result]):
    """A push, a pull, or both, in progress. `wait()` returns the result.

    The operation keeps its arrays alive. An operation that is deleted before it is complete is
    cancelled. Any thread may wait for it.
    """

    def __init__(
        self,
        guard: Guard,
        submit: Callable[..., int],
        arguments: list[Struct],
        read_result: Callable[[CData], Result],
    ):
        self._guard = guard
        self._arguments = arguments  # the library borrows their memory until gf_op_free()
        self._read_result: Callable[[CData], Result] | None = read_result
        self._slot = ffi.new("gf_op **")  # the library fills it, so Ctrl-C cannot lose the handle
        self._waiting = 0  # the number of threads that wait for this operation
        self._complete = False
        self._result: Result | None = None
        self._failure: Exception | None = None
        with guard as client:
            errors.checked(submit, client, *arguments, self._slot)

    @property
    def _handle(self) -> CData:
        return self._slot[0]

    @property
    def done(self) -> bool:
        """True if the operation is complete or has failed. Does not wait."""
        self._guard.check_fork()
        with self._guard.lock:
            return not self._handle or bool(lib.gf_op_test(self._handle))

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
        with self._guard.lock:
            self._collect()
        if self._failure is not None:
            # A stored traceback would keep the caller's objects alive, until the next collection.
            raise copy.copy(self._failure)
        return cast(Result, self._result)

    def cancel(self) -> None:
        """Stops the operation, so that its arrays may be changed.

        The server may have accepted a push all the same. Does nothing if the operation is complete.
        Raises RuntimeError while another thread waits for the operation.
        """
        self._guard.check_fork()
        with self._guard.lock:
            if self._waiting:
                raise RuntimeError("cannot cancel: another thread is waiting for this operation")
            if not self.done:
                self._complete = True
                self._failure = errors.Cancelled("the operation was cancelled")
            self._collect()

    def _collect(self) -> None:
        """Keeps the result, and frees everything else unless other threads still wait."""
        if not self._complete:
            error = ffi.new("gf_error *")
            code = lib.gf_op_wait(self._handle, error)
            if code:
                self._failure = errors.failure(code, error)
            else:
                assert self._read_result is not None
                self._result = self._read_result(self._handle)
            self._complete = True
        if self._handle and not self._waiting:
            lib.gf_op_free(self._handle)
            self._slot[0] = ffi.NULL
            self._arguments = []
            self._read_result = None  # it may refer to arrays

    def __del__(self) -> None:
        if not self._handle or self._guard.forked:
            return
        with self._guard.lock:
            if not lib.gf_op_test(self._handle):
                warnings.warn(
                    "a gradfold operation was deleted before it was complete",
                    ResourceWarning,
                    stacklevel=2,
                    source=self,
                )
            lib.gf_op_free(self._handle)


def wait_any(
    operations: Iterable[Operation[Result]], timeout: float | None = None
) -> Operation[Result]:
    """Waits until any of the operations is complete or has failed.

    Args:
        operations: Operations of one client.
        timeout: Seconds to wait, or None for no limit.

    Returns:
        That operation. Its `wait()` does not block.

    Raises:
        TimeoutError: The timeout has expired.
        ValueError: There is no operation, or they belong to different clients.
    """
    operations = list(operations)
    if not operations:
        raise ValueError("wait_any: no operation is given")
    guard = operations[0]._guard
    if any(op._guard is not guard for op in operations):
        raise ValueError("wait_any: the operations belong to different clients")
    guard.check_fork()
    end = time.monotonic() + (math.inf if timeout is None else timeout)
    with guard.lock:
        complete = next((op for op in operations if not op._handle), None)
        if complete is not None:
            return complete
        handles = ffi.new("gf_op *[]", [op._handle for op in operations])
        for op in operations:
            op._waiting += 1
    try:
        while True:
            slice_ms = math.ceil(min(max(0.0, end - time.monotonic()) * 1000, _SLICE_MS))
            index = ffi.new("size_t *")
            # After close(), all operations are complete, and the client's handle is not used.
            call = contextlib.nullcontext() if guard.wait_closed() else guard
            with call, contextlib.suppress(errors.DeadlineExceeded):
                errors.checked(lib.gf_op_wait_any_for, handles, len(handles), slice_ms, index)
                return operations[int(index[0])]
            if time.monotonic() >= end:
                raise TimeoutError(f"no operation is complete after {timeout:g} s")
    finally:
        with guard.lock:
            for op in operations:
                op._waiting -= 1


def push_result(handle: CData) -> PushResult:
    result = ffi.new("gf_push_result *")
    lib.gf_op_push_result(handle, result)
    return PushResult(result.round, result.verdict == lib.GF_DUPLICATE, result.ignored)


def pull_result(
    handle: CData, guard: Guard, pull: Struct, arrays: dict[Key, Array], readonly: bool
) -> PullResult:
    result = ffi.new("gf_pull_result *")
    lib.gf_op_pull_result(handle, result)
    entries = list(pull.pointer.gradients[0 : len(arrays)])
    if pull.pointer.view:
        arrays = view_arrays(guard, result.view, arrays, entries, readonly)
    return PullResult(
        result.round,
        ROUND_STATES[result.state],
        arrays,
        contributions={key: entry.contributions for key, entry in zip(arrays, entries)},
        weights={key: entry.weight for key, entry in zip(arrays, entries)},
    )
