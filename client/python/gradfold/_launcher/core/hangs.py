"""Tells a hang from other times without a step, such as an evaluation or a download.

1. When steps stop, the launcher samples its ranks. A rank *works* if it and its children use 2 % of
   a core or move 1 kB/s over 10 s, or if its collective moves data. One that waits for others in a
   collective does not work, whatever it uses.
2. After 30 s without a step, each machine tells the others what its ranks do, with their stacks.
3. In the *idle time*, no rank of the job has worked. After a third of the limit, the log gets the
   stacks. At the limit of 90 s, the job restarts if that is cheap: it has an automatic checkpoint,
   and is not past its last loop. A script that has raised its group's timeout gets that time.
4. The limit is four times as long until the job has passed the step of that restart. A wait that
   ends by itself raises it to three times its length. So a harmless wait passes in the end.
5. --hang-timeout limits the time without a step, whatever the ranks do. That counts as a failure.
"""

import collections
import math
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING

from gradfold._launcher.core.events import Action, Log, SampleWorkers, TakeStacks, Usage
from gradfold._launcher.core.records import IdleLimit, Machine, StallReport
from gradfold._monitoring.history import Cause, CauseKind
from gradfold._monitoring.ranks import Activity, RankReport, Stack
from gradfold._util.formatting import duration

IDLE_SECONDS = 90.0
# Ranks are reported after this time without a step, beyond the usual time of two steps.
QUIET_SECONDS = 30.0
WINDOW_SECONDS = 10.0
SAMPLE_SECONDS = 2.0
_CORES, _BYTES_PER_SECOND = 0.02, 1000.0
_STARTUP_SECONDS = 600.0  # the least value of --hang-timeout before the first step
_WARNING_SECONDS = 5.0  # all machines take stack traces this long before --hang-timeout expires


def has_worked(first: Usage, last: Usage, seconds: float) -> bool:
    """Returns whether processes have worked between two samples that are `seconds` apart."""
    # The counters fall if a child ends whose parent does not wait for it.
    has_computed = abs(last.cpu_seconds - first.cpu_seconds) >= _CORES * seconds
    return has_computed or abs(last.moved_bytes - first.moved_bytes) >= _BYTES_PER_SECOND * seconds


@dataclass
class _Rank:
    samples: collections.deque[tuple[float, Usage]] = field(default_factory=collections.deque)
    wait_time: float = -math.inf  # time of the last sign that the rank waits in a collective
    move_time: float = -math.inf  # time of the last sign that the rank's collective moves data

    def add(self, now: float, usage: Usage) -> None:
        self.samples.append((now, usage))
        while len(self.samples) > 2 and self.samples[1][0] <= now - WINDOW_SECONDS:
            self.samples.popleft()

    def activity(self) -> Activity:
        (start, first), (end, last) = self.samples[0], self.samples[-1]
        seconds = end - start
        if seconds < WINDOW_SECONDS or self.move_time > start:
            return Activity.WORKING
        if self.wait_time > end - WINDOW_SECONDS / 2 and not last.is_stopped:
            return Activity.WAITING
        if has_worked(first, last, seconds):
            return Activity.WORKING
        return Activity.STOPPED if last.is_stopped else Activity.IDLE


