"""Finds out whether the kernel has killed a process for lack of memory.

The kernel only counts such kills: for the control group of the victim, and for the whole machine.
So a SIGKILL is blamed on memory if that count has grown shortly before.
"""

import contextlib
import math
import time
from pathlib import Path

ADVICE = (
    "The same command would probably fail again. Start fewer workers on this machine, or give it "
    "more memory: docs/performance.md says how much a job needs"
)
_RECENT_SECONDS = 60.0  # a large process needs a while to end


def _counter_files() -> list[Path]:
    """The first of these files that has the count is used. In a container, the group of the process
    is at the root of the mount."""
    files = []
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text("utf-8", "replace").splitlines():
            _, controllers, group = line.split(":", 2)
            if controllers == "memory":
                files += [f"memory{folder}/memory.oom_control" for folder in (group, "")]
            elif controllers == "":
                files += [f".{folder}/memory.events" for folder in (group, "")]
    return [*(Path("/sys/fs/cgroup", file) for file in files), Path("/proc/vmstat")]


def _count_kills() -> int:
    for file in _counter_files():
        with contextlib.suppress(OSError):
            for line in file.read_text("ascii").splitlines():
                if line.startswith("oom_kill "):
                    return int(line.split()[1])
    return 0


class OomKills:
    """Watches the count from its creation on."""

    def __init__(self) -> None:
        self._count = _count_kills()
        self._last_kill_time = -math.inf

    def is_recent(self) -> bool:
        """Call this regularly, so that it knows when the count has grown."""
        count = _count_kills()
        if count > self._count:
            self._last_kill_time = time.monotonic()
        self._count = count
        return time.monotonic() < self._last_kill_time + _RECENT_SECONDS
