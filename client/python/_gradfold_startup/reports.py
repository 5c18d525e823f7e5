"""What the workers tell their launcher. They append lines of JSON to one file for each attempt."""

import contextlib
import enum
import json
import os
import time
from typing import NamedTuple

VARIABLE = "GRADFOLD_REPORTS"  # the path of the file
_MAX_TEXT = 1000  # characters


class Kind(enum.Enum):
    CHECKPOINTING = enum.auto()  # the text is the number of a checkpointed loop that has begun
    TRAINING = enum.auto()  # an optimizer has begun its first step
    SEEDED = enum.auto()  # the text is a script that has got the seeds of its rank
    READ = enum.auto()  # the text is the path of a local module or of a configuration file
    WRITTEN = enum.auto()  # the text is the path of a file that only looks like a configuration
    EXCEPTION = enum.auto()  # the text is the exception that ends a process
    CONSEQUENCE = enum.auto()  # an exception whose cause is in another rank or in the network
    SIGNAL = enum.auto()  # the text names a signal that has asked the script to stop
    FATAL = enum.auto()  # the text begins with "cannot", and another attempt would fail, too


class Report(NamedTuple):
    kind: Kind
    text: str
    rank: str
    time: float  # seconds since 1970


def report(kind: Kind, text: str = "") -> None:
    """Does nothing without `gradfold run`, or in a sandbox that hides the launcher's files."""
    line = json.dumps([kind.name, text[:_MAX_TEXT], os.environ.get("RANK", "0"), time.time()])
    with contextlib.suppress(OSError):
        descriptor = os.open(os.environ.get(VARIABLE, ""), os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, f"{line}\n".encode())
        finally:
            os.close(descriptor)


def count_own(kind: Kind, text: str | None = None) -> int:
    """Counts the reports of one kind that this rank's processes have made in this attempt."""
    try:
        with open(os.environ.get(VARIABLE, ""), "rb") as file:
            reports = [parse(line) for line in file]
    except OSError:
        return 0
    rank = os.environ.get("RANK", "0")
    texts = [own.text for own in reports if own and own.kind is kind and own.rank == rank]
    return len(texts) if text is None else texts.count(text)


def parse(line: bytes) -> Report | None:
    """Returns None for a line that a full disk has cut."""
    try:
        kind, text, rank, seconds = json.loads(line)
        return Report(Kind[kind], text, rank, seconds)
    except (KeyError, TypeError, ValueError):
        return None