@dataclass
class HangDetector:
    """Detects a hang after one step of an attempt. The next step begins a new HangDetector.

    Attributes:
        since: The time of that step, or of the start of the workers.
        hard_limit: Seconds of --hang-timeout. 0 turns all restarts off.
        idle_since: When a rank of the job has last worked; None while one works.
    """

    attempt: str = ""
    host: str = ""
    since: float = 0.0
    usual_seconds: float | None = None  # usual duration of a step; None before the first step
    hard_limit: float | None = None
    idle_since: float | None = None
    has_logged_stacks: bool = False  # stack traces were logged during this idle time
    _has_logged_work: bool = False
    _missing_time: float = 0.0  # when a machine was last missing
    _saving_since: float | None = None
    _ranks: dict[int, _Rank] = field(default_factory=lambda: collections.defaultdict(_Rank))
    _activities: dict[int, Activity] = field(default_factory=dict)
    _is_busy: bool = False  # an action has no answer yet
    _sample_time: float = 0.0
    _stacks: dict[int, list[Stack]] = field(default_factory=dict)
    _stacks_occasion: object = None
    _stacks_time: float = -math.inf
    _has_stacks: bool = False  # stack traces have arrived for `_stacks_occasion`

    # -- This machine -----------------------------------------------------------------------------

    def on_waiting(self, now: float, rank: int, is_moving: bool) -> None:
        self._ranks[rank].wait_time = now
        if is_moving:
            self._ranks[rank].move_time = now

    def on_sampled(self, now: float, usages: dict[int, Usage]) -> None:
        self._is_busy = False
        for rank, usage in usages.items():
            self._ranks[rank].add(now, usage)
        self._activities = {rank: self._ranks[rank].activity() for rank in sorted(usages)}

    def on_stacks(self, stacks: dict[int, list[Stack]]) -> None:
        self._is_busy = False
        self._stacks = stacks
        self._has_stacks = self._stacks_occasion is not None

    def decide(self, now: float) -> list[Action]:
        next_sample_time = max(self.since + SAMPLE_SECONDS, self._sample_time) + SAMPLE_SECONDS
        if self._is_busy or now < next_sample_time:
            return []
        self._is_busy = True
        is_last = self._is_near_hard_limit(now)
        is_due = self._is_quiet(now) and now >= self._stacks_time + WINDOW_SECONDS
        if self._activities and not self._is_current(now) and (is_due or is_last):
            self._stacks_occasion, self._has_stacks = (self._activities, is_last), False
            self._stacks_time = now
            return [TakeStacks(self.attempt, is_last)]
        self._sample_time = now
        return [SampleWorkers(self.attempt)]

    def own_stall_report(self, now: float, is_running: bool, is_saving: bool) -> StallReport | None:
        """Returns this machine's report. A machine whose workers have succeeded is idle.

        is_saving: the launcher writes a checkpoint file, for which its workers may wait"""
        if not is_running:
            return StallReport(is_silent=True, has_stacks=True, is_past_loop=True)
        is_silent = bool(self._activities) and Activity.WORKING not in self._activities.values()
        self._saving_since = (self._saving_since or now) if is_saving else None
        if self._saving_since and now > self._saving_since + WINDOW_SECONDS:
            is_silent = False
        if not (self._is_quiet(now) or self._is_near_hard_limit(now) or is_silent):
            return None
        ranks = [
            RankReport(rank, self.host, activity, self._stacks.get(rank, []))
            for rank, activity in self._activities.items()
        ]
        return StallReport(is_silent, self._has_stacks and self._is_current(now), ranks)

    def _is_current(self, now: float) -> bool:
        return self._stacks_occasion == (self._activities, self._is_near_hard_limit(now))

    def _is_quiet(self, now: float) -> bool:
        """Returns whether the last step is so old that the ranks are reported.

        An idle rank needs no comparison with the usual time.
        """
        is_working = all(one is Activity.WORKING for one in self._activities.values())
        usual = 2 * (self.usual_seconds or 0.0) if is_working else 0.0
        is_starting = is_working and self.usual_seconds is None
        return now >= self.since + QUIET_SECONDS + usual and not is_starting

    def _hard_deadline(self) -> float:
        if not self.hard_limit:
            return math.inf
        least = _STARTUP_SECONDS if self.usual_seconds is None else 0.0
        return max(self.since, self._missing_time) + max(self.hard_limit, least)

    def _is_near_hard_limit(self, now: float) -> bool:
        return now >= self._hard_deadline() - _WARNING_SECONDS

    # -- The job ----------------------------------------------------------------------------------

    def idle_time(self, now: float) -> float:
        return 0.0 if self.idle_since is None else now - self.idle_since

    def follow(self, now: float, members: list[Machine] | None) -> float:
        """Returns the length of an idle time that has just ended by itself, or 0.

        members: None if one is missing. A wait for a machine is no hang"""
        self._missing_time = now if members is None else self._missing_time
        stall_reports = [machine.last.quiet for machine in members or []]
        are_all_idle = all(quiet and quiet.is_silent for quiet in stall_reports)
        if are_all_idle and ranks_of(members or []):
            self.idle_since = self.idle_since or now - WINDOW_SECONDS
            return 0.0
        has_woken = any(rank.activity is Activity.WORKING for rank in ranks_of(members or []))
        ended = self.idle_time(now) if has_woken else 0.0
        self.idle_since, self.has_logged_stacks = None, self.has_logged_stacks and not ended
        return ended

    def report(self, now: float, members: list[Machine], limit: float) -> list[Action]:
        """Returns the lines for the log."""
        stall_reports, ranks = [machine.last.quiet for machine in members], ranks_of(members)
        has_stacks = all(quiet and quiet.has_stacks for quiet in stall_reports)
        since = f"no step for {duration(now - self.since)}"
        is_due = self.idle_time(now) >= limit / 3 or self._is_near_hard_limit(now)
        is_late = now >= self._hard_deadline() + _WARNING_SECONDS
        if not self.has_logged_stacks and ((is_due and has_stacks) or is_late):
            self.has_logged_stacks = True
            lines = [f"  {line}" for rank in ranks for line in rank.lines()]
            return [Log(WARNING, line) for line in (f"{since}: {describe(ranks)}", *lines)]
        is_working = any(rank.activity is Activity.WORKING for rank in ranks)
        has_made_step = self.usual_seconds is not None
        is_long_work = is_working and has_stacks and has_made_step
        if is_long_work and not self._has_logged_work:
            self._has_logged_work = True
            return [Log(INFO, f"{since}: {describe(ranks, has_places=False)}")]
        return []

    def hang_cause(self, now: float, members: list[Machine], limit: float) -> Cause | None:
        """Returns why the workers must restart, if they must. That is never before the stacks.

        limit: of the idle time, in seconds"""
        if not self.has_logged_stacks or self.hard_limit == 0:
            return None
        ranks = ranks_of(members)
        if any(rank.is_in_debugger for rank in ranks):
            return None
        hosts = list(dict.fromkeys(rank.host for rank in culprits(ranks)))
        if now >= self._hard_deadline():
            text = f"no step within --hang-timeout {duration(self.hard_limit or 0)}"
            return Cause(CauseKind.TIMEOUT, f"{text}: {describe(ranks)}", hosts, now)
        if self.idle_time(now) >= limit and _is_restart_cheap(members):
            text = f"no rank has worked for {duration(self.idle_time(now))}"
            return Cause(CauseKind.HANG, f"{text}: {describe(ranks)}", hosts, now)
        return None


