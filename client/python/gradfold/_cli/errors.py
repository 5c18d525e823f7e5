"""How the command `gradfold` fails."""

import enum


class ExitStatus(enum.IntEnum):
    """The numbers up to 130 are those of gradfoldctl, in client/cli/output.h."""

    FAILED = 1
    USAGE = 2
    INTERRUPTED = 130
    TERMINATED = 143


class CommandError(Exception):
    """Ends the command with a message and without a traceback."""

    def __init__(self, message: str, status: ExitStatus = ExitStatus.FAILED) -> None:
        super().__init__(message)
        self.status = status


class Terminated(KeyboardInterrupt):
    """The command has received SIGTERM."""
