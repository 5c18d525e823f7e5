"""Keeps a changed program from taking a finished job's result for its own.

1. A loop that has the result prepares a *receipt*, which describes its program.
2. If the program then succeeds, the receipt is stored. `gradfold worker` does that after the status
   0 of its command. Any other script does it itself, at its exit.
3. A worker that finds its job finished reads the receipts. If there are some, and all describe
   other programs, it is refused. Without any, the user may be repairing the code that saves.

On a server, a receipt is a part of the job, whose nodes have its lines as their names, in hex. A
checkpoint directory gets a file, because it outlives the servers. A receipt that cannot be stored
or read never fails a program.

Tests: tests/python/e2e/test_changed_programs.py
"""

import contextlib
import dataclasses
import json
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from _gradfold_startup import report
from gradfold import errors
from gradfold._client import program_end
from gradfold._client.client import Client
from gradfold._client.job import Node, Part
from gradfold._elastic import override, program

Connect = Callable[..., Client]  # takes the address and the timeouts of `Client`

_FINISHED_AT = "finished at"  # beside the checksums, in seconds since 1970
_CALL_SECONDS = 3.0
# A script may have stopped its own server, and a client tries again until its timeout.
_LOCAL_BEGINNINGS, _LOCAL_CONNECT_SECONDS = ("127.", "[::1]", "localhost", "unix:"), 0.3
_STORING_SECONDS = 3.0  # after this time, an exit tries no further server


@dataclasses.dataclass(frozen=True)
class Result:
    """A job's result, and the places of its receipts.

    Attributes:
        run: The id of the training.
        directory: The local checkpoint folder, or "".
    """

    job: str
    run: int
    step: int
    servers: list[str]
    directory: str

    @property
    def prefix(self) -> str:
        return f"receipt-{self.run:016x}-{self.step}-"


@dataclasses.dataclass(frozen=True)
class Receipt:
    """Says that a program has got a result. `named_files` is that of program.py."""

    result: Result
    checksums: program.Checksums
    named_files: dict[str, str]
    finished_at: float

    def name_and_lines(self) -> tuple[str, list[str]]:
        """Omits a JSON file that has changed since the start, which is probably an output."""
        checksums = dict(self.checksums)
        for part, path in self.named_files.items():
            if path.endswith(".json") and program.checksum_of_file(path) != checksums.get(part):
                checksums.pop(part, None)
        lines = sorted(f"{part}={checksum}" for part, checksum in checksums.items())
        name = f"{self.result.prefix}{zlib.crc32(repr(lines).encode()):08x}"
        return name, [*lines, f"{_FINISHED_AT}={self.finished_at:.3f}"]


def _connect(connect: Connect, address: str) -> Client:
    seconds = _LOCAL_CONNECT_SECONDS if address.startswith(_LOCAL_BEGINNINGS) else _CALL_SECONDS
    return connect(
        address, connect_timeout=seconds, call_timeout=_CALL_SECONDS, shared_memory=False
    )


# -- Storing ---------------------------------------------------------------------------------------

_pending: list[tuple[int, Receipt, Connect]] = []  # each with the id of its process


def _store(receipts: list[tuple[Receipt, Connect]]) -> None:
    deadline = time.monotonic() + _STORING_SECONDS
    unreachable: set[str] = set()
    for receipt, connect in receipts:
        result, (name, lines) = receipt.result, receipt.name_and_lines()
        if result.directory:
            path = Path(result.directory, result.job, name)
            with contextlib.suppress(OSError), open(path, "x", encoding="utf-8") as file:
                file.write("\n".join(lines))
        nodes = [Node(line.encode().hex(), (1,), "i32") for line in lines]
        for address in result.servers:
            if address in unreachable or (unreachable and time.monotonic() > deadline):
                continue
            try:
                with _connect(connect, address) as client:
                    part = Part(result.job, name)
                    client.create_job(part, nodes, 1, internal=True, job_id=result.run)
            except errors.Unavailable, errors.Unreachable, errors.DeadlineExceeded:
                unreachable.add(address)
            except errors.Error:  # the server has this receipt already, or the job is deleted
                continue


def _store_pending() -> None:
    _store([(own, connect) for pid, own, connect in _pending[::-1] if pid == os.getpid()])


def prepare(receipt: Receipt, connect: Connect) -> None:
    """Stores the receipt later, if the program succeeds."""
    if report.has_command():
        report.notify(report.Kind.RECEIPT, json.dumps(dataclasses.asdict(receipt)))
        return
    if not _pending:
        program_end.call_at_success(_store_pending)
    _pending.append((os.getpid(), receipt, connect))


def store_texts(texts: Iterable[str]) -> None:
    """Is called by `gradfold worker` for a worker that has succeeded. A job's last one counts."""
    by_run: dict[int, tuple[Receipt, Connect]] = {}
    for fields in map(json.loads, texts):
        result = Result(**fields.pop("result"))
        by_run[result.run] = Receipt(result, **fields), Client
    _store(list(by_run.values()))


# -- Comparing -------------------------------------------------------------------------------------


def _stored_lines(result: Result, connect: Connect) -> Iterator[list[str]]:
    if result.directory:
        with contextlib.suppress(OSError, ValueError):
            for path in Path(result.directory, result.job).glob(f"{result.prefix}*"):
                yield path.read_text("utf-8").splitlines()
    for address in result.servers:
        with contextlib.suppress(errors.Error, ValueError), _connect(connect, address) as client:
            for name in client.parts(result.job):
                if name.startswith(result.prefix):
                    nodes = client.describe(Part(result.job, name)).nodes
                    yield [bytes.fromhex(node.name).decode() for node in nodes]


def _start_of_process() -> float:
    """In seconds since 1970."""
    try:
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    except OSError:
        return time.time()
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - (ticks + 1) / os.sysconf("SC_CLK_TCK")
    return time.time() - age


def check(result: Result, own: program.Checksums, connect: Connect) -> None:
    """Is called by a worker that has only loaded the result.

    Raises:
        AlreadyExists: Only other programs have succeeded with this result.
    """
    started_at, changed = _start_of_process(), None
    for lines in _stored_lines(result, connect):
        checksums = dict(line.rpartition("=")[::2] for line in lines)
        try:
            finished_at = float(checksums.pop(_FINISHED_AT))
        except KeyError, ValueError:  # the file is incomplete
            continue
        differences = program.differences(own, checksums)
        if not differences:
            return
        if finished_at < started_at:  # otherwise this worker was only too slow to take part
            changed = differences
    if changed:
        override.refuse(
            result.step,
            f"cannot train job '{result.job}': it has finished, and a different program has got "
            f"its result. This program differs in {' and in '.join(changed[:3])}",
            "For a new training, choose a new job name",
        )
