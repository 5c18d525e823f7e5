"""Tells cleanup code whether the program ends because of an error."""

import sys
import threading


def is_failing() -> bool:
    """True while an exception is being handled, as in `finally`, or if one has ended the script."""
    error = sys.exc_info()[1]
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    # An interactive interpreter also sets sys.last_value, and then continues.
    has_script_ended = not threading.main_thread().is_alive() and not hasattr(sys, "ps1")
    return error is not None or (has_script_ended and hasattr(sys, "last_value"))
