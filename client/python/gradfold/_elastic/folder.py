"""A checkpoint folder, outside of a loop."""

import os
import sys

from gradfold import errors
from gradfold._client.ffi import CData, ffi, lib


def is_url(directory: str) -> bool:
    return "://" in directory


def python() -> bytes | CData:
    """The interpreter that talks to a bucket. An embedded one may have no program."""
    return os.fsencode(sys.executable) if sys.executable else ffi.NULL


def count_files(directory: str, job: str) -> int:
    """Returns the number of a job's checkpoints. Raises InvalidArgument if the listing fails."""
    count = ffi.new("size_t *")
    arguments = os.fsencode(directory), job.encode(), python(), count
    errors.checked(lib.gf_checkpoint_count_files, *arguments)
    return int(count[0])
