"""Calls in progress, and the threads that make them.

A call has two halves. Its *start* submits it to the communicator, and its *finish* waits for that
and writes the outputs. Calls start and finish in their order, and they overlap, which keeps the
link busy. But a call starts only after the end of each earlier call that:
- writes memory that the call uses, or reads memory that the call writes,
- consists of several collectives, or
- has a future already, because a callback may make collectives, or write any tensor.

A callback's collectives follow the calls that were made before it was attached. So all ranks have
the same order, whether the callback runs at once or later. If a later call has overtaken them,
which can happen with a future of another group or with several callbacks, the group fails.

With tensors of a device:
1. A call notes the work that the caller's stream has. The start waits for this work.
2. The start copies the inputs to the host in a side stream. The finish copies the results back.
3. The call is complete when the results are on the device. So any stream can use them.

An error of the device is the error of the call. But PyTorch needs the device even to pass an error
through a future. If that fails, the script would wait for ever, so the process ends.
"""

import collections
import datetime
import functools
import itertools
import math
import os
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from gradfold._torch_utils import compat, internals
from gradfold._torch_utils.streams import QueuedWork, has_streams, side_streams
from gradfold.distributed import _callbacks
from gradfold.distributed._watchdog import TICK, Failure

Start = Callable[[], Callable[[], None] | None]  # returns the finish, or has done everything

_Span = tuple[float, float]  # the first address of a tensor, and the address after its last byte

_STARTED_MAX = 32  # calls that overlap


def span_of(tensor: torch.Tensor) -> _Span:
    """A tensor whose addresses are unknown counts as all memory."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout != torch.strided:
        return 0, math.inf
    if tensor.numel() == 0:
        return 0, 0
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size()


def _intersect(spans: Sequence[_Span], others: Sequence[_Span]) -> bool:
    return any(
        start < other_end and other_start < end
        for start, end in spans
        for other_start, other_end in others
    )


class Work(compat.Work):
    """An asynchronous collective, send or receive.

    Args:
        title: The name of the profiler's event.
        inputs: The tensors that the call reads.
        outputs: The tensors that the call writes, and its result.

    Attributes:
        is_compound: The start itself waits for collectives, so the script must not run it.
        is_bucket: The call reduces gradients of DDP. The callbacks of its future make no calls.
        number: Rises with each call, each future and each callback.
        future_number: The number of the future, or 0 if there is none.
    """

    def __init__(self, title: str, inputs: Sequence[torch.Tensor], outputs: Sequence[torch.Tensor]):
        super().__init__()
        self.source = -1  # the rank from which a message came
        self.error: Exception | None = None
        self.tick: Callable[[], None] = lambda: None  # called again and again during wait()
        self.give_up: Callable[[Failure], bool] = lambda error: False  # True: the call will end
        self.is_compound = self.is_bucket = False
        self.number, self.future_number = next(_callbacks.numbers), 0
        self._inputs, self._outputs = list(inputs), list(outputs)
        self._done = threading.Event()
        self._finisher: int | None = None  # the thread that runs the callbacks of the future
        self.devices = {
            tensor.device for tensor in (*inputs, *outputs) if has_streams(tensor.device)
        }
        self._ready = QueuedWork(self.devices)
        self._lock = threading.Lock()  # guards _finisher and the two futures
        self._inner: Any = None
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None
        self._end_event = internals.begin_event(title, inputs)

    def must_follow(self, earlier: Work) -> bool:
        """True if this call may start only after the end of the earlier call."""
        if self.is_compound or earlier.is_compound:
            return True
        if earlier.future_number and not earlier.is_bucket:
            return True
        return _intersect(self._written, earlier._used) or _intersect(self._used, earlier._written)

    @functools.cached_property
    def _written(self) -> list[_Span]:
        return [span_of(tensor) for tensor in self._outputs]

    @functools.cached_property
    def _used(self) -> list[_Span]:
        return list({*self._written, *map(span_of, self._inputs)})

    def run[T](self, body: Callable[[], T], is_first: bool = True) -> T | None:
        """Notes an exception as the error of the call."""
        try:
            with (
                torch.inference_mode(any(map(torch.is_inference, self._outputs))),
                torch.no_grad(),
                side_streams(self.devices, "to host"),
            ):
                if is_first:
                    self._wait_for_caller()
                return body()
        except Exception as error:
            self.error = error
            return None

    def _wait_for_caller(self) -> None:
        self._ready.wait()

    def future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Is made only on demand, because a future calls record_stream() for its tensors."""
        with self._lock:
            if self._future is None:
                self.future_number = next(_callbacks.numbers)
                self._inner = torch.futures.Future(devices=list(self.devices))
                # C++ takes set_exception() for a result. Only an exception in then() is an error.
                future = self._inner.then(lambda inner: inner.value())
                if self._finisher is not None:
                    self._complete_future()
                self._future = future  # after an error, no later caller gets an incomplete future
            assert self._future is not None
            return self._future

    def _complete_future(self) -> None:
        with side_streams(self.devices, "to device"):
            if self.error:
                self._inner.set_exception(self.error)
            else:
                self._inner.set_result(self._outputs)

    def finish(self) -> None:
        self._end_event()
        self._inputs = []
        with self._lock:
            self._finisher = threading.get_ident()
            has_future = self._future is not None
        if has_future:
            try:
                with _callbacks.completing(self.future_number):
                    self._complete_future()
            except Exception as error:
                _end_process(self.error or error)
        self._done.set()

    def wait(self, timeout: datetime.timedelta | None = None) -> bool:
        if self._finisher != threading.get_ident():
            try:
                if timeout and not self._done.wait(timeout.total_seconds()):
                    raise Failure(f"timed out: the call is not complete after {timeout}")
                while not self._done.wait(TICK):
                    self.tick()
            except Failure as error:
                if not self.give_up(error):
                    raise
                self._done.wait()
        if self.error:
            raise self.error
        return True

    def is_completed(self) -> bool:
        return self._done.is_set()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def source_rank(self) -> int:
        return self.source


