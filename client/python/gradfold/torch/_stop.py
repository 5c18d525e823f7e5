"""Notices SIGTERM, so that the workers of this process can store their states before it ends."""

import os
import signal
import threading
from typing import Any

_SECONDS = 10.0  # the longest time from SIGTERM to the end of the process


class StopSignal:
    """`requested` is True after SIGTERM. A handler that the program itself has set is left alone.
    There is one signal for the whole process: see `stop_signal`."""

    def __init__(self) -> None:
        self.requested = False
        self._pid = 0

    def watch(self) -> None:
        """Begins to watch the signal."""
        if threading.current_thread() is threading.main_thread() and \
                signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            self._pid = os.getpid()
            signal.signal(signal.SIGTERM, self._handle)

    def _handle(self, *_: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second SIGTERM ends the process at once
        if os.getpid() != self._pid:  # a fork, such as a worker of a DataLoader
            self.end()
        self.requested = True
        timer = threading.Timer(_SECONDS, self.end)
        timer.daemon = True
        timer.start()

    @staticmethod
    def end() -> None:
        """Ends the process as SIGTERM does without a handler."""
        os.kill(os.getpid(), signal.SIGTERM)

    @property
    def may_have_come(self) -> bool:
        """True after SIGTERM, and if the program handles that signal itself."""
        return self.requested or \
            signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, self._handle)

    def forget(self) -> None:
        """Gives the signal its default handler back."""
        if signal.getsignal(signal.SIGTERM) == self._handle and \
                threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


stop_signal = StopSignal()
