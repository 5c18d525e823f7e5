"""Reads in /proc what the workers and their children do, and asks them for their stacks."""

import collections
import contextlib
import dataclasses
import os
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from _gradfold_startup import stacks
from gradfold._launcher.core import events
from gradfold._monitoring.ranks import Frame, Stack
from gradfold._util import env

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)  # faulthandler's format
_LIBRARY = re.compile(r"/lib(64)?/python|/(site|dist)-packages/|/_?gradfold(_startup)?/|^<")
_ANSWER_SECONDS = 0.5
_MAX_PROCESSES, _MAX_STACKS = 64, 5  # most processes and stack traces of a rank
_MAX_INNER_FRAMES, _MAX_OWN_FRAMES = 4, 5


class _Process(NamedTuple):
    id: int
    name: str
    state: str  # R runs, S sleeps, D waits for a disk, T and t are stopped, Z has ended
    parent: int
    cpu_seconds: float  # CPU time, including that of children that have ended

    @classmethod
    def read(cls, process_id: int) -> "_Process":
        before, _, after = _read(process_id, "stat").rpartition(") ")
        fields = after.split()
        seconds = sum(map(int, fields[11:15])) / _TICKS_PER_SECOND
        return cls(process_id, before.partition("(")[2], fields[0], int(fields[1]), seconds)


class WorkerProcesses:
    """Performs SampleWorkers and TakeStacks. One thread calls the methods."""

    def __init__(self) -> None:
        self._ranks: dict[int, tuple[str, int]] = {}  # the attempt and the rank, by the process
        # Bytes that each rank wrote for stack traces, which are no sign of work.
        self._own_bytes = collections.Counter[int]()

    def sample(self, action: events.SampleWorkers) -> events.WorkersSampled:
        usages = {}
        for rank, tree in self._trees(action.attempt).items():
            usage = _usage(tree)
            usages[rank] = usage._replace(moved_bytes=usage.moved_bytes - self._own_bytes[rank])
        return events.WorkersSampled(action.attempt, usages)

    def take_stacks(self, action: events.TakeStacks) -> events.StacksTaken:
        found = {}
        for rank, tree in self._trees(action.attempt).items():
            self._own_bytes[rank] -= sum(map(_moved_bytes, tree))
            taken = [stack_of(process.id, action.is_last) for process in tree[:_MAX_PROCESSES]]
            self._own_bytes[rank] += sum(map(_moved_bytes, tree))
            distinct = [one for i, one in enumerate(taken) if one and one not in taken[:i]]
            counted = [dataclasses.replace(one, count=taken.count(one)) for one in distinct]
            found[rank] = _most_telling(counted)
        return events.StacksTaken(action.attempt, found)

    def _trees(self, attempt: str) -> dict[int, list[_Process]]:
        """Returns each worker that torchrun has started, followed by all that it has started."""
        if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":  # a different PID namespace's
            return {}
        children = collections.defaultdict(list)
        for name in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError, IndexError):  # the process has just ended
                process = _Process.read(int(name))
                children[process.parent].append(process)
        workers = children[os.getpid()]
        self._ranks = {w.id: rank for w in workers if (rank := self._ranks.get(w.id) or _rank(w))}
        return {
            self._ranks[worker.id][1]: list(_descendants(worker, children))
            for worker in workers
            if self._ranks.get(worker.id, ("", 0))[0] == attempt and worker.state != "Z"
        }


def usage_of(process_ids: Iterable[int]) -> events.Usage:
    """Returns the sum of the counters of these processes."""
    processes = []
    for process_id in process_ids:
        with contextlib.suppress(OSError, IndexError):  # the process has just ended
            processes.append(_Process.read(process_id))
    return _usage(processes)


def _usage(processes: list[_Process]) -> events.Usage:
    return events.Usage(
        cpu_seconds=sum(process.cpu_seconds for process in processes),
        moved_bytes=sum(map(_moved_bytes, processes)),
        is_stopped=any(process.state in "Tt" for process in processes),
    )


