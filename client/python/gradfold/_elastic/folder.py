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


def find_run(directory: str, job: str) -> int:
    """Returns the id of the training whose checkpoints the folder has for this job, or 0.

    Raises:
        InvalidArgument: The folder cannot be listed.
    """
    run = ffi.new("uint64_t *")
    arguments = os.fsencode(directory), job.encode(), python(), run
    errors.checked(lib.gf_checkpoint_find_run, *arguments)
    return int(run[0])
