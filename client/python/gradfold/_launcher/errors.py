"""The exceptions that end a command or an attempt."""

from gradfold._util.exit_status import ExitStatus


class LaunchError(Exception):
    """Ends the command with a message and without a traceback."""

    def __init__(self, message: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(message)
        self.status = status


class AttemptAborted(BaseException):
    """The supervisor has ended the attempt during a wait. torchrun would swallow an Exception."""
