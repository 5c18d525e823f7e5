"""The threads that perform the supervisor's actions. An exception in one becomes an event."""

import logging
import threading
from collections.abc import Callable

from gradfold import errors
from gradfold._launcher.core.events import Crashed, Event
from gradfold._launcher.errors import LaunchError

logger = logging.getLogger(__name__)

Post = Callable[[Event], None]  # any thread may call it, and so may a signal handler
Task = Callable[[], Event | None]


def crash_of(error: Exception) -> Crashed:
    if isinstance(error, LaunchError):
        return Crashed(str(error), error.status)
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
        self._post = post
        self._changed = threading.Condition()
        self._tasks: dict[object, Task] = {}
        self._is_busy = False
        start(post, name, self._run)

    def submit(self, task: Task, topic: str | None = None) -> None:
        """topic: the task replaces one with this topic that has not begun"""
        with self._changed:
            self._tasks[topic or object()] = task
            self._changed.notify_all()

    def wait_until_idle(self, seconds: float | None = None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not (self._tasks or self._is_busy), seconds)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_busy = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._tasks)
                task, self._is_busy = self._tasks.pop(next(iter(self._tasks))), True
            try:
                event = task()
            except Exception as error:
                event = crash_of(error)
            if event:
                self._post(event)
