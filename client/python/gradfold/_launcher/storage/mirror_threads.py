"""Runs the mirrors of one attempt: that of --mirror, and one for each Trainer that asks for it.

Each mirror has two threads. One answers the workers, and scans while they pause. The other
one takes part in the collectives of the launchers. gradfold/_mirror/__init__.py has the story.
"""

import contextlib
import json
import logging
import math
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from _gradfold_startup import messages
from gradfold import errors
from gradfold._checkpoint.storage.local_store import LocalStore
from gradfold._client.communicator import Communicator, ShardServer
from gradfold._launcher import threads
from gradfold._launcher.core import events
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.network.rendezvous import Rendezvous
from gradfold._mirror.directory import Directory, Scan
from gradfold._mirror.manifest import Manifest
from gradfold._mirror.mirror import Mirror, PartlyShared
from gradfold._mirror.scan_points import ScanPoints
from gradfold._mirror.store import Store
from gradfold._mirror.transfer import MirrorError, Stopped, Transfer
from gradfold._util import formatting
from gradfold.distributed._bootstrap import prefix_of_attempt

logger = logging.getLogger(__name__)

Reply = Callable[[events.Reply], None]

_LAST_SCAN_POINT = 1 << 62
_HAS_PYTORCH = messages.ScanPoint(messages.MIRROR_OPTION, 0)
_POLL_SECONDS = 0.1
_HOLD_SECONDS = 2.0  # how long ranks wait at an optimizer step for the other local ranks
_MANY_TIMEOUTS = 5  # this many timeouts in a row of the wait for local ranks are unusual
_REQUEST_SECONDS = 0.001  # time that a worker needs to ask its launcher
_RETRY_SECONDS = 10.0  # the least time from a second failed copy to the next try
_REPORT_SECONDS = 15.0  # time between two log lines about a long copy
_LOG_SECONDS = 60.0  # time between two log lines about manifests of --mirror
_IMPORT_SECONDS = 10.0  # a script that saves without PyTorch gets a warning after this time
# A script with PyTorch that makes no optimizer step gets a warning after this time.
_FIRST_STEP_SECONDS = 300.0
# After a stop, how long to wait while nothing is copied. The workers of other machines get 30 s.
_LAST_SAVE_SECONDS = 40.0
_LOSS_SECONDS = 30.0  # time in which the supervisor ends an attempt that has lost a machine


@dataclass(frozen=True)
class _Offer:
    steps: list[int] = field(default_factory=list)  # the steps at which this machine has scanned
    is_rested: bool = True
    is_last: bool = False  # the machine will make no further scan
    is_stopped: bool = False  # the workers have ended on an order, and the job resumes later


