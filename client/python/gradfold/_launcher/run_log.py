"""What a launcher does for a user who is away: the log file, --notify, and its side of --detach."""

import contextlib
import json
import logging
import logging.handlers
import os
import queue
import select
import signal
import threading
from pathlib import Path

from gradfold._launcher.core import events
from gradfold._runs import notify, run_directory
from gradfold._runs.run_directory import LogFile, Redactor, RunDirectory
from gradfold._util.log import printable

logger = logging.getLogger(__name__)


def files_of_daemon() -> RunDirectory | None:
    """Returns the files of the run if the daemon has started this process."""
    directory = os.environ.pop(run_directory.VARIABLE, None)
    return RunDirectory(Path(directory)) if directory else None


class RunLog:
    """Writes the launcher's log and the files of a detached run, and runs --notify.

    A launcher without a home directory works, too, but keeps no log.

    Args:
        is_detached: The daemon has started this launcher.
        notify: The command of --notify.
    """

    def __init__(self, files: RunDirectory, is_detached: bool, notify: str | None) -> None:
        self._files, self._is_detached, self._notify = files, is_detached, notify
        self._has_had_workers = False
        self._heartbeat = int(os.environ.pop(run_directory.HEARTBEAT_VARIABLE, -1))
        if self._heartbeat >= 0:
            os.set_inheritable(self._heartbeat, False)
            os.set_blocking(self._heartbeat, False)
        # The environment before the launcher adds variables for workers.
        self._variables = dict(os.environ)
        self._redact, self._lock = Redactor(os.environ), threading.Lock()
        signal.signal(run_directory.STOP_SIGNAL, signal.default_int_handler)
        try:
            files.create()
            files.register_launcher()
            files.unsaved.touch()
            if not (is_detached or files.start.exists()):
                files.ready.unlink(missing_ok=True)
        except OSError as error:
            logger.debug("cannot keep a log in '%s': %s", files.directory, error)
        # The queue keeps a slow disk from blocking other threads.
        lines = queue.SimpleQueue[logging.LogRecord]()
        self._handler = logging.handlers.QueueHandler(lines)
        log = LogFile(files.log, lambda text: printable(self._redact(text)))
        self._listener = logging.handlers.QueueListener(lines, log)
        self._listener.start()
        logging.getLogger("gradfold").addHandler(self._handler)

    def close(self) -> None:
        if not self._has_had_workers:
            self.mark_saved()
        logging.getLogger("gradfold").removeHandler(self._handler)
        self._listener.stop()

    def write_last_line(self, text: str) -> None:
        """Logs a text that the terminal gets only after close()."""
        self._handler.handle(logging.makeLogRecord({"msg": text}))

    # -- The daemon -------------------------------------------------------------------------------

    @property
    def directory(self) -> Path:
        return self._files.directory

    def send_heartbeat(self) -> None:
        with contextlib.suppress(OSError):  # there is no daemon, or no longer
            os.write(self._heartbeat, b".")

    def end_heartbeat(self) -> None:
        if self._heartbeat >= 0:
            os.close(self._heartbeat)
            self._heartbeat = -1

    def copy_record(self, text: str) -> None:
        """With the copy, an automatic start notices that the disk of the checkpoints is empty."""
        self._note(self._files.record, text)

    def mark_saved(self) -> None:
        """Tells `gradfold stop` that no checkpoint is lost. That needs no room on the disk."""
        with contextlib.suppress(OSError):
            self._files.unsaved.unlink()

    def saved_secret(self) -> str:
        """The secret outlives the checkpoints, so that the machine can come back without them."""
        return (
            self._files.secret.read_text()
            if self._is_detached and self._files.secret.exists()
            else ""
        )

    def keep_secret(self, secret: str) -> None:
        self._redact.secrets.add(secret)
        if self._is_detached and secret != self.saved_secret():
            self._files.write(self._files.secret, secret)

    def note_dashboard(self, url: str) -> None:
        self._note(self._files.dashboard, url)

    def note_attempt(self, number: int, rank: int) -> None:
        """`gradfold run --hosts` fetches the results from machine 0 of the last attempt."""
        self._has_had_workers = True
        self._note(self._files.attempt, json.dumps({"attempt": number, "rank": rank}))

    def note_success(self) -> None:
        """Is called when this machine's workers have succeeded. It needs no room on the disk."""
        if self._is_detached:
            with contextlib.suppress(OSError):
                self._files.attempt.replace(self._files.success)

    def _note(self, path: Path, text: str) -> None:
        if self._is_detached:
            with contextlib.suppress(OSError):  # the checkpoints report a full disk
                self._files.write(path, text)

    # -- The user ---------------------------------------------------------------------------------

    def replace_closed_output(self) -> events.OutputLost | None:
        """Redirects a closed stdout or stderr to the run's output file.

        Any thread may call this. Each print() to such a descriptor would raise an error.
        """
        poll = select.poll()
        for descriptor in (1, 2):
            poll.register(descriptor, 0)
        with self._lock:
            closed = [fd for fd, state in poll.poll(0) if state & (select.POLLHUP | select.POLLERR)]
            if not closed:
                return None
            reader, writer = os.pipe()
            output = LogFile(self._files.output, self._redact)
            threading.Thread(target=output.copy_from, args=(reader,), daemon=True).start()
            for descriptor in closed:
                os.dup2(writer, descriptor)
            os.close(writer)
        return events.OutputLost(str(self._files.output))

    def notify(self, action: events.Notify) -> None:
        if self._notify is None:
            return
        message = printable(self._redact(" ".join(action.text.split())))
        if problem := notify.run(self._notify, message, self._variables):
            logger.warning("%s", problem)
