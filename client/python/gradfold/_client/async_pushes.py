"""Keeps asynchronous pushes running, so that no push is lost without an error.

1. The client keeps each push of push_async() and push_pull_async() until the program has seen its
   outcome, by `wait()` or `cancel()`.
2. If the program drops the operation, the push continues. A later call raises its failure.
3. `close()` and the interpreter's exit wait for the pushes, and `close()` raises their failure.
4. A failure that nothing can raise is logged, and the program's exit status is then not 0.

The library refuses a final push after a failed one, unless gf_op_wait() has returned that failure.
So while the client is open, a failure is read only in order to raise it.
"""

import collections
import contextlib
import copy
import logging
import math
import os
import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from gradfold import errors
from gradfold._client import program_end
from gradfold._client.ffi import lib
from gradfold._client.guard import Guard
from gradfold._client.operation import WAIT_SLICE_MS, Submission
from gradfold._util.log import printable

logger = logging.getLogger(__name__)

FLUSH_SECONDS = 5.0  # after a failure or a signal: half of the time that `docker stop` gives
_NAMED_PUSHES_MAX = 8  # the number of pushes that one message names
_SKIPPED_PUSHES_MAX = 16  # the number of unfinished pushes that a quick search for failures passes


class _FailedPush(NamedTuple):
    """A push of a closed client that the server has not accepted, or has not answered."""

    submission: Submission[Any]
    title: str
    failure: errors.Error


_clients: weakref.WeakSet[AsyncPushes] = weakref.WeakSet()
# The collector finalizes a cycle in any order, and would cancel pushes before the client waits.
_busy_clients: set[AsyncPushes] = set()
# Failed pushes that were only logged, and the exit status that each gives the program
_unraised: dict[Submission[Any], int] = {}


class AsyncPushes:
    """The asynchronous pushes of one client whose outcome the program has not seen."""

    def __init__(self, guard: Guard):
        self._guard = guard
        self._titles: dict[Submission[Any], str] = {}  # each push, and its name for messages
        self._dropped = collections.deque[Submission[Any]]()  # pushes without an `Operation`
        _clients.add(self)
        _end.watch_multiprocessing()

    def submit(self, submission: Submission[Any], function: Callable[..., int], title: str) -> None:
        """Starts a push, and keeps it."""
        submission.submit(function)
        with self._guard.lock:
            self._titles[submission] = title
            submission.on_seen, submission.on_dropped = self._forget, self._dropped.append
            _busy_clients.add(self)
        if _end.is_over:  # the push comes from a finalizer at the interpreter's exit
            _end.finish()

    def _forget(self, submission: Submission[Any]) -> None:
        submission.on_seen = submission.on_dropped = None
        self._titles.pop(submission, None)
        if not self._titles:
            _busy_clients.discard(self)

    def raise_failure(self, is_quick: bool = False) -> None:
        """Forgets the dropped pushes that have ended, and raises the first failure among them.

        Args:
            is_quick: Looks only at the oldest pushes. An asynchronous call must not look at all of
                them, because any number can be in flight.
        """
        if not self._dropped or self._guard.forked:
            return
        unfinished: list[Submission[Any]] = []
        with self._guard.lock:
            try:
                while self._dropped and not (is_quick and len(unfinished) == _SKIPPED_PUSHES_MAX):
                    submission = self._dropped.popleft()
                    if not submission.done:
                        unfinished.append(submission)
                    elif failed := self._take(submission):
                        raise _error_of(failed)
            finally:
                self._dropped.extendleft(reversed(unfinished))

    def _take(self, submission: Submission[Any]) -> _FailedPush | None:
        """Forgets a complete push. Returns it if it has a failure that the program has not seen."""
        title = self._titles.get(submission)
        self._forget(submission)
        if title is None or not submission.has_failed_push:
            return None
        submission.collect()
        assert submission.failure is not None
        return _FailedPush(submission, title, submission.failure)

    def _is_orderly(self, exception: BaseException | None) -> bool:
        return not self._guard.was_interrupted and _end.is_orderly(exception)

    def _flush(self, is_orderly: bool, since: float) -> bool:
        """Waits until all pushes have ended. Returns False if it has given up."""
        if all(submission.done for submission in list(self._titles)):
            return True
        end = math.inf if is_orderly else since + FLUSH_SECONDS
        handle = self._guard.acquire()
        try:
            while handle and not lib.gf_flush(handle, WAIT_SLICE_MS):
                if time.monotonic() >= end:
                    return False
            return True
        finally:
            self._guard.release()

    def close(self, exception: BaseException | None, may_raise: bool) -> None:
        """Waits for the pushes, closes the client, and reports each push that was not accepted.

        Args:
            exception: The exception that the program is raising or handling.
            may_raise: True raises the failures as one error. False logs them.
        """
        if self._guard.forked or (self._guard.closed and not self._titles):
            return
        is_orderly = self._is_orderly(exception)
        try:
            self._flush(is_orderly, time.monotonic())
        except BaseException as interruption:  # such as Ctrl-C
            _log(self._close_now(is_orderly=False), interruption)
            raise
        pushes = self._close_now(is_orderly)
        refused = [push for push in pushes if not _is_unanswered(push)]
        if not (may_raise and refused):
            _log(pushes, exception)
            return
        if program_end.is_in_exit_handler():
            _unraised[refused[0].submission] = 1
        raise _error_of(refused[0], [push for push in pushes if push is not refused[0]])

    def _close_now(self, is_orderly: bool) -> list[_FailedPush]:
        """Closes the client, and returns the pushes that have failed or have no answer."""
        guard = self._guard
        with guard.lock:
            guard.acquire()  # the goodbye depends on the pushes, which end only in close()
            try:
                guard.close()
                pushes = list(filter(None, map(self._take, list(self._titles))))
                self._dropped.clear()
                guard.says_goodbye = is_orderly and not pushes
            finally:
                guard.release()
        return pushes

    def flush_at_exit(self, since: float) -> None:
        """Leaves the client open if all pushes have ended: other exit handlers may need it."""
        if self._guard.forked:
            return
        has_ended = False
        try:
            has_ended = self._flush(self._is_orderly(None), since)
        finally:
            if not has_ended:
                _log(self._close_now(is_orderly=False), None)

    def finish_at_exit(self, since: float) -> None:
        """Reports the failures or says goodbye. A sound client stays open for daemon threads."""
        with contextlib.suppress(KeyboardInterrupt, SystemExit):  # the exit goes on
            self.flush_at_exit(since)
        if self._guard.forked or self._guard.closed:
            return
        with self._guard.lock:
            has_failure = any(push.done and push.has_failed_push for push in list(self._titles))
        if has_failure:
            _log(self._close_now(is_orderly=False), None)
        elif self._is_orderly(None):
            with self._guard as handle:
                lib.gf_goodbye(handle)


