"""The launchers of a job find each other through its keys. `membership` has their decisions.

The keys of a job:

    run/arrival         its versions number the machines in the order of arrival
    run/now/start       the newest `Start`
    run/now/lease/ID    a `Machine`, for as long as its launcher renews the lease
    start/NAME/         the Store of one start
    start/NAME/spread/  what the launchers exchange in `_spread`
    start/NAME/refusal  why the program has not taken the state in this start
    state/step          the step of the stored state, from `gradfold.torch.steps()`

A thread renews the lease and reads the keys. All decisions are made in the main thread.
"""

import contextlib
import dataclasses
import functools
import json
import math
import secrets
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.job import Part
from gradfold._launcher import membership
from gradfold._launcher.membership import FINISHED, Machine, Start, View
from gradfold._log import printable

LEASE_SECONDS = 5.0
_ARRIVAL, _NOW, _START, _LEASES = "run/arrival", "run/now/", "run/now/start", "run/now/lease/"
_STORES, _REFUSAL, _STEP = "start/", "refusal", "state/step"
_NO_ANSWER = (
    errors.DeadlineExceeded,
    errors.Unavailable,
    errors.Unreachable,
    errors.ResourceExhausted,
)
_KEYS_PART = "keys"
_LINE = "for step in gradfold.torch.steps(STEPS, model, optimizer):"


def store_prefix(start: str) -> str:
    return f"{_STORES}{start}/"