class Mirrors:
    """The mirrors of one attempt. Passes each request of a worker to the mirror of its loop.

    Args:
        store: Has the generation of the attempt.
        shard_servers: The value of GRADFOLD_SHARD_SERVERS.
        workers: The number of local ranks.
    """

    def __init__(
        self,
        post: threads.Post,
        answer: Reply,
        rendezvous: Rendezvous,
        store: LocalStore,
        shard_servers: str,
        workers: int,
    ) -> None:
        self.post, self.answer, self.rendezvous = post, answer, rendezvous
        self.store, self.workers = store, workers
        self.stop = threading.Event()
        self.has_pytorch = False  # a worker has imported it
        self.is_stopped = False
        self._shard_servers = shard_servers
        self._runners: dict[int, _Runner] = {}  # runners by the number of their loop
        self._lock = threading.Lock()

    def open_directory(self, path: Path) -> None:
        """Restores the directory of --mirror. Raises AttemptAborted and LaunchError."""
        runner = self._runners[messages.MIRROR_OPTION] = _Runner(self, messages.MIRROR_OPTION, path)
        self._wait_for(runner.opened)
        if runner.refusal:
            raise LaunchError(runner.refusal)

    def ask(self, action: events.AskMirror) -> None:
        """Queues a worker's request. Is called in the supervisor's thread."""
        request = action.request
        with self._lock:
            is_new = request.loop not in self._runners and not self.stop.is_set()
            if is_new and isinstance(request, messages.OpenMirror):
                path = Path(*request.directory)
                self._runners[request.loop] = _Runner(self, request.loop, path)
            if request == _HAS_PYTORCH and isinstance(request, messages.ScanPoint):
                self.has_pytorch = True
                self.answer(events.Reply(action.reply_to, 0))
            elif runner := self._runners.get(request.loop):
                runner.requests.put(action)
            else:
                self.answer(events.Reply(action.reply_to, _LAST_SCAN_POINT))

    def finish(self) -> None:
        """Waits for the last copies.

        Is called when the workers have succeeded. Raises AttemptAborted.
        """
        for runner in list(self._runners.values()):
            runner.requests.put(None)
            self._wait_for(runner.ended)

    def keep_last_save(self) -> None:
        """Is called when all local workers have exited with 0 after an order to stop.

        Such a script may have saved on the signal. The save is used only if the workers of all
        machines have ended so. Another machine may be gone, so the wait has a limit.
        """
        self.is_stopped, start_time = True, time.monotonic()
        runners = [runner for runner in list(self._runners.values()) if runner.opened.is_set()]
        for runner in runners:
            runner.requests.put(None)
        for runner in runners:
            while not runner.ended.wait(_POLL_SECONDS):
                is_late = time.monotonic() > max(start_time, runner.work_time) + _LAST_SAVE_SECONDS
                if is_late or runner.has_lost_machine:
                    logger.warning(
                        "cannot mirror what the script has saved last, because another machine "
                        "has not ended in the same way. A restart sets these files aside"
                    )
                    return

    def _wait_for(self, event: threading.Event) -> None:
        while not event.wait(_POLL_SECONDS):
            self.rendezvous.raise_if_aborted()

    def close(self, have_workers_ended: bool) -> None:
        """Waits for the threads, so that none touches the files in the next attempt."""
        with self._lock:
            self.stop.set()
        for runner in self._runners.values():
            runner.copier.join()
            if have_workers_ended and runner.opened.is_set() and not runner.refusal:
                runner.note_end_of_workers()

    def connect(self, loop: int) -> Communicator | None:
        rendezvous = self.rendezvous
        if len(rendezvous.attempt.members) == 1:
            return None
        servers = [
            ShardServer(entry["address"], entry["token"], entry["share"], entry["machine"])
            for entry in json.loads(self._shard_servers)
            if entry["share"]
        ]
        return Communicator(
            rendezvous.job,
            f"{prefix_of_attempt(rendezvous.attempt.id)}mirror{loop}",
            rendezvous.rank,
            len(rendezvous.attempt.members),
            address=rendezvous.client.address,
            servers=servers,
            timeout=math.inf,
        )


