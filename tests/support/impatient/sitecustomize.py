"""With this directory in PYTHONPATH, a launcher waits for seconds in place of minutes."""

import os
import sys

if sys.orig_argv[2:3] == ["run"] and "GRADFOLD_ATTEMPT_ID" not in os.environ:
    from gradfold._launcher.core import hangs, restart_policy

    hangs.IDLE_SECONDS, hangs.QUIET_SECONDS = 15.0, 5.0
    hangs.WINDOW_SECONDS, hangs.SAMPLE_SECONDS = 4.0, 0.5
    restart_policy.PAUSES = tuple(seconds / 10 for seconds in restart_policy.PAUSES)