def say(text: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not prevent the cleanup
        sys.stderr.write(f"gradfold run: {printable(text)}\n")
        sys.stderr.flush()


class Failure(Exception):
    """Ends the command with a message and an exit status of gradfold(1)."""

    def __init__(self, text: str, status: int = 1):
        super().__init__(text)
        self.status = status


class Finished(BaseException):
    """The program has ended well on all machines. torchrun would swallow an Exception."""


class Left(BaseException):
    """Ends a wait, because this machine has left the start. torchrun would swallow an Exception."""


def _encode(thing: Any) -> bytes:
    return json.dumps(dataclasses.asdict(thing)).encode()


def _decode(kind: Any, value: Any) -> Any:
    try:
        return kind(**json.loads(value))
    except (TypeError, ValueError):
        raise Failure(
            "cannot read the keys of the job: another version of gradfold has written "
            "them. Use one version on all machines, or another --job"
        ) from None


class Rendezvous:
    """One machine in a job: `with Rendezvous(...) as rendezvous:`. Methods raise Failure if this
    machine must give up, and Finished if the training is complete.

    grace:       seconds to wait for more machines than the least number
    revive:      is called again and again while the server does not answer
    always_ends: True ends the job on the server also if the training has not finished"""

    def __init__(
        self,
        client: Client,
        job: str,
        me: Machine,
        grace: float,
        *,
        revive: Callable[[], Any] = lambda: None,
        always_ends: bool = False,
        lease: float = LEASE_SECONDS,
        tell: Callable[[str], None] = say,
    ):
        self.client, self.job, self.start = client, job, Start()
        self._me, self._grace, self._revive = me, grace, revive
        self._lease, self._tell = lease, tell
        self._always_ends, self._has_ended = always_ends, False
        self._view: View | None = None  # None: the server does not answer
        self._step: int | None = None  # of the last state that this machine has heard of
        self._error: Exception | None = None
        self._changed, self._gone = threading.Event(), threading.Event()
        self._writing, self._version = threading.Lock(), 0  # of the key with the lease
        self._began = self._stable_since = time.monotonic()
        self._status = ""

    def __enter__(self) -> "Rendezvous":
        self.client.create_keys(self.job)
        arrived = self.client.put(self.job, _ARRIVAL, self._me.id.encode())
        self._me = dataclasses.replace(self._me, arrived=arrived, sees=arrived)
        threading.Thread(target=self._watch, daemon=True).start()
        return self

    def __exit__(self, *_: Any) -> None:
        """Gives the lease back, so that the other machines notice it at once. After the end of
        the training, the server may give the job's memory to other jobs."""
        self._gone.set()
        with contextlib.suppress(errors.Error):
            if self._writing.acquire(timeout=1):
                self._writing.release()
                self.client.put(self.job, _LEASES + self._me.id, None, exact=True, timeout=1)
            if self._has_ended or self._always_ends and self.start.name:
                self.client.end_job(self.job, 1)

    @property
    def rank(self) -> int:
        """The number of this machine in the present start."""
        return self.start.members.index(self._me.id)

    # -- The thread -------------------------------------------------------------------------------

    def _publish(self, **changes: Any) -> None:
        """Changes the description of this machine, and renews its lease."""
        with self._writing:
            self._me = dataclasses.replace(self._me, **changes)
            if not self._gone.is_set():
                put = functools.partial(
                    self.client.put,
                    self.job,
                    _LEASES + self._me.id,
                    _encode(self._me),
                    lease=self._lease,
                    timeout=self._lease,
                )
                # A renewal that names the version does not wait for the server's disk.
                self._version = put(if_version=self._version) or put()

    def _watch(self) -> None:
        version, sees = None, self._me.sees
        while not self._gone.is_set() and not self._error:
            try:
                self._publish(sees=sees)
                step = self._stored_step()
                newest, _ = self.client.read(
                    self.job,
                    _NOW,
                    values=False,
                    after_version=version,
                    wait=self._lease / 5,
                    timeout=self._lease,
                )
                if newest != version:
                    version, found = self.client.read(self.job, _NOW, timeout=self._lease)
                    sees = max([sees, *(one.arrived for one in self._see(found).leases)])
                self._step = step
            except _NO_ANSWER as error:
                if self._view and not self._gone.is_set():
                    self._tell(f"waiting for the server at {self.client.address}: {error}")
                    self._status = "waiting for the server"
                self._view, version = None, None
                with contextlib.suppress(errors.Error, OSError):
                    self._revive()
            except Exception as error:  # the main thread raises it
                self._error = error
            self._changed.set()
            self._gone.wait(self._lease / 100)

    def _see(self, found: dict[str, Any]) -> View:
        version, value = found.pop(_START, (0, b"{}"))
        view = View(
            self._me,
            _decode(Start, value),
            [_decode(Machine, value) for _, value in found.values()],
            version,
        )
        if self.start.name and view.start.origin != self.start.origin:
            raise errors.NotFound("the job was made again")  # as workers do when they connect
        if not self._view or [m.id for m in view.leases] != [m.id for m in self._view.leases]:
            self._stable_since = time.monotonic()
        self._view = view
        return view

    # -- Decisions --------------------------------------------------------------------------------

    def _look(self) -> View | None:
        """Returns the newest view, or None while the server does not answer."""
        if isinstance(self._error, errors.NotFound):
            state = f", which had a state of step {self._step}" * bool(self._step)
            raise Failure(
                f"the server no longer has job '{self.job}'{state}. Unless the job was "
                "deleted, start the server with its old --state-dir. Then give the "
                "command again on all machines; without the old job, it begins anew"
            )
        if self._error:
            raise self._error
        view = self._view
        if view and view.start.end and view.has(self._me):
            if view.start.end == FINISHED:
                self._has_ended = True
                raise Finished
            raise Failure(f"giving up: {view.start.end}")
        return view and dataclasses.replace(view, me=self._me)

    def _is_grace_over(self) -> bool:
        return time.monotonic() > self._stable_since + self._grace

    def _report(self, status: str) -> None:
        """Says for whom this machine waits, whenever that changes."""
        if status != self._status:
            self._status = status
            self._tell(status or "all machines answer again")

    def _waiting_for(self, view: View) -> str:
        if len(view.present) >= self._me.most:
            return ""
        if view.missing:
            fewer = f", or all go on without it after {self._grace:g} s" * (
                len(view.present) >= self._me.least
            )
            lost = ("machine {} was" if len(view.missing) == 1 else "machines {} were").format(
                ", ".join(map(str, view.missing))
            )
            return (
                f"{lost} lost: waiting for {', '.join(view.missing.values())}. Start the same "
                f"command there or on another machine{fewer}"
            )
        if not view.members:
            return (
                f"waiting for more machines: job '{self.job}' has {len(view.present)} of "
                f"{self._me.most} ({', '.join(one.host for one in view.present)})"
            )
        return ""

    def must_leave(self) -> bool:
        """Returns True if this machine must stop its workers and call next_start()."""
        view = self._look()
        if view is None:
            return False
        reason = (
            "the other machines went on without this one"
            if view.start.name != self.start.name
            else membership.reason_to_leave(view, self._is_grace_over())
        )
        if reason:
            self.leave(reason)
        elif len(view.members) == len(view.start.members):
            self._report("")
        elif status := self._waiting_for(view):
            self._report(status)
        return bool(reason)

    def leave(self, reason: str, has_failed: bool = False) -> None:
        """Tells the other machines that the present start cannot go on."""
        if self._me.left != self.start.name:
            self._tell(f"{reason}, so all processes stop until the next start")
            with contextlib.suppress(errors.Error):  # the thread tries again
                self._publish(
                    left=self.start.name,
                    failure=reason * has_failed,
                    seconds=time.monotonic() - self._began,
                )

    def next_start(self) -> None:
        """Waits for a new start with this machine. Machine 0 then deletes what the start must not
        find, so no worker may run before machine 0 has returned."""
        while True:
            self._changed.clear()
            view = self._look()
            if view and view.has(self._me) and view.start.name != self.start.name:
                break
            if view:
                self._gather(view)
            self._changed.wait(self._lease / 5)
        self._announce(view)
        self.start, self._began, self._status = view.start, time.monotonic(), ""
        with contextlib.suppress(errors.Error):  # the thread tries again
            self._publish(fresh=False)
        if self.rank == 0:
            self._clear()

    def exchange(self, name: str, value: Any) -> list[Any]:
        """Returns the values of all members of the start, in the order of their ranks. Raises Left
        if must_leave() becomes True first. value: anything that JSON can hold"""
        prefix, version = f"{store_prefix(self.start.name)}{name}/", None
        self.client.put(
            self.job, prefix + self._me.id, json.dumps(value).encode(), timeout=math.inf
        )
        while True:
            found: Any
            version, found = self.client.read(
                self.job, prefix, after_version=version, wait=self._lease / 10, timeout=math.inf
            )
            if all(prefix + one in found for one in self.start.members):
                return [json.loads(found[prefix + one][1]) for one in self.start.members]
            if self.must_leave():
                raise Left

    def _gather(self, view: View) -> None:
        if not view.has(self._me) and (why := membership.refusal(view)):
            raise Failure(f"cannot join job '{self.job}': {why}")
        chosen = membership.gathered(view, self._is_grace_over())
        if not chosen:
            if status := self._waiting_for(view):
                self._report(status)
        elif any(one.id == self._me.id for one in chosen):
            with contextlib.suppress(*_NO_ANSWER, errors.NotFound):
                refused = self._text(store_prefix(view.start.name) + _REFUSAL)
                start = membership.following(
                    view, chosen, self._stored_step(), secrets.token_hex(4), refused
                )
                self.client.put(self.job, _START, _encode(start), if_version=view.version)

    def _text(self, key: str) -> str:
        found: Any = self.client.read(self.job, key, exact=True, timeout=self._lease)[1]
        return str(found[key][1], "utf-8", "replace") if found else ""

    def _stored_step(self) -> int | None:
        text = self._text(_STEP)
        return int(text) if text else None

    def _announce(self, view: View) -> None:
        start = view.start
        if not self.start.name:
            others = [one.host for one in view.members if one.command != self._me.command]
            if others:
                self._tell(f"warning: the program or its arguments differ on {', '.join(others)}")
        self._tell(
            f"start {start.number} of job '{self.job}': this is machine "
            f"{start.members.index(self._me.id)} of {len(start.members)}, with "
            f"{self._me.processes} of {start.processes} processes"
        )
        if self._me.fresh and not start.fresh:
            self._tell("--fresh has no effect, because the training runs on other machines")
        if start.fresh:
            self._tell("the training begins anew, because of --fresh")
        elif start.step:
            self._tell(
                f"the job has a state of step {start.step}, from which the program tries "
                "to continue" + ". --fresh begins anew" * (not start.goes_on)
            )
        elif start.is_restart and start.step is None:
            self._tell(
                "the job has no state, so the program begins with whatever it loads itself. "
                f"With this line it would continue: {_LINE}"
            )

    # -- Deleting ---------------------------------------------------------------------------------

    def _change_start(self, **changes: Any) -> bool:
        """Returns False if the present start is no longer the newest one."""
        while True:
            found: Any = self.client.read(self.job, _START, exact=True, timeout=math.inf)[1]
            version, value = found.get(_START, (0, b"{}"))
            start = _decode(Start, value)
            if start.name != self.start.name:
                return False
            if not changes or self.client.put(
                self.job,
                _START,
                _encode(dataclasses.replace(start, **changes)),
                if_version=version,
                timeout=math.inf,
            ):
                return True

    def _clear(self) -> None:
        """Deletes the Stores of earlier starts. For --fresh, deletes all else of the job, too."""
        keys = self.client.read(
            self.job, "" if self.start.must_clear else _STORES, values=False, timeout=math.inf
        )[1]
        stores = {store_prefix(key.split("/")[1]) for key in keys if key.startswith(_STORES)}
        others = [key for key in keys if not key.startswith((_STORES, _NOW, _ARRIVAL))]
        parts: list[str] = self.client.parts(self.job, math.inf) if self.start.must_clear else []
        if not self._change_start():  # the lists may have things of a newer start
            return
        for prefix in stores - {store_prefix(self.start.name)}:
            self.client.put(self.job, prefix, None, timeout=math.inf)
        for key in others:
            self.client.put(self.job, key, None, exact=True, timeout=math.inf)
        for part in set(parts) - {_KEYS_PART}:
            with contextlib.suppress(errors.NotFound):
                self.client.delete_job(Part(self.job, part), math.inf)
        if self.start.must_clear:
            self._change_start(must_clear=False)

    def finish(self) -> None:
        """Call this when the workers of all machines have ended well. The state stays."""
        if self._change_start(end=FINISHED):
            self._has_ended = True
            self.client.put(self.job, store_prefix(self.start.name), None, timeout=math.inf)
