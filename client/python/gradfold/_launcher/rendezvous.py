"""The launchers of a job find each other through its key-value store. `membership` decides.

The keys of the launchers, beside those of `job_keys`:

    run/arrival         its versions number the machines in the order of arrival
    run/now/attempt     the newest `Attempt`
    run/now/lease/ID    a `Machine`, for as long as its launcher renews the lease

A thread renews the lease and reads the keys. All decisions are made in the main thread.
"""

import contextlib
import dataclasses
import functools
import json
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from gradfold import errors
from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._client.job import Part
from gradfold._launcher import membership
from gradfold._launcher.errors import AttemptAborted, JobFinished, LaunchError
from gradfold._launcher.membership import Attempt, Machine, View

logger = logging.getLogger(__name__)

LEASE_SECONDS = 5.0
_ARRIVAL = "run/arrival"
_NOW = "run/now/"
_ATTEMPT = "run/now/attempt"
_LEASES = "run/now/lease/"
_KEYS_PART = "keys"
_NO_ANSWER = (
    errors.DeadlineExceeded,
    errors.Unavailable,
    errors.Unreachable,
    errors.ResourceExhausted,
)

Record = TypeVar("Record")


def _encode(record: object) -> bytes:
    return json.dumps(vars(record)).encode()


def _decode(record_type: type[Record], value: bytes | None) -> Record:
    try:
        return record_type(**json.loads(value or b"{}"))
    except (TypeError, ValueError):
        raise LaunchError(
            "cannot read the keys of the job: another version of gradfold has written them. Use "
            "one version on all machines, or another --job"
        ) from None


