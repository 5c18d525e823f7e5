"""What a launcher does next. These functions use no server, no clock and no PyTorch.

1. Each launcher describes its `Machine` in a key with a lease. One more key has the newest `Start`.
2. A machine waits if it is no member of the start, or has left the start. When enough machines
   wait, any of them writes the next start. Members keep their ranks, and so do hosts that return.
3. Members leave a start when one of them has left it, or when a new machine can take a free place.
   A missing member alone causes no restart, because its network may come back.
4. A killed launcher keeps its lease for some seconds. So a machine counts as alive only when it has
   confirmed the newest arrival, in `sees`.
5. A start has an `end` when the program has finished, has failed again and again, or has
   refused the state.
"""

import itertools
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

FINISHED = "finished"
FAILURES_MAX = 3  # in a row, without progress
LONG_SECONDS = 600.0  # a program that runs so long may make progress that no state shows


@dataclass(frozen=True)
class Machine:
    id: str  # new for each `gradfold run`
    host: str
    processes: int
    least: int  # --nnodes MIN:MAX
    most: int
    fresh: bool  # --fresh, until the first start of this machine
    command: str  # a hash of the program's name and arguments
    wire: str = "none"  # --compression
    diloco: str = ""  # --sync-every and --outer-momentum with their values
    arrived: int = 0  # a number that rises with each arrival at the job
    sees: int = 0  # the highest `arrived` that this machine has seen
    left: str = ""  # the name of the last start whose workers this machine has stopped
    failure: str = ""  # how a worker of this machine failed in the start `left`
    seconds: float = 0.0  # how long the workers of the start `left` ran


@dataclass(frozen=True)
class Start:
    name: str = ""  # GRADFOLD_ATTEMPT_ID; "": the job has had no start
    number: int = 0
    ids: Any = ()  # of the member in each place; None: the place is free
    hosts: Any = ()  # that had each place last
    processes: int = 0  # of all members
    is_restart: bool = False  # the start before this one was interrupted
    goes_on: bool = False  # a member of the start before this one is a member again
    fresh: bool = False  # the job begins anew with this start
    must_clear: bool = False  # machine 0 has not yet deleted the state for --fresh
    step: int | None = None  # of the stored state; None: the program stores no states
    failures: int = 0  # in a row before this start, without progress
    seconds: float = 0.0  # how long the workers ran before the last failure
    end: str = ""  # FINISHED, or why the launchers give up
    origin: str = ""  # the name of the first start; a job that is made again gets another one

    @property
    def members(self) -> list[str]:
        """The ids of the machines, in the order of their ranks."""
        return [one for one in self.ids if one]


@dataclass(frozen=True)
class View:
    """What one machine sees of the job."""

    me: Machine
    start: Start
    leases: list[Machine]
    version: int = 0  # of the key of the start

    @property
    def present(self) -> list[Machine]:
        """The members, and then the other machines in the order of arrival."""
        return sorted(
            (one for one in self.leases if not (self.start.end and self.has(one))),
            key=lambda one: (not self.has(one), one.arrived),
        )

    @property
    def members(self) -> list[Machine]:
        return [one for one in self.present if self.has(one)]

    @property
    def missing(self) -> dict[int, str]:
        """The numbers and hosts of members without a lease, unless the host has a new launcher."""
        ids = [one.id for one in self.leases]
        new = [one.host for one in self.present if not self.has(one)]
        return {
            self.start.members.index(one): host
            for one, host in zip(self.start.ids, self.start.hosts)
            if one and one not in ids and host not in new and not self.start.end
        }

    def has(self, machine: Machine) -> bool:
        return machine.id in self.start.ids

    def waits(self, machine: Machine) -> bool:
        return not self.has(machine) or machine.left == self.start.name

    def difference(self, other: Machine) -> str:
        """Says in which option another machine disagrees with this one, or returns ""."""
        if (other.least, other.most) != (self.me.least, self.me.most):
            return (
                f"{other.host} has --nnodes {_count(other)}, and this machine has --nnodes "
                f"{_count(self.me)}"
            )
        if other.diloco != self.me.diloco:
            return (
                f"{other.host} has {other.diloco or 'no --sync-every'}, and this machine has "
                f"{self.me.diloco or 'no --sync-every'}"
            )
        if other.wire != self.me.wire:
            return f"{other.host} has --compression {other.wire}, and this machine has --compression {self.me.wire}"
        if other.fresh != self.me.fresh and not self.members:
            return (
                f"{other.host} has --fresh, and this machine has not"
                if other.fresh
                else f"this machine has --fresh, and {other.host} has not"
            )
        return ""


