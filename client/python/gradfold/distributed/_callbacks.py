"""Gives the collectives of a future's callback the same place among the calls on all ranks.

If a future is complete, then() runs the callback at once. Otherwise a thread of the backend runs it
later. Which of the two happens depends on timing, and so differs between ranks. In both cases, the
callback's collectives belong where the script has called then(), so that moment gets a number.
"""

import contextlib
import functools
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch

from _gradfold_startup import patches

numbers = itertools.count(1)  # tell the order in which calls, futures and callbacks were made


class _ThreadState(threading.local):
    place: int | None = None  # None unless this thread completes a future of the backend
    is_in_callback = False


_thread = _ThreadState()


def deferred_place() -> int | None:
    """Returns the number of the callback that this thread runs later than it was attached."""
    return _thread.place


@contextlib.contextmanager
def _at(place: int, is_in_callback: bool) -> Iterator[None]:
    outer = _thread.place, _thread.is_in_callback
    _thread.place, _thread.is_in_callback = place, is_in_callback
    try:
        yield
    finally:
        _thread.place, _thread.is_in_callback = outer


def completing(future_number: int) -> contextlib.AbstractContextManager[None]:
    """Surrounds the completion of a future. A callback of C++ gets the number of that future."""
    return _at(future_number, is_in_callback=False)


def _run(callback: Callable[[Any], object], number: int, future: object) -> object:
    if _thread.place is None or _thread.is_in_callback:  # the caller has the right place
        return callback(future)
    with _at(number, is_in_callback=True):
        return callback(future)


def _number_callbacks(method: str) -> None:
    def attach(future: object, callback: Callable[[Any], object]) -> object:
        return original(future, functools.partial(_run, callback, next(numbers)))

    original = patches.wrap(torch.Future, method, attach)


@functools.cache  # once in a process
def install() -> None:
    _number_callbacks("then")
    _number_callbacks("add_done_callback")