class Rendezvous:
    """The membership of this machine in a job, as a context manager.

    Methods raise LaunchError if this machine must give up, and JobFinished after the job's success.

    Args:
        grace: Seconds to wait for more machines than the minimum.
        restart_server: Given for a local server. Is called while that server does not answer.
        lease: Seconds of silence after which a machine counts as lost.
    """

    def __init__(
        self,
        client: Client,
        job: str,
        me: Machine,
        grace: float,
        restart_server: Callable[[], object] | None = None,
        lease: float = LEASE_SECONDS,
    ) -> None:
        self.client = client
        self.job = job
        self.attempt = Attempt()
        self._me = me
        self._grace = grace
        self._restart_server = restart_server
        self._lease = lease
        self._lease_lock = threading.Lock()
        self._lease_version = 0
        self._view: View | None = None  # None while the server does not answer
        self._step: int | None = None  # of the last checkpoint that this machine has heard of
        self._error: Exception | None = None  # of the thread
        self._changed = threading.Event()
        self._closed = threading.Event()
        self._attempt_start = self._stable_since = time.monotonic()
        self._is_finished = False
        self._status = ""

    def __enter__(self) -> "Rendezvous":
        self.client.create_keys(self.job)
        arrival = self.client.put(self.job, _ARRIVAL, self._me.id.encode())
        self._me = dataclasses.replace(self._me, arrival=arrival, acknowledged=arrival)
        threading.Thread(target=self._watch, name=self._me.id, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        """Releases the lease, so that the other machines notice the exit at once."""
        self._closed.set()
        try:
            if self._lease_lock.acquire(timeout=1):
                self._lease_lock.release()
                self.client.put(self.job, _LEASES + self._me.id, None, exact=True, timeout=1)
            # Nobody else can continue a job on a local server, so Ctrl-C ends that job, too.
            if self._is_finished or (self._restart_server and self.attempt.id):
                self.client.end_job(self.job, 1)
        except errors.Error as error:
            logger.debug("cannot leave job '%s': %s", self.job, error)

    @property
    def rank(self) -> int:
        """The number of this machine in the current attempt."""
        return self.attempt.members.index(self._me.id)

    def next_attempt(self) -> Attempt:
        """Waits for a new attempt with this machine.

        Machine 0 then deletes old keys. So no worker may run before machine 0 has returned.
        """
        while True:
            self._changed.clear()
            view = self._current_view()
            if view and view.is_member(self._me) and view.attempt.id != self.attempt.id:
                break
            if view:
                self._propose_attempt(view)
            self._changed.wait(self._lease / 5)
        self._announce(view)
        self.attempt, self._attempt_start, self._status = view.attempt, time.monotonic(), ""
        with contextlib.suppress(errors.Error):  # the thread retries, and reports the error
            self._publish(fresh=False)
        if self.rank == 0:
            self._clear()
        return self.attempt

    def must_leave(self) -> bool:
        """Returns True if this machine must stop its workers and call next_attempt()."""
        view = self._current_view()
        if view is None:
            return False
        reason = membership.reason_to_leave(view, self._is_grace_over())
        if view.attempt.id != self.attempt.id:
            reason = "the other machines went on without this one"
        if reason:
            self.leave(reason)
        elif len(view.members) == len(view.attempt.members):
            self._report("")
        else:
            self._report_missing(view)
        return bool(reason)

    def raise_if_aborted(self) -> None:
        if self.must_leave():
            raise AttemptAborted

    def leave(self, reason: str, has_failed: bool = False) -> None:
        """Tells the other machines that the current attempt cannot go on."""
        if self._me.left_attempt != self.attempt.id:
            logger.warning("%s, so all workers stop until the next attempt", reason)
            with contextlib.suppress(errors.Error):  # the thread retries, and reports the error
                self._publish(
                    left_attempt=self.attempt.id,
                    failure=reason if has_failed else "",
                    runtime_seconds=time.monotonic() - self._attempt_start,
                )

    def all_gather(self, name: str, record: Record) -> list[Record]:
        """Returns a dataclass of JSON values from each member, by rank. Raises AttemptAborted."""
        prefix, version = f"{job_keys.attempt_prefix(self.attempt.id)}{name}/", None
        keys = [prefix + member for member in self.attempt.members]
        self.client.put(self.job, prefix + self._me.id, _encode(record), timeout=math.inf)
        while True:
            version, entries = self.client.read(
                self.job, prefix, after_version=version, wait=self._lease / 10, timeout=math.inf
            )
            if all(key in entries for key in keys):
                return [_decode(type(record), entries[key][1]) for key in keys]
            self.raise_if_aborted()

    def finish(self) -> None:
        """Records that the workers of all machines have succeeded. The checkpoint stays."""
        if self._update_attempt(is_finished=True):
            self._is_finished = True
            prefix = job_keys.attempt_prefix(self.attempt.id)
            self.client.put(self.job, prefix, None, timeout=math.inf)

    # -- The thread -------------------------------------------------------------------------------

    def _publish(self, **changes: Any) -> None:
        """Changes the description of this machine, and renews its lease."""
        with self._lease_lock:
            self._me = dataclasses.replace(self._me, **changes)
            if not self._closed.is_set():
                key, value = _LEASES + self._me.id, _encode(self._me)
                put = functools.partial(
                    self.client.put, self.job, key, value, lease=self._lease, timeout=self._lease
                )
                # A renewal that names the version does not wait for the server's disk.
                self._lease_version = put(if_version=self._lease_version) or put()

    def _watch(self) -> None:
        version, acknowledged = None, self._me.acknowledged
        while not self._closed.is_set() and not self._error:
            try:
                self._publish(acknowledged=acknowledged)
                step = self._checkpoint_step()
                read = functools.partial(self.client.read, self.job, _NOW, timeout=self._lease)
                if read(values=False, after_version=version, wait=self._lease / 5)[0] != version:
                    version, entries = read()
                    leases = self._update_view(entries).leases
                    acknowledged = max([acknowledged, *(machine.arrival for machine in leases)])
                self._step = step
            except _NO_ANSWER as error:
                version = None
                self._on_silent_server(error)
            except Exception as error:  # the main thread raises it
                self._error = error
            self._changed.set()
            self._closed.wait(self._lease / 100)

    def _on_silent_server(self, error: errors.Error) -> None:
        if self._view and not self._closed.is_set():
            self._report(f"waiting for the server at {self.client.address}: {error}")
        self._view = None
        if self._restart_server:
            try:
                self._restart_server()
            except (errors.Error, OSError) as failure:
                logger.debug("cannot restart the local server: %s", failure)

    def _update_view(self, entries: Mapping[str, tuple[int, bytes | None]]) -> View:
        version, attempt = entries.get(_ATTEMPT, (0, None))
        leases = [_decode(Machine, value) for key, (_, value) in entries.items() if key != _ATTEMPT]
        view = View(self._me, _decode(Attempt, attempt), leases, version)
        if self.attempt.id and view.attempt.first_id != self.attempt.first_id:
            raise errors.NotFound("the job was created again")  # as workers do when they connect
        if not self._view or [m.id for m in leases] != [m.id for m in self._view.leases]:
            self._stable_since = time.monotonic()
        self._view = view
        return view

    # -- Decisions --------------------------------------------------------------------------------

    def _current_view(self) -> View | None:
        """Returns None while the server does not answer."""
        if isinstance(self._error, errors.NotFound):
            loss = f"the server no longer has job '{self.job}'"
            if self._step:
                loss += f", which had a checkpoint of step {self._step}"
            raise LaunchError(
                f"{loss}. Unless the job was deleted, start the server with its old --state-dir. "
                "Then repeat the command on all machines. Without that job, they start from scratch"
            )
        if self._error:
            raise self._error
        view = self._view
        if view is None:
            return None
        if view.is_member(self._me) and view.attempt.is_finished:
            self._is_finished = True
            raise JobFinished
        if view.is_member(self._me) and view.attempt.fatal_error:
            raise LaunchError(f"giving up: {view.attempt.fatal_error}")
        return dataclasses.replace(view, me=self._me)

    def _is_grace_over(self) -> bool:
        return time.monotonic() > self._stable_since + self._grace

    def _propose_attempt(self, view: View) -> None:
        if not view.is_member(self._me):
            membership.check_admission(view, self.job)
        members = membership.next_members(view, self._is_grace_over())
        if not members:
            self._report_missing(view)
        elif any(machine.id == self._me.id for machine in members):
            with contextlib.suppress(*_NO_ANSWER, errors.NotFound):  # the thread reports these
                fatal_error = self._read_string(job_keys.fatal_error(view.attempt.id))
                attempt = membership.next_attempt(
                    view, members, self._checkpoint_step(), secrets.token_hex(4), fatal_error
                )
                self.client.put(self.job, _ATTEMPT, _encode(attempt), if_version=view.version)

    def _read_string(self, key: str) -> str:
        _, entries = self.client.read(self.job, key, exact=True, timeout=self._lease)
        _, value = entries.get(key, (0, None))
        return (value or b"").decode(errors="replace")

    def _checkpoint_step(self) -> int | None:
        step = self._read_string(job_keys.CHECKPOINT_STEP)
        return int(step) if step else None

    def _update_attempt(self, **changes: Any) -> bool:
        """Returns False if the current attempt is no longer the newest one."""
        while True:
            _, entries = self.client.read(self.job, _ATTEMPT, exact=True, timeout=math.inf)
            version, value = entries.get(_ATTEMPT, (0, None))
            attempt = _decode(Attempt, value)
            if attempt.id != self.attempt.id:
                return False
            value = _encode(dataclasses.replace(attempt, **changes))
            if not changes or self.client.put(
                self.job, _ATTEMPT, value, if_version=version, timeout=math.inf
            ):
                return True

    def _clear(self) -> None:
        """Deletes the keys of earlier attempts. For --fresh, deletes the checkpoint, too."""
        must_clear, attempts = self.attempt.must_clear, job_keys.ATTEMPTS
        prefix = "" if must_clear else attempts
        _, keys = self.client.read(self.job, prefix, values=False, timeout=math.inf)
        parts = self.client.parts(self.job, math.inf) if must_clear else []
        if not self._update_attempt():  # the lists may have entries of a newer attempt
            return
        attempt_ids = {key.split("/")[1] for key in keys if key.startswith(attempts)}
        for attempt_id in attempt_ids - {self.attempt.id}:
            self.client.put(self.job, job_keys.attempt_prefix(attempt_id), None, timeout=math.inf)
        for key in keys:
            if not key.startswith((attempts, _NOW, _ARRIVAL)):
                self.client.put(self.job, key, None, exact=True, timeout=math.inf)
        for part in set(parts) - {_KEYS_PART}:
            with contextlib.suppress(errors.NotFound):
                self.client.delete_job(Part(self.job, part), math.inf)
        if must_clear:
            self._update_attempt(must_clear=False)

    # -- Messages ---------------------------------------------------------------------------------

    def _report(self, status: str) -> None:
        """Logs for whom this machine waits, whenever that changes."""
        if status != self._status:
            self._status = status
            logger.info("%s", status or "all machines answer again")

    def _report_missing(self, view: View) -> None:
        present, missing = view.present, view.missing
        if len(present) >= self._me.max_nodes:
            return
        if missing:
            ranks = ", ".join(map(str, missing))
            lost = f"machine {ranks} was" if len(missing) == 1 else f"machines {ranks} were"
            status = (
                f"{lost} lost: waiting for {', '.join(missing.values())}. Start the same command "
                "there or on another machine"
            )
            if len(present) >= self._me.min_nodes:
                status += f", or all go on without it after {self._grace:g} s"
            self._report(status)
        elif not view.members:
            self._report(
                f"waiting for more machines: job '{self.job}' has {len(present)} of "
                f"{self._me.max_nodes} ({', '.join(machine.host for machine in present)})"
            )

    def _announce(self, view: View) -> None:
        attempt, me = view.attempt, self._me
        hosts = [other.host for other in view.members if other.command_hash != me.command_hash]
        if hosts and not self.attempt.id:
            logger.warning("warning: the script or its arguments differ on %s", ", ".join(hosts))
        logger.info(
            f"attempt {attempt.number} of job '{self.job}': this is machine "
            f"{attempt.members.index(me.id)} of {len(attempt.members)}, with {me.workers} of "
            f"{attempt.world_size} workers"
        )
        if me.fresh and not attempt.fresh:
            logger.warning("--fresh has no effect, because the job runs on other machines")
        if attempt.fresh:
            logger.info("the job starts from scratch, because of --fresh")
        elif attempt.step:
            logger.info("the job has a checkpoint of step %d, and tries to resume", attempt.step)
            if not attempt.has_survivor:
                logger.info("use --fresh to start from scratch")
        elif attempt.is_restart and attempt.step is None:
            logger.warning(
                "the job has no checkpoint, so the script starts with whatever it loads itself. "
                "For automatic checkpoints: for step in gradfold.torch.steps(N, model, optimizer)"
            )