def _count(machine: Machine) -> str:
    return str(machine.most) if machine.least == machine.most else f"{machine.least}:{machine.most}"


def refusal(view: View) -> str:
    """Says why a machine that is no member cannot join, or returns ""."""
    ahead = [
        one
        for one in view.present
        if one.sees >= view.me.arrived and (view.has(one) or one.arrived < view.me.arrived)
    ]
    for one in ahead:
        if difference := view.difference(one):
            return f"{difference}. Use the same options on all machines"
    members = [one.host for one in ahead if view.has(one)]
    if len(members) >= view.me.most:
        return (
            f"it has all its machines ({', '.join(members)}). Stop one of them first, or use "
            "another --job"
        )
    return ""


def reason_to_leave(view: View, is_grace_over: bool) -> str:
    """Says why a member must stop its workers, or returns "".

    is_grace_over: no machine has come or gone for the time of --grace"""
    left = [one for one in view.members if view.waits(one)]
    for one in left:
        if one.failure:
            return one.failure
    new = [one for one in view.present if not view.has(one) and not view.difference(one)]
    there = len(view.members)
    if new and there < view.me.most and there + len(new) >= view.me.least:
        return f"{new[0].host} has come"
    if view.me.least <= there < len(view.start.members) and is_grace_over:
        return f"{', '.join(view.missing.values())} did not come back"
    return f"{left[0].host} has stopped its processes" if left else ""


def gathered(view: View, is_grace_over: bool) -> list[Machine]:
    """Returns the members of the next start, or [] if it is too early for that start."""
    chosen = view.present[: view.me.most]
    newest = max((one.arrived for one in view.present), default=0)
    if any(view.difference(one) or not view.waits(one) or one.sees < newest for one in chosen):
        return []
    enough = len(view.start.members) if view.members else view.me.most
    return chosen if len(chosen) >= (view.me.least if is_grace_over else enough) else []


def following(
    view: View, chosen: list[Machine], step: int | None, unique: str, refused: str = ""
) -> Start:
    """Returns the start after that of the view, or that start with an end.

    step: of the state that is stored now;  unique: a random text
    refused: why the program has not taken the state in the start of the view"""
    last, goes_on = view.start, bool(view.members)
    failures, seconds = (last.failures, last.seconds) if goes_on else (0, 0.0)
    if (step or 0) > (last.step or 0) + 1:  # every start stores a state after its first step
        failures = 0
    failed = [one for one in view.members if one.failure]
    if failed and refused:
        return replace(last, end=refused)
    if failed and len(view.members) == len(last.members):  # else a lost machine is the cause
        before, seconds = seconds, failed[0].seconds
        # A mistake in a program that begins anew comes again after the same time.
        is_rare = seconds >= LONG_SECONDS and abs(seconds - before) > seconds / 10
        failures = 1 if is_rare else failures + 1
        if failures >= FAILURES_MAX:
            return replace(
                last,
                end=f"the program has failed {failures} times without progress. "
                f"The last time, {failed[0].failure}",
            )
    fresh = last.must_clear or not goes_on and view.me.fresh
    places = _places(last if not fresh else Start(), chosen)
    name = f"{last.number + 1}-{unique}"
    return Start(
        name=name,
        number=last.number + 1,
        origin=last.origin or name,
        ids=[one and one.id for one in places],
        hosts=[one.host if one else last.hosts[at] for at, one in enumerate(places)],
        processes=sum(one.processes for one in chosen),
        is_restart=bool(last.name) and last.end != FINISHED and not fresh,
        goes_on=goes_on,
        fresh=fresh,
        must_clear=fresh,
        step=None if fresh else step,
        failures=failures,
        seconds=seconds,
    )


def _places(last: Start, chosen: list[Machine]) -> list[Machine | None]:
    """A machine gets its own place, else that of its host, else the first free one."""
    places: list[Machine | None] = [None] * max(len(last.ids), len(chosen))
    rest = sorted(
        chosen, key=lambda one: (re.sub(r"\d+", lambda n: n[0].zfill(9), one.host), one.arrived)
    )
    rules: list[Callable[[Machine, int], bool]] = [
        lambda one, at: one.id in last.ids[at : at + 1],
        lambda one, at: one.host in last.hosts[at : at + 1],
        lambda one, at: True,
    ]
    for fits in rules:
        for at, one in itertools.product(range(len(places)), list(rest)):
            if places[at] is None and fits(one, at) and one in rest:
                places[at] = one
                rest.remove(one)
    return places
