"""Keeps asynchronous pushes running, so that no push is lost without an error or a warning.

1. The client keeps each push of push_async() and push_pull_async() until the program has seen its
   outcome, by `wait()` or `cancel()`.
2. If the program drops the operation, the push continues. A later call raises its failure.
3. `close()` and the interpreter's exit wait for the pushes. They log those that get no answer, and
   failures that no call can raise any more.
"""

import atexit
import logging
import os
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any, ClassVar

from gradfold import errors
from gradfold._client.ffi import ffi, lib
from gradfold._client.guard import Guard
from gradfold._client.operation import WAIT_SLICE_MS, Submission
from gradfold._util.log import printable

logger = logging.getLogger(__name__)

FLUSH_SECONDS = 5.0  # half of the time that `docker stop` gives a program
_NAMED_PUSHES_MAX = 8  # the number of pushes that one warning names


class AsyncPushes:
    """The asynchronous pushes of one client whose outcome the program has not seen."""

    _instances: ClassVar["weakref.WeakSet[AsyncPushes]"] = weakref.WeakSet()
    # The collector finalizes a cycle in any order, and would cancel pushes before the client waits.
    _busy: ClassVar[set["AsyncPushes"]] = set()
    _is_exiting: ClassVar[bool] = False
    _hooked_pid: ClassVar[int] = 0

    def __init__(self, guard: Guard):
        self._guard = guard
        self._titles: dict[Submission[Any], str] = {}  # each push, and its name for messages
        self._instances.add(self)
        self._hook_into_multiprocessing()

    def submit(self, submission: Submission[Any], function: Callable[..., int], title: str) -> None:
        """Starts a push, and keeps it."""
        submission.submit(function)
        with self._guard.lock:
            self._titles[submission] = title
            self._busy.add(self)
        if self._is_exiting:  # the push comes from an exit handler that runs after ours
            self._finish_at_exit()

    def raise_failure(self) -> None:
        """Forgets the pushes that have ended, and raises the first failure of a dropped one."""
        if not self._titles or self._guard.forked:
            return
        with self._guard.lock:
            for submission in list(self._titles):
                has_ended = submission.is_collected or (submission.is_dropped and submission.done)
                if has_ended and (failure := self._take_failure(submission)):
                    raise failure

    def _take_failure(self, submission: Submission[Any]) -> errors.Error | None:
        """Forgets a complete push. Returns its failure, unless the program has seen that."""
        title = self._titles.pop(submission, None)
        if not self._titles:
            self._busy.discard(self)
        if title is None or submission.is_collected:
            return None
        if lib.gf_op_push_result(submission.handle, ffi.new("gf_push_result *")):
            return None  # the push is accepted, even if the pull after it has failed
        failure = submission.read_failure()
        assert failure is not None
        failure.args = (f"an earlier push ({title}) has failed: {failure}",)
        return failure

    def _flush(self) -> bool:
        """Waits until all pushes have their answers. Returns False after FLUSH_SECONDS."""
        if all(submission.done for submission in list(self._titles)):
            return True
        end = time.monotonic() + FLUSH_SECONDS
        handle = self._guard.acquire()
        try:
            while handle and not lib.gf_flush(handle, WAIT_SLICE_MS):
                if time.monotonic() >= end:
                    return False
            return True
        finally:
            self._guard.release()

    def close(self, may_raise: bool) -> None:
        """Waits for the pushes, closes the client, and reports each push that was not accepted.

        Args:
            may_raise: True raises the first failure of a dropped push, and logs only the others.
        """
        if self._guard.forked:
            return
        try:
            self._flush()
        finally:  # also after Ctrl-C
            self._guard.close()
            failure = self._report(may_raise)
        if failure is not None:
            raise failure

    def _report(self, may_raise: bool) -> errors.Error | None:
        """Logs the pushes that were not accepted. Returns the failure that is to be raised."""
        unanswered = []
        first_failure = None
        with self._guard.lock:
            failures = [
                (submission, title, self._take_failure(submission))
                for submission, title in list(self._titles.items())
                if submission.done
            ]
        for submission, title, failure in failures:
            if isinstance(failure, errors.Cancelled):
                unanswered.append(title)
            elif failure is not None:
                if may_raise and submission.is_dropped and first_failure is None:
                    first_failure = failure
                else:
                    logger.warning("%s", printable(str(failure)))
        if unanswered:
            names = "; ".join(unanswered[:_NAMED_PUSHES_MAX])
            if len(unanswered) > _NAMED_PUSHES_MAX:
                names += f"; and {len(unanswered) - _NAMED_PUSHES_MAX} more"
            logger.warning(
                "the client closes and drops pushes that the server has not answered, so they may "
                "be missing from the sums: %s. To wait longer, call wait() on their operations",
                printable(names),
            )
        return first_failure

    def _finish_at_exit(self) -> None:
        """Leaves the client open if all pushes are answered: other exit handlers may need it."""
        if self._guard.forked:
            return
        if not self._flush():
            self._guard.close()
        self._report(may_raise=False)

    @classmethod
    def _hook_into_multiprocessing(cls) -> None:
        """A forked process of multiprocessing ends by os._exit(), without the hooks of atexit."""
        util = sys.modules.get("multiprocessing.util")
        if util is not None and cls._hooked_pid != os.getpid():
            cls._hooked_pid = os.getpid()
            util.Finalize(None, cls.finish_all_at_exit, exitpriority=0)

    @classmethod
    def finish_all_at_exit(cls) -> None:
        cls._is_exiting = True
        for pushes in list(cls._instances):
            pushes._finish_at_exit()


atexit.register(AsyncPushes.finish_all_at_exit)
