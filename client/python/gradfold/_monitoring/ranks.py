"""What each rank does while no step is made."""

import enum
import os.path
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

_DEBUGGERS = ("pdb.py", "bdb.py", "pydevd.py")


class Activity(enum.Enum):
    """The values continue "rank 0 on alpha"."""

    WORKING = "works"
    WAITING = "waits for others"
    IDLE = "is idle"
    STOPPED = "is stopped"


@dataclass(frozen=True)
class Frame:
    file: str
    line: int
    function: str
    is_own: bool = False  # the file is the user's, and no library's

    @property
    def is_of_debugger(self) -> bool:
        return os.path.basename(self.file) in _DEBUGGERS

    def __str__(self) -> str:
        return f"{self.function} ({self.file}:{self.line})"


@dataclass(frozen=True)
class Stack:
    """Where the main threads of some processes stand."""

    process: str  # the name
    frames: list[Frame] = field(default_factory=list)  # the innermost first; some are left out
    remark: str = ""  # why there are no frames
    count: int = 1  # number of processes with this stack


@dataclass(frozen=True)
class RankReport:
    rank: int
    host: str
    activity: Activity
    stacks: list[Stack] = field(default_factory=list)  # the worker first, and then its children

    @property
    def is_in_debugger(self) -> bool:
        return any(frame.is_of_debugger for stack in self.stacks for frame in stack.frames)

    def headline(self) -> str:
        """Names the innermost function in the user's own files."""
        own = next((frame for stack in self.stacks for frame in stack.frames if frame.is_own), None)
        where = f" in {replace(own, file=os.path.basename(own.file))}" if own else ""
        return f"rank {self.rank} on {self.host} {self.activity.value}{where}"

    def lines(self) -> Iterator[str]:
        yield self.headline()
        for stack in self.stacks:
            count = f" ({stack.count} processes)" if stack.count > 1 else ""
            yield f"  {stack.process}{count}: {stack.remark}".rstrip()
            yield from (f"    {frame}" for frame in stack.frames)
