"""Follows a run on all its hosts until it ends or the user leaves."""

import collections
import contextlib
import logging
import queue
import re
import socket
import sys
import threading
import time
import urllib.parse
from typing import Any, NamedTuple

from gradfold._hosts import network
from gradfold._hosts.record import Record
from gradfold._hosts.setup import RemoteClient, Setup
from gradfold._hosts.ssh import Host, HostError, Session, Unreachable, log_problem
from gradfold._util.exit_status import ExitStatus

logger = logging.getLogger("gradfold.hosts")

RETRY_SECONDS = 3.0
_SETUP_RETRY_SECONDS = 60.0
_END_SECONDS = 60.0  # how long the remaining hosts get to finish after the first one has finished
# How long to wait for silent hosts after one has given up; they may still be training.
_SILENCE_SECONDS = 600.0
_BAR_SECONDS = 5.0  # time between two shown states of a progress bar
_REPEAT_SECONDS = 60.0  # a line is left out if another host has printed it within this time
_EARLIER_BYTES = 4000  # how much earlier output a command shows when it attaches
_TIME = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")
_BAR = re.compile(r"\d+%\|.*\|")


class End(NamedTuple):
    """How the run has ended on one host.

    Attributes:
        attempt: The number of the last attempt in which the host has had workers.
        rank: Of the host in that attempt. None if it has only been a spare.
        has_succeeded: Its workers have reached their end in that attempt.
    """

    status: int
    attempt: int = 0
    rank: int | None = None
    has_succeeded: bool = False


class _Dashboard:
    """Forwards one port of this machine to the dashboard of any host that answers."""

    def __init__(self, job: str) -> None:
        self._job, self._lock = job, threading.Lock()
        self._forward: Session | None = None
        self._source: tuple[str, str] | None = None  # the host and its URL
        self._printed = ""
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]

    def offer(self, host: Host, url: str) -> None:
        with self._lock:
            if self._source and self._source[0] != host.name:
                if self._forward is None or not self._forward.is_over:
                    return
            if self._source == (host.name, url):  # also if the host refuses to forward
                return
            self._close()
            self._source = host.name, url
            parts = urllib.parse.urlsplit(url)
            if not host.is_local:
                try:
                    forward = f"127.0.0.1:{self._port}:{parts.netloc}"
                    self._forward = host.start("cat >/dev/null", forward)
                except HostError as error:
                    logger.warning("%s: cannot forward the dashboard: %s", host.name, error)
                    return
                url = parts._replace(netloc=f"127.0.0.1:{self._port}").geturl()
            if url != self._printed:
                self._printed = url
                logger.info("the dashboard is at %s#%s", url, self._job)

    def withdraw(self, host: Host) -> None:
        with self._lock:
            if self._source and self._source[0] == host.name:
                self._close()

    def _close(self) -> None:
        if self._forward:
            self._forward.close()
        self._forward = self._source = None


