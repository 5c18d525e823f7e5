"""The exceptions that end a command or an attempt."""

import enum


class ExitStatus(enum.IntEnum):
    """As in `gradfold help`."""

    FAILED = 1
    USAGE = 2
    FILE = 3
    UNREACHABLE = 4
    INTERRUPTED = 130


class LaunchError(Exception):
    """Ends the command with a message and without a traceback."""

    def __init__(self, message: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(message)
        self.status = status


class AttemptAborted(BaseException):
    """The supervisor has ended the attempt during a wait. torchrun would swallow an Exception."""
