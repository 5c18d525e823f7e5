"""Tells whether two machines have the same checkpoint folder.

One path can be a different directory on each machine, as /checkpoints is in rented containers. So a
directory keeps a random id. A bucket's URL means the same everywhere.
"""

import contextlib
import os
import re
import secrets
import time
from pathlib import Path

from gradfold._cli import stored_format

FILE_NAME = ".gradfold-id"
_FORMAT = 1
_WRITING_SECONDS = 5.0  # for another machine, which has just created the file


def _read_id(file: Path) -> str:
    """Returns "" if the file stays empty."""
    deadline = time.monotonic() + _WRITING_SECONDS
    while not (text := file.read_text("ascii", errors="replace")) and time.monotonic() < deadline:
        time.sleep(0.05)
    stored_format.check_text(file, text, _FORMAT)
    return text


def of(folder: str) -> str:
    """Returns a text that is equal only for a shared folder.

    If the directory cannot keep an id, the text is new, so the directory counts as not shared.
    """
    path = re.sub("^(file|local)://", "", folder)
    if "://" in path:
        return folder.rstrip("/")
    file, drawn = Path(os.path.expanduser(path), FILE_NAME), secrets.token_hex(16)
    with contextlib.suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("x", encoding="ascii") as created:
            created.write(drawn)
    with contextlib.suppress(OSError):
        if not _read_id(file):  # its creator has crashed, or has had a full disk
            file.write_text(drawn, "ascii")
        return _read_id(file) or drawn
    return drawn
