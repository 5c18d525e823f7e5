"""The launchers of a job find each other through its key-value store. `membership` decides.

The keys of the launchers, beside those of `job_keys`:

    run/arrival         its versions number the machines in the order of arrival
    run/now/attempt     the newest `Attempt`
    run/now/lease/ID    a `Machine`, for as long as its launcher renews the lease
    run/reports/        the progress of each machine, see `monitor`

One thread renews the lease and reads the keys, and another asks whether the coordinator is still
the right one. Decisions about attempts are made in the main thread.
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
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar

from gradfold import errors
from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._launcher import membership
from gradfold._launcher.coordinator import Coordinator
from gradfold._launcher.errors import AttemptAborted, CoordinatorLost, JobFinished, LaunchError
from gradfold._launcher.identity import describe_arguments, different_files
from gradfold._launcher.membership import Attempt, Machine, View
from gradfold._launcher.worker_reports import Failure, WorkerReports

logger = logging.getLogger(__name__)

LEASE_SECONDS = 5.0
_ARRIVAL = "run/arrival"
_NOW = "run/now/"
_ATTEMPT = "run/now/attempt"
_LEASES = "run/now/lease/"
_NO_ANSWER = (
    errors.DeadlineExceeded,
    errors.Unavailable,
    errors.Unreachable,
    errors.ResourceExhausted,
)

Record = TypeVar("Record")


def _encode(record: object) -> bytes:
    """Omits the fields that have their default, because a lease is sent each second."""
    defaults = vars(type(record))
    fields = {
        name: value
        for name, value in vars(record).items()
        if name not in defaults or value != defaults[name]
    }
    return json.dumps(fields, separators=(",", ":")).encode()


def _decode(record_type: type[Record], value: bytes | None) -> Record:
    try:
        return record_type(**json.loads(value or b"{}"))
    except (TypeError, ValueError):
        raise LaunchError(
            "cannot read the keys of the job: another version of gradfold has written them. Use "
            "one version on all machines, or another --job"
        ) from None


class Rendezvous:
    """The membership of this machine in a job, at one server.

    Methods raise LaunchError if this machine must give up, and JobFinished after the job's success.

    Args:
        grace: Seconds to wait for more machines than the minimum.
        lease: Seconds of silence after which a machine counts as lost.
    """

    def __init__(
        self,
        client: Client,
        job: str,
        me: Machine,
        grace: float,
        coordinator: Coordinator,
        reports: WorkerReports,
        lease: float = LEASE_SECONDS,
    ) -> None:
        self.client = client
        self.job = job
        self.attempt = Attempt()
        self.me = dataclasses.replace(me, id=secrets.token_hex(8))
        self._grace = grace
        self._coordinator = coordinator
        self._reports = reports
        self._compared: set[tuple[str, str]] = set()  # the id of a machine, and the name of a file
        self._lease = lease
        self._lease_lock = threading.Lock()
        self._lease_version = 0
        self._view: View | None = None  # None while the server does not answer
        self._error: Exception | None = None  # of the thread
        self._changed = threading.Event()
        self._closed = threading.Event()
        self._arrival_time = self._attempt_start = self._stable_since = time.monotonic()
        self._status = ""
        self.reason_to_leave = ""  # the last attempt

    @contextlib.contextmanager
    def joined(self, owns_server: bool = False) -> Iterator[None]:
        """All other methods belong in this block, which raises CoordinatorLost without a server.

        Args:
            owns_server: After the job's end, the block waits until the others have heard of it.
        """
        try:
            arrival = self.client.put(self.job, _ARRIVAL, self.me.id.encode())
            self.me = dataclasses.replace(self.me, arrival=arrival, acknowledged=arrival)
            for watch in (self._watch_keys, self._watch_coordinator):
                threading.Thread(target=watch, name=self.me.id, daemon=True).start()
            yield
        except KeyboardInterrupt:
            self._end_last_attempt()
            raise
        except Exception as error:
            if isinstance(self._error, CoordinatorLost):  # and the closed client has raised
                raise self._error from None
            if isinstance(error, (errors.NotFound, *_NO_ANSWER)):
                raise CoordinatorLost(f"the server is lost: {error}") from None
            raise
        finally:
            self._depart(owns_server)

    def _end_last_attempt(self) -> None:
        """The other machines would wait in vain for this one to come back."""
        self._try_publish(**self._reports.describe())
        view = self._view
        if view and view.is_member(self.me) and not view.attempt.has_ended:
            if view.is_last_attempt or (self.me.has_trained and not view.may_restart):
                reason = f"{membership.NO_RESTART}. {self.me.host} was stopped by a signal"
                self.attempt = dataclasses.replace(view.attempt, fatal_error=reason)
                with contextlib.suppress(errors.Error, RuntimeError):
                    value = _encode(self.attempt)
                    self.client.put(self.job, _ATTEMPT, value, if_version=view.version, timeout=1)

    def _depart(self, owns_server: bool = False) -> None:
        """Releases the lease, so that the other machines notice the departure at once."""
        if self._closed.is_set():
            return
        self._closed.set()
        try:
            if self._lease_lock.acquire(timeout=1):
                self._lease_lock.release()
                self.client.put(self.job, _LEASES + self.me.id, None, exact=True, timeout=1)
            if self.attempt.is_finished:
                self.client.end_job(self.job, 1)
            deadline = time.monotonic() + 2 * self._lease
            while owns_server and self.attempt.has_ended and time.monotonic() < deadline:
                if not self.client.read(self.job, _LEASES, values=False, timeout=1)[1]:
                    break
                time.sleep(self._lease / 100)
        except (errors.Error, RuntimeError) as error:  # another thread may close the client
            logger.debug("cannot leave job '%s': %s", self.job, error)

    @property
    def view(self) -> View | None:
        """None while the server does not answer."""
        return self._view

    @property
    def complete_seconds(self) -> float:
        """The time for which all members have been present."""
        view = self._view
        if view is None or len(view.members) < len(self.attempt.members):
            return 0.0
        return time.monotonic() - self._stable_since

    @property
    def rank(self) -> int:
        """The number of this machine in the current attempt."""
        return self.attempt.members.index(self.me.id)

    def next_attempt(self, saved_steps: int) -> Attempt:
        """Waits for a new attempt with this machine, whose checkpoints have so many steps."""
        self._try_publish(saved_steps=saved_steps)
        while True:
            self._changed.clear()
            view = self._current_view()
            if view and view.is_member(self.me) and view.attempt.id != self.attempt.id:
                break
            if view:
                self._propose_attempt(view)
            self._changed.wait(self._lease / 5)
        self._announce(view)
        self._reports.begin_attempt()
        self.attempt, self._attempt_start, self._status = view.attempt, time.monotonic(), ""
        self._try_publish(
            fresh=False,
            resume=self.attempt.resume,
            objection="",
            known_arguments=self.attempt.known_arguments,
            first_attempt=self.me.first_attempt or self.attempt.number,
            slot=self.attempt.slots.index(self.me.id),
            generation=self.attempt.generation,
            attempts=self.attempt.number,
            restarts=self.attempt.restarts,
            failures=self.attempt.failures,
        )
        if self.rank == 0:
            self._clear()
        return self.attempt

    def must_leave(self) -> bool:
        """Returns True if this machine must stop its workers and call next_attempt()."""
        view = self._current_view()
        if view is None:
            return False
        if not (state := self._reports.describe()).items() <= vars(self.me).items():
            self._try_publish(**state)
        self._compare_files(view.members)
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

    def leave(self, reason: str, failure: Failure | None = None, **fields: Any) -> None:
        """Tells the other machines that the current attempt cannot go on.

        Args:
            failure: If a worker has ended. One that is still ending may have reported its own.
            fields: Of Machine.
        """
        if self.me.left_attempt != self.attempt.id:
            self.reason_to_leave = reason
            logger.warning("%s. All workers stop", reason.rstrip("."))
            if failure is None:
                failure = self._reports.end_attempt()
            if not failure.failure:
                failure = self._reports.stop_signal()
            self._try_publish(
                left_attempt=self.attempt.id,
                runtime_seconds=time.monotonic() - self._attempt_start,
                **vars(failure),
                **self._reports.describe(reread=True),
                **fields,
            )

    def _compare_files(self, members: list[Machine]) -> None:
        """The workers report most files only when they run. An automatic restart goes on anyway."""
        me = self.me
        for other in members:
            common = {name for name in me.files if name in other.files}
            new = {name for name in common if (other.id, name) not in self._compared}
            self._compared.update((other.id, name) for name in new)
            names = [name for name in different_files(me.files, other.files) if name in new]
            if not names or other.id == me.id:
                continue
            message = membership.describe_files(names, me, other)
            is_first = self.attempt.number == me.first_attempt == other.first_attempt
            if is_first and membership.binding_files(names, me):
                self.leave(message, Failure(message, fatal_error=message))
            else:
                logger.warning("%s", message)

    def all_gather(self, name: str, record: Record) -> list[Record]:
        """Returns a dataclass of JSON values from each member, by rank. Raises AttemptAborted."""
        prefix, version = f"{job_keys.attempt_prefix(self.attempt.id)}{name}/", None
        keys = [prefix + member for member in self.attempt.members]
        self.client.put(self.job, prefix + self.me.id, _encode(record), timeout=math.inf)
        while True:
            version, entries = self.client.read(
                self.job, prefix, after_version=version, wait=self._lease / 10, timeout=math.inf
            )
            if all(key in entries for key in keys):
                return [_decode(type(record), entries[key][1]) for key in keys]
            self.raise_if_aborted()

    def finish(self) -> None:
        """Records that the workers of all machines have succeeded."""
        if (failure := self._reports.stop_signal()).failure:
            self.leave(failure.failure, failure)
            raise AttemptAborted
        self._try_publish(**self._reports.describe())
        self._compare_files(self.all_gather("finish", self.me))
        if self.me.left_attempt == self.attempt.id or not self._mark_finished():
            raise AttemptAborted
        self.attempt = dataclasses.replace(self.attempt, is_finished=True)
        with contextlib.suppress(errors.Error):  # only a dedicated server outlives the job
            self.client.put(self.job, job_keys.attempt_prefix(self.attempt.id), None, timeout=1)

    # -- The threads ------------------------------------------------------------------------------

    def _try_publish(self, **changes: Any) -> None:
        with contextlib.suppress(errors.Error):  # the thread retries, and reports the error
            self._publish(**changes)

    def _publish(self, **changes: Any) -> None:
        """Changes the description of this machine, and renews its lease."""
        with self._lease_lock:
            self.me = dataclasses.replace(self.me, **changes)
            if not self._closed.is_set():
                key, value = _LEASES + self.me.id, _encode(self.me)
                put = functools.partial(
                    self.client.put, self.job, key, value, lease=self._lease, timeout=self._lease
                )
                # A renewal that names the version does not wait for the server's disk.
                self._lease_version = put(if_version=self._lease_version) or put()

    def _watch_keys(self) -> None:
        version, acknowledged = None, self.me.acknowledged
        foreign_files: set[str] = set()
        while not self._closed.is_set() and not self._error:
            try:
                # A new machine is compared with the files that a restart would read.
                reread = acknowledged != self.me.acknowledged
                self._publish(
                    acknowledged=acknowledged, **self._reports.describe(foreign_files, reread)
                )
                read = functools.partial(self.client.read, self.job, _NOW, timeout=self._lease)
                if read(values=False, after_version=version, wait=self._lease / 5)[0] != version:
                    version, entries = read()
                    leases = self._update_view(entries).leases
                    acknowledged = max([acknowledged, *(machine.arrival for machine in leases)])
                    is_new = not self.me.attempts
                    foreign_files = {name for m in leases for name in m.files if is_new}
            except _NO_ANSWER as error:
                if self._view and not self._closed.is_set():
                    self._report(f"waiting for the server at {self.client.address}: {error}")
                self._view, version = None, None
            except errors.NotFound:
                self._abandon(f"the server at {self.client.address} has come back without the job")
            except Exception as error:  # the main thread raises it
                self._error = self._error or error
            self._changed.set()
            self._closed.wait(self._lease / 100)

    def _watch_coordinator(self) -> None:
        while not self._closed.wait(self._lease / 25):
            view = self._view
            if reason := self._coordinator.reason_to_move(is_in_attempt=bool(self.attempt.id)):
                self._abandon(reason)
            elif self._status and not (view and len(view.present) >= self.me.max_nodes):
                self._coordinator.explain_how_to_join(is_first_attempt=not self.me.attempts)

    def _abandon(self, reason: str) -> None:
        """Closing the client ends every wait of the main thread."""
        if not self._closed.is_set():
            self._error = CoordinatorLost(reason)
            self._depart()
            self.client.close()

    def _update_view(self, entries: Mapping[str, tuple[int, bytes | None]]) -> View:
        version, attempt = entries.get(_ATTEMPT, (0, None))
        leases = [_decode(Machine, value) for key, (_, value) in entries.items() if key != _ATTEMPT]
        view = View(self.me, _decode(Attempt, attempt), leases, version)
        if self.attempt.id and view.attempt.first_id != self.attempt.first_id:
            raise errors.NotFound("the job was created again")  # as workers do when they connect
        if not self._view or [m.id for m in leases] != [m.id for m in self._view.leases]:
            self._stable_since = time.monotonic()
        self._view = view
        return view

    # -- Decisions --------------------------------------------------------------------------------

    def _current_view(self) -> View | None:
        """Returns None while the server does not answer."""
        if self._error:
            raise self._error
        view = self._view
        if view is None:
            return None
        if view.is_member(self.me) and view.attempt.has_ended:
            self.attempt = view.attempt
            if view.attempt.is_finished:
                raise JobFinished
            raise LaunchError(f"giving up: {view.attempt.fatal_error}")
        return dataclasses.replace(view, me=self.me)

    def _is_grace_over(self) -> bool:
        return time.monotonic() > self._stable_since + self._grace

    def _propose_attempt(self, view: View) -> None:
        me = self.me
        if not view.is_member(me):
            membership.check_admission(view, me.job_name)
        if me.objection and not view.running:  # else this machine rejoins, and the others decide
            has_waited = time.monotonic() > self._arrival_time + self._lease
            if has_waited or len(view.present) >= me.max_nodes:
                raise LaunchError(me.objection)
        if any(machine.id == me.id for machine in membership.failed_newcomers(view)):
            raise LaunchError(
                f"cannot join job '{me.job_name}', whose other machines stay: "
                f"{view.failed[0].failure}"
            )
        members = membership.next_members(view, self._is_grace_over())
        if not members:
            self._report_missing(view)
        elif any(machine.id == me.id for machine in members):
            with contextlib.suppress(*_NO_ANSWER, errors.NotFound):  # the thread reports these
                attempt = membership.next_attempt(
                    view, members, secrets.token_hex(4), time.time_ns() // 1000
                )
                self.client.put(self.job, _ATTEMPT, _encode(attempt), if_version=view.version)

    def _read_attempt(self) -> tuple[int, Attempt]:
        """Returns the version of the key and the newest attempt, from the server."""
        _, entries = self.client.read(self.job, _ATTEMPT, exact=True, timeout=math.inf)
        version, value = entries.get(_ATTEMPT, (0, None))
        return version, _decode(Attempt, value)

    def _mark_finished(self) -> bool:
        """Returns False if the current attempt is no longer the newest one."""
        while True:
            version, attempt = self._read_attempt()
            if attempt.id != self.attempt.id:
                return False
            value = _encode(dataclasses.replace(attempt, is_finished=True))
            if self.client.put(self.job, _ATTEMPT, value, if_version=version, timeout=math.inf):
                return True

    def _clear(self) -> None:
        """Deletes the keys of earlier attempts."""
        _, keys = self.client.read(self.job, job_keys.ATTEMPTS, values=False, timeout=math.inf)
        _, newest = self._read_attempt()
        if newest.id == self.attempt.id:  # else some keys may be of a newer attempt
            for attempt_id in {key.split("/")[1] for key in keys} - {self.attempt.id}:
                prefix = job_keys.attempt_prefix(attempt_id)
                self.client.put(self.job, prefix, None, timeout=math.inf)

    # -- Messages ---------------------------------------------------------------------------------

    def _report(self, status: str) -> None:
        """Logs for whom this machine waits, whenever that changes."""
        if status != self._status:
            self._status = status
            logger.info("%s", status or "all machines answer again")

    def _report_missing(self, view: View) -> None:
        present, missing = view.present, view.missing
        if len(present) >= self.me.max_nodes:
            return
        if missing:
            ranks = ", ".join(map(str, missing))
            lost = f"machine {ranks} was" if len(missing) == 1 else f"machines {ranks} were"
            status = (
                f"{lost} lost: waiting for {', '.join(missing.values())}. Another machine can "
                "replace it"
            )
            if view.is_last_attempt:
                status = f"{status.partition('. ')[0]}. It must come back without a restart"
            elif len(present) >= self.me.min_nodes:
                status += f", or all go on without it after {self._grace:g} s"
            self._report(status)
        elif not view.members:
            self._report(
                f"waiting for more machines: job '{self.me.job_name}' has {len(present)} of "
                f"{self.me.max_nodes} ({', '.join(machine.host for machine in present)})"
            )

    def _announce(self, view: View) -> None:
        attempt, me = view.attempt, self.me
        self._compared.clear()
        for other in view.members:
            if other.arguments != me.arguments and not me.attempts:
                difference = describe_arguments(other.arguments, me.arguments)
                logger.warning("warning: %s has %s", other.host, difference)
                break
        logger.info(
            f"attempt {attempt.number} of job '{me.job_name}': this is machine "
            f"{attempt.members.index(me.id)} of {len(attempt.members)}, with {me.workers} of "
            f"{attempt.world_size} workers"
        )
        if me.fresh and not attempt.fresh:
            logger.info("--fresh has no effect, because the job runs on other machines")
        if attempt.fresh:
            logger.info("the job starts from scratch, because of --fresh")
        elif attempt.saved_steps and not (me.resume or any(m.attempts for m in view.members)):
            logger.info("the job has a checkpoint. Use --fresh to start from scratch")
        elif me.has_trained and not any(member.is_checkpointing for member in view.members):
            logger.warning(
                "the job has no checkpoint, so the script starts with whatever it loads itself. "
                "For automatic checkpoints: for step in gradfold.torch.steps(N, model, optimizer)"
            )
