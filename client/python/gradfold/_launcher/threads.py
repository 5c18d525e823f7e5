"""The threads that perform the supervisor's actions. An exception in one becomes an event."""

import logging
import threading
import time
from collections.abc import Callable

from gradfold import errors
from gradfold._launcher.core.events import Crashed, Event
from gradfold._launcher.errors import LaunchError
from gradfold._runs.daemon import SILENCE_SECONDS

logger = logging.getLogger(__name__)

Post = Callable[[Event], None]  # any thread may call it, and so may a signal handler
Task = Callable[[], Event | None]


def crash_of(error: Exception) -> Crashed:
    if isinstance(error, LaunchError):
        return Crashed(str(error), error.status, error.may_pass)
    if isinstance(error, (errors.Error, OSError)):
        return Crashed(str(error))
    logger.error("the launcher has a bug. Please report it", exc_info=error)
    return Crashed(f"{type(error).__name__}: {error}")


def start(post: Post, name: str, function: Callable[[], None]) -> threading.Thread:
    def run() -> None:
        try:
            function()
        except Exception as error:
            post(crash_of(error))

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


class TaskThread:
    """Performs tasks in their order, and posts the events that they return."""

    def __init__(self, post: Post, name: str) -> None:
        self._post, self._name = post, name
        self._changed = threading.Condition()
        self._tasks: dict[object, Task] = {}
        self._current: Task | None = None
        self._start_time = 0.0  # when the current task began
        with self._changed:
            self._thread = start(post, name, self._run)

    def submit(self, task: Task, topic: str | None = None) -> None:
        """topic: the task replaces one with this topic that has not begun"""
        with self._changed:
            self._tasks[topic or object()] = task
            self._changed.notify_all()

    def wait_until_idle(self, seconds: float | None = None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not (self._tasks or self._current), seconds)

    def replace_if_silent(self) -> None:
        """Repeats a task that hangs in a new thread. The task must change nothing."""
        with self._changed:
            if self._current and time.monotonic() > self._start_time + SILENCE_SECONDS:
                text = f"the launcher's thread for {self._name} does not answer, and is replaced"
                self._tasks = {object(): self._current, **self._tasks}
                self._current = None
                start(self._post, "log", lambda: logger.warning("%s", text))
                self._thread = start(self._post, self._name, self._run)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._tasks)
                task = self._current = self._tasks.pop(next(iter(self._tasks)))
                self._start_time = time.monotonic()
            try:
                event = task()
            except Exception as error:
                event = crash_of(error)
            with self._changed:
                if self._thread is not threading.current_thread():
                    return
                if event:
                    self._post(event)
                self._current = None
                self._changed.notify_all()