class Coalesced(compat.Work):
    """The calls within PyTorch's _coalescing_manager(), which are made one by one."""

    def __init__(self, works: list[Work]) -> None:
        super().__init__()
        self._works = works

    def wait(self, timeout: datetime.timedelta | None = None) -> bool:
        return all(work.wait(timeout) for work in self._works)

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)

    def future(self) -> torch.futures.Future[list[torch.Tensor]]:
        futures: Any = [work.future() for work in self._works]
        return torch.futures.collect_all(futures).then(
            lambda _: [tensor for future in futures for tensor in future.value()]
        )


def _end_process(error: Exception) -> NoReturn:
    try:
        traceback.print_exception(error)
        sys.stdout.flush()
    finally:
        os._exit(1)


class _Entry:
    def __init__(self, work: Work, start: Start) -> None:
        self.work = work
        self.start: Start | None = start  # None once a thread has taken it
        self.is_started = False
        self.follows = 0  # the number of the newest call that must end before this one starts
        self.place = _callbacks.deferred_place() or work.number  # in the order of the script
        self.finish: Callable[[], None] | None = None


class WorkQueue:
    """Starts and finishes calls in their order. After an error, all later calls fail.

    The caller starts a call itself if that needs no wait. Otherwise one thread does. Another thread
    finishes the calls, and runs the callbacks of their futures.

    Args:
        end: Called last.
    """

    def __init__(self, end: Callable[[], None]):
        self._end = end
        self._changed = threading.Condition()
        # Unfinished entries; the started ones come first.
        self._entries = collections.deque[_Entry]()
        self._error: Exception | None = None
        self._is_closed = False
        self._last_started_place = 0
        self._starter: threading.Thread | None = None
        self._finisher = threading.Thread(target=self._keep_finishing, name="gradfold", daemon=True)
        self._finisher.start()

    def submit(self, work: Work, start: Start, is_synchronous: bool = False) -> Work:
        """is_synchronous: the caller will wait at once, so no other thread needs to wake up"""
        if self._is_closed:
            raise Failure("cannot use a process group that was destroyed")
        entry = _Entry(work, start)
        # A callback may wait for the call.
        is_callback = threading.current_thread() is self._finisher
        is_simple = is_synchronous and not (work.devices or work.is_compound)
        if entry.place != work.number:
            self._check_place(entry, is_callback)
        if is_callback:
            self._run_calls_before(entry.place)
        if is_callback or (is_simple and not self._entries and not internals.is_profiling()):
            self._start(entry, start)
            self._finish(entry)
            return work
        with self._changed:
            recent = itertools.islice(reversed(self._entries), _STARTED_MAX)
            entry.follows = next((e.work.number for e in recent if work.must_follow(e.work)), 0)
            self._entries.append(entry)
            if not work.devices and self._next_to_start() is entry:
                entry.start = None
                self._start_in_caller(entry, start)
            elif self._starter is None and len(self._entries) > 1 and not work.is_compound:
                self._starter = threading.Thread(
                    target=self._keep_starting, name="gradfold", daemon=True
                )
                self._starter.start()
            self._changed.notify_all()
        return work

    def close(self) -> None:
        """Stops the threads once the queued calls are complete."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def join(self) -> None:
        self._finisher.join()

    def _next_to_start(self) -> _Entry | None:
        """Returns the first call that is not started, if it may run beside those before it."""
        unfinished = set()
        for entry in itertools.islice(self._entries, _STARTED_MAX):
            if not entry.is_started:
                is_free = entry.start and not entry.work.is_compound
                return entry if is_free and entry.follows not in unfinished else None
            unfinished.add(entry.work.number)
        return None

    def _keep_starting(self) -> None:
        while True:
            with self._changed:
                while not (entry := self._next_to_start()):
                    if self._is_closed:
                        return
                    self._changed.wait()
                start, entry.start = entry.start, None
            assert start
            self._start(entry, start)
            del entry, start  # this also releases the tensors
            with self._changed:
                self._changed.notify_all()

    def _keep_finishing(self) -> None:
        while entry := self._take_oldest():
            self._finish(entry)
            del entry  # this also releases the tensors
            with self._changed:
                self._entries.popleft()
                self._changed.notify_all()
        self._end()

    def _take_oldest(self) -> _Entry | None:
        """Returns the oldest call once it is started, or None at the end."""
        with self._changed:
            while not self._entries:
                if self._is_closed:
                    return None
                self._changed.wait()
            entry = self._entries[0]
        self._ensure_started(entry)
        return entry

    def _ensure_started(self, entry: _Entry) -> None:
        """The calls before this one must have written their outputs."""
        with self._changed:
            while not (entry.is_started or entry.start):
                self._changed.wait()
            start, entry.start = entry.start, None
        if start:
            self._start(entry, start)
            with self._changed:
                self._changed.notify_all()

    def _check_place(self, entry: _Entry, is_before_queue: bool) -> None:
        """Fails the group if the call of a callback comes too late for its place. A rank on which
        the callback has run at once would otherwise add this tensor to another one."""
        with self._changed:
            queued = [] if is_before_queue else [other.place for other in self._entries]
            if entry.place < max([self._last_started_place, *queued]):
                self._error = self._error or Failure(
                    "cannot start a collective in the callback of a future: a later call of its "
                    "group has overtaken it, so the ranks may differ in their order. Wait for the "
                    "result of then() before the next collective or callback of that group"
                )

    def _run_calls_before(self, place: int) -> None:
        """Runs the calls that are older than the callback that makes a collective."""
        with self._changed:
            if not (self._entries and self._entries[0].is_started):  # a compound call is running
                return
            _, *others = self._entries
        for entry in others:
            if entry.place > place:
                break
            self._ensure_started(entry)
            self._write_outputs(entry)

    def _start(self, entry: _Entry, start: Start) -> None:
        self._last_started_place = max(self._last_started_place, entry.place)
        entry.work.error = self._error
        if not self._error:
            entry.finish = entry.work.run(start)
            self._error = self._error or entry.work.error
        entry.is_started = True

    def _start_in_caller(self, entry: _Entry, start: Start) -> None:
        """A signal's exception must not leave the other threads waiting for this start."""
        try:
            self._start(entry, start)
        except BaseException:
            entry.work.error = self._error = Failure("a signal has interrupted a collective")
            entry.is_started = True
            self._changed.notify_all()
            raise

    def _write_outputs(self, entry: _Entry) -> None:
        finish, entry.finish = entry.finish, None
        if finish:
            entry.work.run(finish, is_first=False)
            self._error = self._error or entry.work.error

    def _finish(self, entry: _Entry) -> None:
        self._write_outputs(entry)
        entry.work.finish()
