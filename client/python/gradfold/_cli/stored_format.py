"""Refuses files that a later gradfold has written. common/base/stored_format.h has the rule."""

import re
from pathlib import Path

from gradfold._cli.errors import CommandError


class LaterFormatError(CommandError):
    """The file is not damaged, so it must be neither skipped nor replaced."""


def check(path: Path, stored_format: int, newest: int) -> None:
    if stored_format > newest:
        raise LaterFormatError(
            f"cannot use '{path}': its format is {stored_format}, and this gradfold reads no newer "
            f"format than {newest}. Upgrade gradfold on this machine"
        )


def check_text(path: Path, text: str, newest: int) -> None:
    """Checks a text file, whose first line names its format unless that is 1."""
    if line := re.match(r"gradfold-format (\d+)", text):
        check(path, int(line[1]), newest)
