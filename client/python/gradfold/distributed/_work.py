"""Calls in progress, and the threads that make them.

With tensors of a device, the script waits as it does with NCCL:
1. A call notes the work that the caller's stream has. The side stream waits for this work.
2. The thread of the call copies the inputs to the host, and waits once for the device.
3. The thread starts to copy the results back in the side stream, and the call is complete.
4. wait() and the future let the stream of their caller wait for these copies.
"""

import datetime
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradfold._torch_utils import compat, internals
from gradfold._torch_utils.streams import has_streams, side_streams, started
from gradfold.distributed._watchdog import TICK, Failure


class Work(compat.Work):
    """An asynchronous collective, send or receive.

    Args:
        title: The name of the profiler's event.
        inputs: The tensors that the call reads.
        outputs: The tensors that the call writes, and its result.
    """

    def __init__(self, title: str, inputs: Sequence[torch.Tensor], outputs: Sequence[torch.Tensor]):
        super().__init__()
        self.source = -1  # the rank from which a message came
        self.error: Exception | None = None
        self.tick: Callable[[], None] = lambda: None  # called again and again during wait()
        self.give_up: Callable[[Failure], bool] = lambda error: False  # True: the call will end
        self._outputs = list(outputs)
        self._done = threading.Event()
        self._finisher: int | None = None  # the thread that runs the callbacks of the future
        self.devices = {
            tensor.device for tensor in (*inputs, *outputs) if has_streams(tensor.device)
        }
        self._ready = started(self.devices)
        self._inner: Any = torch.futures.Future(devices=list(self.devices))
        # C++ takes set_exception() for a result. Only an exception in then() is an error there.
        self.future = self._inner.then(lambda inner: inner.value())
        self._end_event = internals.begin_event(title, inputs)

    def run(self, body: Callable[[], object]) -> None:
        try:
            with (
                torch.inference_mode(any(map(torch.is_inference, self._outputs))),
                torch.no_grad(),
                side_streams(self.devices),
            ):
                self._ready.precede()
                body()
        except Exception as error:
            self.error = error

    def finish(self) -> None:
        self._end_event()
        self._finisher = threading.get_ident()
        with side_streams(self.devices):
            if self.error:
                self._inner.set_exception(self.error)
            else:
                self._inner.set_result(self._outputs)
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
        self._show_outputs()
        return True

    def is_completed(self) -> bool:
        if not self._done.is_set():
            return False
        self._show_outputs()
        return True

    def _show_outputs(self) -> None:
        """Lets the caller's streams wait for the outputs."""
        if self.devices and not self.error:
            self._inner.wait()

    def result(self) -> list[torch.Tensor]:
        return self._outputs

    def source_rank(self) -> int:
        return self.source


class WorkQueue:
    """A thread that makes calls in their order. After an error, all calls fail.

    Args:
        end: Called last.
    """

    def __init__(self, end: Callable[[], None]):
        self._end = end
        self._queue: queue.SimpleQueue[tuple[Work, Callable[[], object]] | None] = (
            queue.SimpleQueue()
        )
        self._error: Exception | None = None
        self._is_closed = False
        self._thread = threading.Thread(target=self._serve, name="gradfold", daemon=True)
        self._thread.start()

    def submit(self, work: Work, body: Callable[[], object]) -> Work:
        if self._is_closed:
            raise Failure("cannot use a process group that was destroyed")
        if threading.current_thread() is self._thread:  # a callback of a future, which may wait
            self._execute(work, body)
        else:
            self._queue.put((work, body))
        return work

    def close(self) -> None:
        """The thread ends after the calls that it has."""
        self._is_closed = True
        self._queue.put(None)

    def join(self) -> None:
        self._thread.join()

    def _serve(self) -> None:
        while call := self._queue.get():
            self._execute(*call)
            del call  # and with it the tensors
        self._end()

    def _execute(self, work: Work, body: Callable[[], object]) -> None:
        work.error = self._error
        if not work.error:
            work.run(body)
        self._error = work.error
        work.finish()
