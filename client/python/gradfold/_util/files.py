"""Files that survive a power failure, locks, and the place of this user's state."""

import contextlib
import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO

_HASHED_BYTES = 1 << 20  # bytes of a file that are hashed at once


def state_home() -> Path:
    """Returns the directory in which gradfold's directories of this user lie."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")).absolute()


def fsync_path(path: Path) -> None:
    """Waits until a file, or the names in a directory, are on the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # some network file systems cannot do this for a directory
            raise
    finally:
        os.close(descriptor)


def fsync_directory(path: Path) -> None:
    """Like `fsync_path()`, but ignores errors. The user may not be allowed to read a parent."""
    with contextlib.suppress(OSError):
        fsync_path(path)


def write_atomically(path: Path, content: bytes, partial: Path, mode: int = 0o600) -> None:
    """Replaces a file, whole or not at all. To keep the new name, sync its directory afterwards.

    Args:
        partial: The name of the file while it is written, on the same file system.
    """
    with open(partial, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    partial.replace(path)


def digest_of(descriptor: int, on_progress: Callable[[], None] = lambda: None) -> str:
    """Returns the hash of a file's content. Raises OSError."""
    import xxhash  # the daemon imports this module, and may have only the standard library

    hasher, offset = xxhash.xxh3_128(), 0
    while chunk := os.pread(descriptor, _HASHED_BYTES, offset):
        hasher.update(chunk)
        offset += len(chunk)
        on_progress()
    return hasher.hexdigest()


def is_locked(file: IO[bytes]) -> bool | None:
    """Returns True if another process has locked the file, and None if there are no locks."""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False
