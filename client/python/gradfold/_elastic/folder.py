"""A checkpoint folder, outside of a loop."""

import os
import sys

from gradfold import errors
from gradfold._client.ffi import CData, ffi, lib


def _local_path(directory: str) -> str:
    """Follows storage_local_path() of the C library, which refuses a bare file://."""
    return directory.removeprefix("file://") or directory


def is_url(directory: str) -> bool:
    """Whether fsspec serves the folder. file:///data is the directory /data, and no URL."""
    return "://" in _local_path(directory)


def absolute(directory: str) -> str:
    """Returns a URL unchanged, and otherwise the directory's absolute path, without file://."""
    return directory if is_url(directory) else os.path.abspath(_local_path(directory))


def python() -> bytes | CData:
    """The interpreter that talks to a bucket. An embedded one may have no program."""
    return os.fsencode(sys.executable) if sys.executable else ffi.NULL


def find_run(directory: str, job: str) -> int:
    """Returns the id of the training whose checkpoints the folder has for this job, or 0.

    Raises:
        InvalidArgument: The folder cannot be listed.
    """
    run = ffi.new("uint64_t *")
    arguments = os.fsencode(directory), job.encode(), python(), run
    errors.checked(lib.gf_checkpoint_find_run, *arguments)
    return int(run[0])


def is_run_deleted(directory: str, job: str, run: int) -> bool:
    """Returns whether the folder notes the deletion of this training.

    Raises:
        InvalidArgument: The folder cannot be listed.
    """
    is_deleted = ffi.new("bool *")
    arguments = os.fsencode(directory), job.encode(), python(), run, is_deleted
    errors.checked(lib.gf_checkpoint_is_run_deleted, *arguments)
    return bool(is_deleted[0])