def stack_of(process_id: int, is_last: bool = False) -> Stack | None:
    """Returns None for a process that has ended.

    Python 3.11 can crash if it is asked for the stack of a thread while that thread runs. So a
    thread gets the request only while it sleeps, unless its process is about to be stopped anyway.
    """
    with contextlib.suppress(OSError, IndexError):
        process, file = _Process.read(process_id), _stack_file(process_id)
        if process.state == "Z":
            return None
        if process.state in "Tt":
            return Stack(process.name, remark="stopped by a signal or by a debugger")
        if file is None:
            remark = "no stack: the process is not Python, or has replaced the signal handler"
            return Stack(process.name, remark=remark)
        offset = file.stat().st_size
        if not is_last and _Process.read(process_id).state == "R":
            return Stack(
                process.name, remark="no stack: the process is busy, and is not interrupted for one"
            )
        os.kill(process_id, stacks.SIGNAL)
        if frames := _await_frames(file, offset):
            return Stack(process.name, frames)
        return Stack(process.name, remark=f"no answer from {_read(process_id, 'wchan')} in Linux")
    return None


def _stack_file(process_id: int) -> Path | None:
    """Returns the file to which a process dumps its stacks, or None if it has no signal handler.

    Without the handler, the signal would end the process. A library may have removed it.
    """
    caught = re.search(r"^SigCgt:\s*(\w+)", _read(process_id, "status"), re.MULTILINE)
    if caught and int(caught[1], 16) >> (stacks.SIGNAL - 1) & 1:
        for path in Path(f"/proc/{process_id}/fd").iterdir():
            with contextlib.suppress(OSError):
                if os.readlink(path).startswith(f"/memfd:{stacks.FILE_NAME}"):
                    return path
    return None


def _await_frames(file: Path, offset: int) -> list[Frame]:
    deadline, data = time.monotonic() + _ANSWER_SECONDS, b""
    with open(file, "rb", buffering=0) as source:
        source.seek(offset)
        while time.monotonic() < deadline:
            time.sleep(0.02)
            data += (more := source.read())
            if data.endswith(b"\n") and not more:
                break
    frames = [
        Frame(path, int(line), function, is_own=not _LIBRARY.search(path))
        for path, line, function in _FRAME.findall(data.decode(errors="replace"))
    ]
    inner, outer = frames[:_MAX_INNER_FRAMES], frames[_MAX_INNER_FRAMES:]
    debugger = [frame for frame in outer if frame.is_of_debugger][:1]
    return inner + debugger + [frame for frame in outer if frame.is_own][:_MAX_OWN_FRAMES]


def _most_telling(found: list[Stack]) -> list[Stack]:
    """Keeps the order, and prefers stacks in the user's files to those of wrappers and helpers."""
    ranked = sorted(found, key=lambda one: (-any(f.is_own for f in one.frames), not one.frames))
    return [stack for stack in found if stack in ranked[:_MAX_STACKS]]


def _read(process_id: int, name: str) -> str:
    return Path(f"/proc/{process_id}/{name}").read_text(errors="replace")


def _rank(process: _Process) -> tuple[str, int] | None:
    """The launcher's server and its --notify command have none."""
    with contextlib.suppress(OSError, KeyError, ValueError):
        pairs = (entry.partition("=") for entry in _read(process.id, "environ").split("\0"))
        variables = {name: value for name, _, value in pairs}
        return variables[env.ATTEMPT_ID], int(variables["RANK"])
    return None


def _descendants(process: _Process, children: dict[int, list[_Process]]) -> Iterator[_Process]:
    yield process
    for child in children.get(process.id, []):
        yield from _descendants(child, children)


def _moved_bytes(process: _Process) -> int:
    """Loggers read /proc all the time. So only reads from a disk count, and all writes."""
    with contextlib.suppress(OSError, KeyError):
        counters = dict(line.split(": ") for line in _read(process.id, "io").splitlines())
        return int(counters["wchar"]) + int(counters["read_bytes"])
    return 0
