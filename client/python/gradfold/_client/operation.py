"""Pushes and pulls in progress: the result of push_async(), pull_async() and push_pull_async()."""

import contextlib
import copy
import ctypes
import math
import time
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

from gradfold import errors
from gradfold._client.arrays import Key, view_arrays
from gradfold._client.ffi import (
    GRADIENT_FIELDS,
    ROUND_STATES,
    gf_error,
    gf_pull_result,
    gf_push_result,
    lib,
)
from gradfold._client.guard import Guard

_SLICE_MS = 100  # the longest wait in the library, so that Ctrl-C and close() take effect
_DUPLICATE = 2  # GF_DUPLICATE

Result = TypeVar("Result")


@dataclass(frozen=True)
class PushResult:
    """The result of a push.

    round:     the round to which the arrays were added
    duplicate: True if the server had accepted the same push before; it was not added again
    ignored:   the number of arrays for nodes that require no gradient
    """

    round: int
    duplicate: bool
    ignored: int


@dataclass(frozen=True)
class PullResult:
    """The result of a pull. `result["weight"]` is short for `result.arrays["weight"]`.

    round:         the round of the sums
    state:         state of the round: "open", "closing" or "closed"
    arrays:        an array or a `Quantized` for each node, by the keys of the call
    contributions: the number of arrays in each sum, by the same keys
    weights:       the sum of the weights of these arrays, by the same keys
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

    def __init__(self, guard: Guard, push: Any = None, pull: Any = None, other: Any = None):
        """Starts the operation. push, pull: results of push_arguments() and pull_arguments().
        other: in place of both, a function of the library and its arguments"""
        self._guard, self._push, self._pull = guard, push, pull
        self._handle = ctypes.c_void_p()  # the library sets it, so that Ctrl-C cannot lose it
        self._waiting = 0  # the number of threads that wait for this operation
        self._complete = False
        self._result: Any = None
        self._failure: Exception | None = None
        submit = (
            lib.gf_push_pull_submit
            if push and pull
            else lib.gf_push_submit
            if push
            else lib.gf_pull_submit
        )
        submit, *arguments = other or (submit, *filter(None, (push, pull)))
        with guard as client:
            errors.checked(submit, client, *arguments, self._handle)

    @property
    def done(self) -> bool:
        """True if the operation is complete or has failed. Does not wait."""
        self._guard.check_fork()
        with self._guard.lock:
            return not self._handle or bool(lib.gf_op_test(self._handle))

    def wait(self, timeout: float | None = None) -> Result:
        """Waits until the operation is complete, and returns a PushResult, a PullResult, or both as
        a pair. Raises an `Error` if the operation failed. May be called repeatedly.

        timeout: seconds after which TimeoutError is raised. The operation continues then.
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
        """Stops the operation, so that its arrays may be changed. The server may have accepted a
        push all the same. Does nothing if the operation is complete. Raises RuntimeError while
        another thread waits for the operation."""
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
            error = gf_error()
            code = lib.gf_op_wait(self._handle, error)
            if code:
                self._failure = errors.failure(code, error)
            else:
                self._result = self._read_result()
            self._complete = True
        if self._handle and not self._waiting:
            lib.gf_op_free(self._handle)
            self._handle = ctypes.c_void_p()
            self._push = self._pull = None

    def _read_result(self) -> Any:
        if self._push is None:
            return self._pulled()
        raw = gf_push_result()
        lib.gf_op_push_result(self._handle, raw)
        pushed = PushResult(raw.round, raw.verdict == _DUPLICATE, raw.ignored)
        return pushed if self._pull is None else (pushed, self._pulled())

    def _pulled(self) -> PullResult:
        raw = gf_pull_result()
        lib.gf_op_pull_result(self._handle, raw)
        arrays, entries = self._pull.arrays, list(GRADIENT_FIELDS.iter_unpack(self._pull.entries))
        if self._pull.view:
            arrays = view_arrays(self._guard, raw.view, arrays, entries, readonly=not self._push)
        *_, counts, weights = zip(*entries)
        return PullResult(
            raw.round,
            ROUND_STATES[raw.state],
            arrays,
            dict(zip(arrays, counts)),
            dict(zip(arrays, weights)),
        )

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
    """Waits until one of the operations is complete, and returns it. All operations must belong to
    the same client. timeout: seconds after which TimeoutError is raised."""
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
        handles = (ctypes.c_void_p * len(operations))(*[op._handle.value for op in operations])
        for op in operations:
            op._waiting += 1
    try:
        while True:
            slice_ms = math.ceil(min(max(0.0, end - time.monotonic()) * 1000, _SLICE_MS))
            index = ctypes.c_size_t()
            # After close(), all operations are complete, and the client's handle is not used.
            call: Any = contextlib.nullcontext() if guard.wait_closed() else guard
            with call, contextlib.suppress(errors.DeadlineExceeded):
                errors.checked(lib.gf_op_wait_any_for, handles, len(handles), slice_ms, index)
                return operations[index.value]
            if time.monotonic() >= end:
                raise TimeoutError(f"no operation is complete after {timeout:g} s")
    finally:
        with guard.lock:
            for op in operations:
                op._waiting -= 1