def _is_restart_cheap(members: list[Machine]) -> bool:
    reports = [machine.last.quiet for machine in members if machine.last.quiet]
    has_checkpoint = any(report.has_checkpoint for report in reports)
    return has_checkpoint and not any(report.is_past_loop for report in reports)


def ranks_of(members: list[Machine]) -> list[RankReport]:
    ranks = (rank for machine in members if machine.last.quiet for rank in machine.last.quiet.ranks)
    return sorted(ranks, key=lambda report: report.rank)


def culprits(ranks: list[RankReport]) -> list[RankReport]:
    """The ranks for which the others wait."""
    stopped = [rank for rank in ranks if rank.activity is Activity.STOPPED]
    return stopped or [rank for rank in ranks if rank.activity is not Activity.WAITING] or ranks


def describe(ranks: list[RankReport], has_places: bool = True) -> str:
    named = [rank if has_places else replace(rank, stacks=[]) for rank in culprits(ranks)]
    more = f", and {len(named) - 3} more ranks" if len(named) > 3 else ""
    return (
        ", ".join(rank.headline() for rank in named[:3]) + more
        or "no worker process is visible in /proc"
    )


def longest(limits: list[IdleLimit]) -> IdleLimit:
    return IdleLimit(
        max(limit.seconds for limit in limits),
        max(limit.position for limit in limits),
        max(limit.group_timeout for limit in limits),
    )


def seconds_of(limit: IdleLimit, position: int) -> float:
    """Returns the idle time after which the job restarts.

    position: of the last step, see History
    """
    return max(limit.seconds, IDLE_SECONDS) * (4 if position <= limit.position else 1)
