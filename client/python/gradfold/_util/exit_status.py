"""The exit statuses of the command `gradfold`."""

import enum


class ExitStatus(enum.IntEnum):
    """As in `gradfold help`, and in client/cli/output.h."""

    FAILED = 1
    USAGE = 2
    FILE = 3
    UNREACHABLE = 4
    INTERRUPTED = 130
