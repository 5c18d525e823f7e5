"""The exceptions that end a command or an attempt."""

from gradfold._util.exit_status import ExitStatus


class LaunchError(Exception):
    """Ends the command with a message and without a traceback.

    may_pass: a detached run starts another launcher, which may have more luck"""

    def __init__(
        self, message: str, status: ExitStatus = ExitStatus.FAILED, may_pass: bool = True
    ) -> None:
        super().__init__(message)
        self.may_pass = may_pass
        self.status = status


class AttemptAborted(BaseException):
    """The supervisor has ended the attempt during a wait. torchrun would swallow an Exception."""
