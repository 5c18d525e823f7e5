"""`gradfold logs` and `gradfold stop`, for the runs of this machine, and those that it has started
on hosts."""

import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence

from gradfold._hosts import controller as hosts
from gradfold._hosts.record import Record
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.options import Parser
from gradfold._runs.reports import runs_of_this_machine
from gradfold._runs.run_directory import (
    AGENT_VARIABLE,
    STOP_SIGNAL,
    RunDirectory,
    oldest_cursor,
    read_log,
)
from gradfold._util.exit_status import ExitStatus

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.2
_EXPLAIN_SECONDS = 5.0  # after this time, `gradfold stop` says what the launcher waits for


def logs(argv: Sequence[str]) -> int:
    parser = Parser(
        "logs",
        "[JOB]",
        "Prints what a run has written on this machine or on its --hosts, with times. With "
        "--detach or --hosts, that includes the output of the script. The default JOB is the "
        "newest.",
    )
    parser.add("-f --follow", action="store_true", help="keep printing until the run ends")
    parser.add(
        "--events",
        action="store_true",
        help="print only the launcher's lines, which are kept for longer",
    )
    parser.add_argument("job", nargs="?", metavar="JOB", help="as in gradfold status")
    args = parser.parse_args(argv)
    if record := _find_on_hosts(args.job):
        return hosts.print_logs(record, args.events, args.follow)
    run = _find(args.job, RunDirectory.of_this_machine())
    is_detached = run.output.exists() and run.ready.exists()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # for `gradfold logs | head`
    path = run.output if is_detached and not args.events else run.log
    cursor = oldest_cursor(path)
    while True:
        may_grow = args.follow and run.is_running
        lines, cursor = read_log(path, cursor)
        sys.stdout.buffer.write(lines)
        sys.stdout.buffer.flush()
        if not lines and not may_grow:
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                file.seek(cursor[1])  # a full disk may have cut the last line off
                sys.stdout.buffer.write(file.read())
            return 0
        if not lines:
            time.sleep(_POLL_SECONDS)


def stop(argv: Sequence[str]) -> int:
    parser = Parser(
        "stop",
        "[JOB]",
        "Stops a run on all its machines, so that nothing starts it again. The command that has "
        "started it resumes it. JOB is needed if this machine has several runs.",
    )
    parser.add(
        "--this-machine",
        action="store_true",
        help="stop only this machine; the others wait, or continue without it",
    )
    parser.add_argument("job", nargs="?", metavar="JOB", help="as in gradfold status")
    args = parser.parse_args(argv)
    runs = RunDirectory.of_this_machine()
    alive = [run for run in runs if run.is_alive]
    on_hosts = [] if args.this_machine else [one for one in Record.all() if one.is_open]
    names = sorted({run.name for run in alive} | {record.name for record in on_hosts})
    if args.job is None and len(names) > 1:
        raise LaunchError(f"name one of the jobs: {', '.join(names)}")
    if not args.this_machine and (record := _find_on_hosts(args.job)):
        return hosts.stop(record)
    run = _find(args.job, runs)
    if not run.is_alive:
        logger.info("job '%s' does not run on this machine", run.name)
        return 0
    run.end()
    has_asked = _await_stop(run, signal.SIGTERM if args.this_machine else STOP_SIGNAL)
    if has_asked and run.unsaved.exists():
        raise LaunchError(
            f"job '{run.name}' has stopped, but its newest steps may be on no disk. See "
            f"`gradfold logs {run.name}` and `gradfold checkpoints`",
            ExitStatus.FILE,
        )
    reaches_others = has_asked and not args.this_machine
    others = ", and on all others that it was in contact with" if reaches_others else ""
    logger.info("job '%s' has stopped on this machine%s", run.name, others)
    return 0


def _await_stop(run: RunDirectory, number: int) -> bool:
    """Sends the signal to the run's launchers, and waits. Returns whether there was one.

    A launcher stays while its memory has the only copy of a checkpoint. It gets each Ctrl-C.
    """
    asked: set[int] = set()
    start_time, has_explained = time.monotonic(), False
    while run.is_running:
        try:
            for launcher in set(run.launchers()) - asked:
                logger.info("the workers of '%s' stop, and the checkpoint is written", run.name)
                _send(launcher, number)
                asked.add(launcher)
            if not has_explained and time.monotonic() > start_time + _EXPLAIN_SECONDS:
                for report in runs_of_this_machine():
                    if (report.get("name"), report.get("state")) == (run.name, "waiting"):
                        logger.warning("job '%s' waits %s", run.name, report.get("detail"))
                        has_explained = True
            time.sleep(_POLL_SECONDS)
        except KeyboardInterrupt:
            if not (has_explained and run.launchers()):
                raise
            for launcher in run.launchers():
                _send(launcher, signal.SIGINT)
    return bool(asked)


def _send(launcher: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(launcher, number)


def _find_on_hosts(name: str | None) -> Record | None:
    """Returns None if a run of this machine alone is meant. Without a name, that is the newest."""
    if os.environ.get(AGENT_VARIABLE):  # the starting machine may be one of the hosts
        return None
    record = next((record for record in Record.all() if name in (None, record.name)), None)
    runs = [run for run in RunDirectory.of_this_machine() if name in (None, run.name)]
    if record and runs and not record.is_open:
        if runs[0].is_alive or runs[0].log.stat().st_mtime > record.saved_time:
            return None
    return record


def _find(name: str | None, runs: list[RunDirectory]) -> RunDirectory:
    for run in runs:
        if name in (None, run.name):
            return run
    known = f". It has {', '.join(run.name for run in runs[:5])}" if runs else ""
    raise LaunchError(f"cannot find {f'job {name!r}' if name else 'a job'} on this machine{known}")