def _is_unanswered(push: _FailedPush) -> bool:
    return isinstance(push.failure, errors.Cancelled)


def _names(pushes: list[_FailedPush]) -> str:
    names = "; ".join(push.title for push in pushes[:_NAMED_PUSHES_MAX])
    if len(pushes) > _NAMED_PUSHES_MAX:
        names += f"; and {len(pushes) - _NAMED_PUSHES_MAX} more"
    return names


def _error_of(push: _FailedPush, others: list[_FailedPush] | None = None) -> errors.Error:
    error = copy.copy(push.failure)
    message = f"an earlier push ({push.title}) has failed: {error}"
    if others:
        message += f". These pushes have failed too, or have no answer: {_names(others)}"
    error.args = (message,)
    return error


def _log(pushes: list[_FailedPush], exception: BaseException | None) -> None:
    """Logs failures that cannot be raised, and notes them for the exit status."""
    for push in pushes:
        # One cause often fails several pushes. A program that handles its error has seen them all.
        kind = errors.DeadlineExceeded if _is_unanswered(push) else type(push.failure)
        if not isinstance(exception, kind):
            _unraised[push.submission] = program_end.status_of(exception) or 1
        if not _is_unanswered(push):
            logger.warning("%s", printable(str(_error_of(push))))
    if unanswered := list(filter(_is_unanswered, pushes)):
        logger.warning(
            "the client closes and drops pushes that the server has not answered, so they may be "
            "missing from the sums: %s",
            printable(_names(unanswered)),
        )


def _flush_all_at_exit() -> None:
    since = time.monotonic()
    for pushes in list(_clients):
        pushes.flush_at_exit(since)


def _finish_all_at_exit() -> int:
    since = time.monotonic()
    for pushes in list(_clients):
        pushes.finish_at_exit(since)
    status = max((status for push, status in _unraised.items() if not push.is_seen), default=0)
    if status:
        logger.error("the program fails, because it has not handled the failure of a push")
    return status


_end = program_end.ProgramEnd(_flush_all_at_exit, _finish_all_at_exit)
os.register_at_fork(after_in_child=_unraised.clear)