class _Runner:
    """The two threads of one mirror.

    Attributes:
        requests: Of the workers. None stands for their end.
        refusal: Why the directory could not be restored.
        work_time: When the mirror has last read or copied a file.
    """

    def __init__(self, mirrors: Mirrors, loop: int, path: Path) -> None:
        self._mirrors, self._loop, self._path = mirrors, loop, path
        self._is_trainer = loop != messages.MIRROR_OPTION
        self.requests = queue.Queue[events.AskMirror | None]()
        self.opened, self.ended = threading.Event(), threading.Event()
        self.refusal = ""
        self.has_lost_machine = False
        self._is_partly_shared = False
        self._mirror: Mirror
        self._scan_points = ScanPoints[Scan]()
        self._has_last_scan_point = False
        self._changed = threading.Condition()  # guards the two attributes above
        self.work_time = self._report_time = self._start_time = time.monotonic()
        self._log_time = -math.inf
        self._failures = 0  # number of failed copies in a row
        self._rest_time = 0.0  # the files in `_frequently_changed` are not copied before this time
        self._frequently_changed: set[str] = set()
        self._frequent_changes = 0
        self.copier = threads.start(mirrors.post, "mirror", self._run_copier)
        threads.start(mirrors.post, "scan points", self._serve_workers)

    def note_end_of_workers(self) -> None:
        with contextlib.suppress(OSError):  # a restart then sets all new files aside
            self._mirror.note_end_of_workers()

    # -- The thread that answers the workers ------------------------------------------------------

    def _serve_workers(self) -> None:
        held: list[events.AskMirror] = []
        hold_time, timeouts = 0.0, 0
        while not self._mirrors.stop.is_set():
            with contextlib.suppress(queue.Empty):
                action = self.requests.get(timeout=_POLL_SECONDS)
                if action is None:
                    self._scan(_LAST_SCAN_POINT)
                elif self._is_past(action.request):
                    self._answer([action], self._next_step)
                else:
                    hold_time = hold_time if held else time.monotonic()
                    held.append(action)
            if not held:
                continue
            request = held[0].request
            if [action.request for action in held] == [request] * self._mirrors.workers:
                self._answer(held, self._perform(request))
                held, timeouts = [], 0
            elif not self._is_trainer and time.monotonic() > hold_time + _HOLD_SECONDS:
                assert isinstance(request, messages.ScanPoint)
                self._scan_points.skip(request.step)
                self._answer(held, self._next_step)
                held, timeouts = [], timeouts + 1
                if timeouts == _MANY_TIMEOUTS:
                    logger.warning(
                        "--mirror copies nothing, because the ranks of this machine do not make "
                        "the same optimizer steps. A restart would go back to the last manifest"
                    )

    def _is_past(self, request: messages.MirrorRequest) -> bool:
        is_step = isinstance(request, messages.ScanPoint) and not self._is_trainer
        return is_step and request.step < self._next_step  # type: ignore[union-attr]

    @property
    def _next_step(self) -> int:
        return _LAST_SCAN_POINT if self.ended.is_set() else self._scan_points.next_step

    def _answer(self, actions: list[events.AskMirror], value: int | str) -> None:
        for action in actions:
            self._mirrors.answer(events.Reply(action.reply_to, value))

    def _perform(self, request: messages.MirrorRequest) -> int | str:
        """Returns the reply to a request. Is called when all local ranks have asked."""
        match request:
            case messages.OpenMirror():
                self._await(self.opened)
                if self.refusal:
                    return messages.PARTLY_SHARED if self._is_partly_shared else self.refusal
                return (
                    self._mirror.manifest.step if self.opened.is_set() else "the attempt has ended"
                )
            case messages.ScanPoint(_, step):
                self._scan(step)
                return self._mirror.manifest.step if self._is_trainer else self._next_step
            case messages.CloseMirror():
                self._scan(_LAST_SCAN_POINT)
                self._await(self.ended)
                return self._mirror.manifest.step

    def _await(self, event: threading.Event) -> None:
        while not (event.wait(_POLL_SECONDS) or self._mirrors.stop.is_set()):
            pass

    def _scan(self, step: int) -> None:
        start_time, scan = time.monotonic(), None
        if not (self.ended.is_set() or (self._is_trainer and step == _LAST_SCAN_POINT)):
            try:
                scan = self._mirror.scan(is_pause=step != _LAST_SCAN_POINT)
            except OSError as error:
                logger.warning("cannot read the mirrored directory '%s': %s", self._path, error)
        with self._changed:
            if scan is None:
                self._scan_points.skip(step)
            else:
                now = time.monotonic()
                self._scan_points.add(step, scan, now, now - start_time + _REQUEST_SECONDS)
            self._has_last_scan_point |= step == _LAST_SCAN_POINT
            self._changed.notify()

    # -- The thread that copies -------------------------------------------------------------------

    def _run_copier(self) -> None:
        mirrors, communicator = self._mirrors, None
        try:
            communicator = mirrors.connect(self._loop)
            machines = Transfer(communicator, mirrors.stop, self._on_transfer)
            if self._open(machines):
                self._copy_until_the_end(machines)
            if communicator:
                communicator.close()
        except Stopped:
            pass
        except (errors.Error, ValueError) as error:  # ValueError: a machine has sent nonsense
            if communicator:
                communicator.abort()
            self.has_lost_machine = True
            if not mirrors.stop.wait(_LOSS_SECONDS):
                self.refusal = f"cannot mirror '{self._path}': {error}"
                if self.opened.is_set():
                    logger.warning("%s. A restart would go back to the last manifest", self.refusal)
                self.opened.set()
        finally:
            if communicator:
                communicator.abort()
                communicator.close()
            if not mirrors.stop.is_set():
                self.ended.set()

    def _open(self, machines: Transfer) -> bool:
        """Returns False if there is nothing to copy in this attempt."""
        path = self._mirrors.store.mirror_directory(self._loop)
        store = Store(path, self._is_trainer, self._on_work)
        directory = Directory(self._path, "checkpoint-*" if self._is_trainer else "*", path)
        self._mirror = mirror = Mirror(
            directory, store, machines, covers_all_files=not self._is_trainer
        )
        try:
            mirror.restore()
        except MirrorError as error:
            self._is_partly_shared = isinstance(error, PartlyShared)
            self.refusal = f"cannot restore the mirrored directory '{self._path}': {error}"
            self.opened.set()
            return False
        is_off = mirror.is_shared and not self._is_trainer
        if is_off:
            logger.info("the machines share '%s', so --mirror leaves it alone", self._path)
            self.ended.set()
        elif mirror.manifest.files:
            logger.info(
                "'%s' has the newest complete manifest %s", self._path, self._cost(mirror.manifest)
            )
        self._tell_supervisor()
        self.opened.set()
        return not is_off

    def _copy_until_the_end(self, machines: Transfer) -> None:
        done = 0  # the step of the last scan point that needs no further try
        while True:
            scans, is_last = self._wait_for_scans(after=done)
            is_rested = time.monotonic() >= self._rest_time
            offer = _Offer(sorted(scans), is_rested, is_last, self._mirrors.is_stopped)
            offers = machines.gather(offer)
            is_end = all(offer.is_last for offer in offers)
            step = max(set(scans).intersection(*(offer.steps for offer in offers)), default=0)
            if step and self._copy(step, scans[step], is_end or offers[0].is_rested):
                done = step
            if is_end:
                break
            if self._mirrors.stop.wait(_POLL_SECONDS):
                raise Stopped
        if any(offer.is_stopped for offer in offers):  # the next start completes the directories
            return
        self._start_time = self._report_time = time.monotonic()
        if self._failures:  # the other machines would get old files under the final names
            logger.warning(
                "the last files of '%s' are only on the machines that have written them, mostly "
                "machine 0. Files with these names on other machines are outdated",
                self._path,
            )
            return
        try:
            self._mirror.complete_directories()
        except MirrorError as error:
            logger.warning("cannot bring all files of '%s' to each machine: %s", self._path, error)

    def _wait_for_scans(self, after: int) -> tuple[dict[int, Scan], bool]:
        """Returns those of later steps, and whether no more will come."""
        start_time = check_time = time.monotonic()
        while not self._mirrors.stop.is_set():
            with self._changed:
                scans = {
                    step: scan for step, scan in self._scan_points.scans.items() if step > after
                }
                if scans or self._has_last_scan_point:
                    return scans, self._has_last_scan_point
                self._changed.wait(_POLL_SECONDS)
            seconds = _FIRST_STEP_SECONDS if self._mirrors.has_pytorch else _IMPORT_SECONDS
            is_due = time.monotonic() > max(start_time + seconds, check_time)
            if is_due and not (after or self._is_trainer):
                has_warned = self._warn_of_unmirrored_files()
                check_time = math.inf if has_warned else time.monotonic() + _IMPORT_SECONDS / 2
        raise Stopped

    def _warn_of_unmirrored_files(self) -> bool:
        with contextlib.suppress(OSError):
            if self._mirror.has_changed():
                logger.warning(
                    "cannot mirror the new files in '%s': the script has made no step of a "
                    "torch.optim.Optimizer that is not compiled. Until it makes one or exits "
                    "with 0, they are only on this machine",
                    self._path,
                )
                return True
        return False

    def _copy(self, step: int, scan: Scan, is_rested: bool) -> bool:
        """Returns False if the scan point is to be tried again."""
        mirror, before = self._mirror, self._mirror.manifest
        self._start_time = self._report_time = time.monotonic()
        manifest = mirror.propose(step if self._is_trainer else 0, scan)
        if manifest is None:
            self._failures = 0
            return True
        new = set(manifest.files) - set(before.files)
        paths = {file.path for file in new}
        changes_frequently = bool(paths) and paths <= self._frequently_changed
        if not is_rested and (changes_frequently or self._failures > 1):
            return False
        try:
            mirror.commit(manifest, scan)
        except MirrorError as error:
            self._on_failure(error, is_last=step == _LAST_SCAN_POINT)
            return True
        now = time.monotonic()
        self._frequent_changes = self._frequent_changes + 1 if changes_frequently else 0
        self._frequently_changed = paths
        # A log changes in each step. Its copies must not keep the link and the disk busy.
        self._rest_time = now + max(
            3 * (now - self._start_time), min(self._frequent_changes / 10, 10)
        )
        is_news = self._is_trainer or self._failures > 1 or now > self._log_time + _LOG_SECONDS
        is_repetitive = changes_frequently and self._frequent_changes > 3
        if new and is_news and not is_repetitive:
            self._log_time = now
            what = self._path / f"checkpoint-{step}" if self._is_trainer else self._path
            logger.info("mirrored '%s' %s", what, self._cost(Manifest(files=list(new))))
        self._failures = 0
        self._tell_supervisor()
        return True

    def _on_failure(self, error: MirrorError, is_last: bool) -> None:
        """Delays the next try, and warns.

        A file that changes once during its copy is no reason for a warning.
        """
        now = time.monotonic()
        self._failures += 1
        self._rest_time = now + max(3 * (now - self._start_time), _RETRY_SECONDS)
        if is_last:
            logger.warning("cannot mirror '%s': %s", self._path, error)
        elif self._failures == 2 or self._is_trainer:
            logger.warning(
                "cannot mirror '%s': %s. Training continues, but a restart would go back to the "
                "last manifest",
                self._path,
                error,
            )

    def _cost(self, manifest: Manifest) -> str:
        files, seconds = (
            formatting.counted(len(manifest.files), "file"),
            time.monotonic() - self._start_time,
        )
        return f"({files}, {formatting.size(manifest.size)}, {formatting.duration(seconds)})"

    def _tell_supervisor(self) -> None:
        if step := self._mirror.manifest.step:
            store = self._mirrors.store
            path = store.mirror_directory(self._loop)
            checkpoint = messages.Checkpoint(
                path.name, store.generation, self._loop, step, 0, False
            )
            self._mirrors.post(events.MirrorCommitted({str(path): checkpoint}))

    def _on_transfer(self, moved_bytes: int, total_bytes: int) -> None:
        self._on_work()
        if moved_bytes < total_bytes and time.monotonic() > self._report_time + _REPORT_SECONDS:
            is_awaited = self._has_last_scan_point or not self.opened.is_set()
            self._report_time = time.monotonic()
            logger.log(
                logging.INFO if is_awaited else logging.DEBUG,
                "copying '%s' between the machines: %s of %s",
                self._path,
                formatting.size(moved_bytes),
                formatting.size(total_bytes),
            )

    def _on_work(self) -> None:
        if self._mirrors.stop.is_set():
            raise Stopped
        if time.monotonic() > self.work_time + 1:
            self.work_time = time.monotonic()
            self._mirrors.post(events.MirrorWorked())