class Repeats:
    """Tells which lines are new. A line that several hosts print is shown once.

    A host's own repetitions stay, because they may be the steps of a loop.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # When each line was last shown, and how often each host has printed it. The oldest first
        self._lines = collections.OrderedDict[str, tuple[float, collections.Counter[str]]]()

    def is_new(self, host: str, line: str, now: float) -> bool:
        with self._lock:
            while self._lines and next(iter(self._lines.values()))[0] < now - _REPEAT_SECONDS:
                self._lines.popitem(last=False)
            _, counts = self._lines.get(line, (now, collections.Counter()))
            is_new = counts[host] == max(counts.values(), default=0)
            counts[host] += 1
            if is_new:
                self._lines[line] = now, counts
                self._lines.move_to_end(line)
            return is_new


class Follower:
    """Has a thread for each host.

    Args:
        is_owner: Sets up hosts that have come back empty, and shows the dashboard.
        is_new: Shows the output from the start of the run on, and not only its last lines.

    Attributes:
        first_host: The host that has last said that it is machine 0.
    """

    def __init__(self, record: Record, is_owner: bool, is_new: bool) -> None:
        self._record, self._is_owner, self._is_new = record, is_owner, is_new
        self._dashboard = _Dashboard(record.name)
        self._width = max(map(len, record.hosts))
        self._news = queue.Queue[tuple[str, End | HostError | None]]()
        self._states: dict[str, End | HostError | None] = dict.fromkeys(record.hosts)
        self._is_over = threading.Event()
        self._repeats = Repeats()
        self.first_host: str | None = None

    def start(self, agents: dict[str, RemoteClient]) -> None:
        """agents: those that are connected already"""
        for name in self._record.hosts:
            arguments = name, agents.get(name)
            threading.Thread(target=self._follow, args=arguments, daemon=True).start()

    def wait(self) -> dict[str, End]:
        """Returns when the run has ended, with the hosts that have said so."""
        success_time, heard_time = None, time.monotonic()
        while True:
            with contextlib.suppress(queue.Empty):
                name, self._states[name] = self._news.get(timeout=0.2)
            states = self._states.values()
            ends = {name: end for name, end in self._states.items() if isinstance(end, End)}
            if any(end.status in (0, ExitStatus.INTERRUPTED) for end in ends.values()):
                self._is_over.set()
            if success_time is None and any(end.status == 0 for end in ends.values()):
                success_time = time.monotonic()
            has_first = host_with_results(ends) is not None
            is_late = success_time is not None and time.monotonic() > success_time + _END_SECONDS
            if None in states or not ends:
                heard_time = time.monotonic()
                if is_late and has_first:
                    return ends
            elif success_time is not None:
                if has_first or is_late:
                    return ends
            elif len(ends) == len(states) or time.monotonic() > heard_time + _SILENCE_SECONDS:
                return ends
            elif not (record := Record.find(self._record.name)) or not record.is_open:
                return ends  # `gradfold stop` has reached the hosts that it could

    def _follow(self, name: str, agent: RemoteClient | None) -> None:
        setup, cursor, problem = Setup(self._record, name), None, ""
        bar_time = 0.0

        def on_news(news: dict[str, Any]) -> None:
            nonlocal cursor, bar_time, problem
            if problem:
                logger.info("%s: is connected again", name)
                self._news.put((name, None))
            cursor, problem = news["cursor"], ""
            if news["dashboard"] and self._is_owner:
                self._dashboard.offer(setup.host, news["dashboard"])
            if news["rank"] == 0:
                self.first_host = name
            for line in news["text"].split("\n")[:-1]:
                is_bar = _BAR.search(line) and "100%|" not in line
                is_too_soon = is_bar and time.monotonic() < bar_time + _BAR_SECONDS
                # The address of the host's dashboard opens only on that host.
                names_dashboard = news["dashboard"] and news["dashboard"] in line
                if is_too_soon or names_dashboard:
                    continue
                bar_time = time.monotonic() if is_bar else bar_time
                if self._repeats.is_new(name, line := _TIME.sub("", line), time.monotonic()):
                    show(f"{name:{self._width}} | {line}")

        while True:
            try:
                if agent is None:
                    agent, is_set_up = self._connect(setup)
                    cursor = None if is_set_up else cursor
                    if self._is_owner and self._record.tunnels:
                        network.tell_others_of(self._record, agent)
                with contextlib.closing(agent), agent.talking() as channel:
                    last_bytes = 1 << 40 if self._is_new else _EARLIER_BYTES
                    channel.send(["follow", {"cursor": cursor, "last_bytes": last_bytes}])
                    answer = agent.result(on_news)
                end = End(answer["status"], **answer.get("last", {}))
                self._dashboard.withdraw(setup.host)
                self._news.put((name, end))
                return
            except (HostError, OSError, ValueError) as error:
                if not problem or not isinstance(error, Unreachable) and problem != str(error):
                    log_problem(logging.WARNING, name, f"{error}. This command keeps trying")
                agent, problem = None, str(error)
                self._dashboard.withdraw(setup.host)
                self._news.put((name, HostError(problem)))
                is_away = isinstance(error, Unreachable)
                time.sleep(RETRY_SECONDS if is_away else _SETUP_RETRY_SECONDS)

    def _connect(self, setup: Setup) -> tuple[RemoteClient, bool]:
        """Also returns whether the host had to be set up."""
        setup.check()
        if not setup.is_bare:
            agent = setup.connect()
            if agent.call("hello")["start_id"] == self._record.start_id:
                return agent, False
            agent.close()
        if not self._is_owner or self._is_over.wait(RETRY_SECONDS):
            raise HostError("this host does not have the run")
        logger.warning(
            "%s: has lost the run, and is set up again. Files that the script had written there "
            "are lost, unless they have been fetched",
            setup.host.name,
        )
        setup.check_space()
        setup.install()
        agent = setup.connect(checks_gpu=True)
        agent.call("stop", is_for_job=False)  # an earlier start of the job
        setup.send_files(agent)
        if self._is_over.is_set():
            agent.close()
            raise HostError("the job has ended without this host")
        status, output = setup.start(agent)
        if status:
            agent.close()
            raise HostError(f"cannot start: {' '.join(output.split()[-60:])}")
        return agent, True


def show(line: str) -> None:
    """Prints a line. A closed pipe must not end the watch, which still has to fetch the results."""
    with contextlib.suppress(OSError):
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()


def status_of(ends: dict[str, End]) -> int:
    """Returns the exit status of the whole job.

    A machine that has given up alone does not make a finished job a failure.
    """
    statuses = {end.status for end in ends.values()}
    if 0 not in statuses:
        return min(statuses, key=lambda status: status == ExitStatus.INTERRUPTED)
    first = host_with_results(ends)
    return ExitStatus.FILE if first and ends[first].status == ExitStatus.FILE else 0


def host_with_results(ends: dict[str, End]) -> str | None:
    """Returns machine 0 of the attempt that has finished the job, or else the last machine 0.

    A host that was machine 0 in an earlier attempt of a finished job has only early files.
    """
    if any(end.status == 0 for end in ends.values()):
        ends = {name: end for name, end in ends.items() if end.has_succeeded}
        last = max((end.attempt for end in ends.values()), default=0)
        ends = {name: end for name, end in ends.items() if end.attempt == last}
    firsts = [name for name, end in ends.items() if end.rank == 0]
    return max(firsts, key=lambda name: ends[name].attempt, default=None)
