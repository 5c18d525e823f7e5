"""Runs the workers' processes: feeds supervisor.py with events, and carries out its actions."""

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from types import FrameType

import _gradfold_startup
from _gradfold_startup import report
from _gradfold_startup.report import Kind
from gradfold._cli import gpus, leftovers, oom, supervisor
from gradfold._cli.channel import Channel
from gradfold._cli.errors import CommandError, ExitStatus
from gradfold._cli.member import Presence
from gradfold._cli.supervisor import Message, Supervisor, Worker
from gradfold._elastic import receipts
from gradfold._util import addresses, env

logger = logging.getLogger(__name__)

_CHECK_SECONDS = 0.5
_STOP_SECONDS = 5.0  # time from SIGTERM to SIGKILL


def _places() -> dict[str, dict[str, str]]:
    """Returns for the name of each worker the variables that give it its GPU."""
    places = {f"the worker on GPU {gpu}": own for gpu, own in gpus.variables_of_each().items()}
    return places or {"the worker": {}}


class _Processes:
    """`cleanup` gets the steps after which none of the processes lives."""

    def __init__(
        self, job: str, command: list[str], presence: Presence, cleanup: contextlib.ExitStack
    ) -> None:
        self._command, self._presence = command, presence
        self._places = _places()
        self._started: dict[int, subprocess.Popen[bytes]] = {}
        self._directory = str(addresses.directory_for_socket("gradfold-"))
        cleanup.callback(shutil.rmtree, self._directory, ignore_errors=True)
        self._mark = f"{report.DIRECTORY}={self._directory}"
        self._start_reaper(cleanup)
        cleanup.callback(self._end_all)
        self.channel = cleanup.enter_context(contextlib.closing(Channel(self._directory)))
        self.supervisor = Supervisor(job, list(self._places))
        site = os.path.join(os.path.dirname(_gradfold_startup.__file__), "site")
        self._variables = {
            "PYTHONHASHSEED": "0",  # the order of a set of strings must be the same on all workers
            **os.environ,
            "PYTHONPATH": os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")])),
            env.JOB: job,
            report.DIRECTORY: self._directory,
            report.COUNT: str(len(self._places)),
        }

    def carry_out(self, actions: Iterable[supervisor.Action]) -> None:
        for action in actions:
            match action:
                case supervisor.Start(worker):
                    self._start(worker)
                case supervisor.Answer(connection, value):
                    self.channel.answer(connection, value)
                case supervisor.Kill(worker):
                    leftovers.kill(None, [self._started[worker].pid])
                    self._started[worker].kill()
                case supervisor.LookUpResult(worker):
                    lookup = supervisor.Lookup(worker, self._presence.has_result())
                    self.carry_out(self.supervisor.take(lookup))
                case supervisor.StoreReceipts(texts):
                    receipts.store_texts(texts)
                case supervisor.Leave(processes):
                    self._presence.begin_to_leave()
                    leftovers.send(processes, signal.SIGTERM)
                case supervisor.SignalAll(number):
                    leftovers.send({*leftovers.find(self._mark, self._ids()), *self._ids()}, number)
                case supervisor.Log(level, text):
                    logger.log(level, "%s", text)

    def _ids(self) -> list[int]:
        """Omits the workers that have ended, because another process may have got their id."""
        return [process.pid for process in self._started.values() if process.returncode is None]

    def _start(self, worker: int) -> None:
        gpu = list(self._places.values())[worker]
        variables = {**self._variables, **gpu, report.NUMBER: str(worker)}
        process = subprocess.Popen(self._command, env=variables, start_new_session=True)
        self._started[worker] = process

        def post_exit() -> None:
            self.channel.post(Message(worker, Kind.EXITED, process.wait()))

        threading.Thread(target=post_exit, daemon=True).start()

    def _start_reaper(self, cleanup: contextlib.ExitStack) -> None:
        reaper = subprocess.Popen(
            [sys.executable, "-I", "-S", leftovers.__file__],
            stdin=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # a signal to the command's group must not reach the reaper
        )
        cleanup.enter_context(reaper)
        assert reaper.stdin
        reaper.stdin.write(self._mark.encode())

    def _end_all(self) -> None:
        sessions = self._ids()
        remaining = leftovers.find(self._mark, sessions)
        leftovers.send(remaining, signal.SIGTERM)
        leftovers.wait(remaining, _STOP_SECONDS)
        leftovers.kill(self._mark, sessions)
        for process in self._started.values():
            process.kill()
            process.wait()


@contextlib.contextmanager
def _deferred_interrupts(tell: Callable[[], None]) -> Iterator[list[KeyboardInterrupt]]:
    """Raises the first interrupt only after the block, so that none cuts an action short."""
    interrupts: list[KeyboardInterrupt] = []
    handlers = {int(n): own for n in signal.valid_signals() if callable(own := signal.getsignal(n))}

    def handle(number: int, frame: FrameType | None) -> None:
        try:
            handlers[number](number, frame)
        except KeyboardInterrupt as interrupt:
            interrupts.append(interrupt)
            tell()

    for number in handlers:
        signal.signal(number, handle)
    try:
        yield interrupts
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if interrupts:
        raise interrupts[0]


def run(
    job: str, command: list[str], presence: Presence, check: Callable[[list[Worker]], None]
) -> int:
    """Returns the exit status.

    Args:
        check: Is called regularly, with the workers that still run. May raise CommandError.
    """
    oom_kills, began, check_time = oom.OomKills(), time.monotonic(), 0.0
    with contextlib.ExitStack() as cleanup:
        processes = _Processes(job, command, presence, cleanup)
        decider = processes.supervisor
        interrupts = cleanup.enter_context(
            _deferred_interrupts(lambda: processes.channel.post(Message(0, Kind.SIGNAL)))
        )
        processes.carry_out(decider.start())
        while not decider.is_done:
            events = processes.channel.receive(max(check_time - time.monotonic(), 0))
            now = time.monotonic()
            tick = supervisor.Tick(now - began, presence.sees_result, oom_kills.is_recent())
            for event in [tick, *events]:
                processes.carry_out(decider.take(event))
            if now < check_time or decider.is_done:
                continue
            check_time = now + _CHECK_SECONDS
            try:
                if not interrupts:
                    check(decider.running)
            except CommandError:
                if decider.has_result:
                    break
                if tick.is_oom_recent:  # the victim may be the server
                    logger.error(
                        "the kernel has killed a process, because the host is out of memory"
                    )
                raise
    if not decider.has_result:
        return ExitStatus.FAILED
    logger.info("job '%s' has finished", job)
    return 0
