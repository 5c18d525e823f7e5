"""When the checkpoint files of this machine are written and deleted. Nobody else does either.

1. Workers save into the *snapshot* in the launcher's memory. The launcher writes the first snapshot
   to files at once, and later ones from time to time.
2. Or workers write files themselves, and ask for their commit, which gives them their names.
3. Files are deleted only when a complete checkpoint replaces them. If each machine has only a part,
   the workers say when all machines have committed theirs.

A loop that has ended keeps two checkpoints: that before its last step, for a restart, and the final
one. It keeps only the final one when the job has finished, or if the script's model would not fit
on the disk otherwise.
"""

import collections
import os.path
from dataclasses import dataclass, field
from logging import INFO, WARNING

from _gradfold_startup.messages import Checkpoint, Commit
from gradfold._launcher.core.events import (
    Action,
    CommitFiles,
    DeleteFiles,
    FilesCommitted,
    Log,
    Reply,
    ReplyAddress,
    SnapshotWritten,
    WriteSnapshot,
)

_MIN_INTERVAL_SECONDS = 60.0
_BYTES_PER_SECOND = 20e6  # the default limit of the average write rate, which spares the SSD


def _progress(checkpoint: Checkpoint) -> tuple[int, int, bool]:
    """The order in which a resume prefers checkpoints. See Manifest."""
    return checkpoint.rank_steps, checkpoint.step, checkpoint.is_final


def replaces(new: Checkpoint, old: Checkpoint) -> bool:
    if (new.generation, new.loop) != (old.generation, old.loop) or new.id == old.id:
        return False
    if old.is_final:
        return new.is_final or new.step >= old.step
    return not new.is_final and _progress(new) >= _progress(old)


@dataclass
class Checkpoints:
    """The snapshot and the checkpoint files of this machine. The methods return actions.

    Attributes:
        interval: Seconds between two files of the snapshot, or None to choose by their size.
        files: All committed ones, by their paths.
        newest_complete: The last checkpoint that this launcher has seen complete in files.
        error: Why the last checkpoint has not reached the disk, or "".
        write_seconds: Of the last write of the snapshot.
    """

    interval: float | None
    files: dict[str, Checkpoint] = field(default_factory=dict)
    snapshot: Checkpoint | None = None
    newest_complete: Checkpoint | None = None
    error: str = ""
    write_seconds: float = 0.0
    _is_short_of_room: bool = False  # FilesCommitted.is_short_of_room of the last commit
    _is_unwritten: bool = False  # the snapshot is newer than the last write
    _has_failed: bool = False  # the last write
    _is_writing: bool = False
    _due: float = 0.0  # the earliest time for the next write, unless that is urgent
    _write_reply_addresses: list[ReplyAddress] = field(default_factory=list)
    # Who waits for each CommitFiles and for each DeleteFiles, in their order
    _commits: collections.deque[tuple[Commit, ReplyAddress]] = field(
        default_factory=collections.deque
    )
    _deletions: collections.deque[ReplyAddress | None] = field(default_factory=collections.deque)

    @property
    def is_busy(self) -> bool:
        return bool(self._is_writing or self._commits or self._deletions)

    @property
    def unsaved_snapshot(self) -> Checkpoint | None:
        is_unsaved = self._is_unwritten or self._is_writing or self._has_failed
        return self.snapshot if is_unsaved else None

    def _of_run(self, generation: int, with_snapshot: bool = True) -> list[Checkpoint]:
        known = (*self.files.values(), self.snapshot if with_snapshot else None)
        return [c for c in known if c and c.generation == generation]

    def saved_steps(self, generation: int, with_snapshot: bool = True) -> int:
        """Returns the steps of the newest checkpoints, summed over all loops."""
        known = sorted(self._of_run(generation, with_snapshot), key=_progress)
        return sum({c.loop: max(c.step, 0) for c in known}.values())

    def has_automatic(self, generation: int) -> bool:
        """Returns whether the run has a checkpoint of gradfold. A mirror's has no rank_steps."""
        return any(checkpoint.rank_steps > 0 for checkpoint in self._of_run(generation))

    def newest_file_step(self, generation: int, loop: int) -> int | None:
        known = [c for c in self.files.values() if (c.generation, c.loop) == (generation, loop)]
        return max(known, key=_progress).step if any(c.id for c in known) else None

    def on_snapshot(self, checkpoint: Checkpoint) -> None:
        self.snapshot, self._is_unwritten = checkpoint, True

    def forget_snapshot(self) -> None:
        self.snapshot, self._is_unwritten, self._has_failed = None, False, False

    def retry(self) -> None:
        """Repeats a failed write, which would otherwise wait for the next snapshot."""
        self._is_unwritten |= self._has_failed

    def keep_snapshot(self, reply_to: ReplyAddress) -> None:
        self.retry()
        self._write_reply_addresses.append(reply_to)

    def decide(self, now: float, is_urgent: bool, model_bytes: int = 0) -> list[Action]:
        """Writes the snapshot if that is due, and replies to the workers that wait for its file.

        is_urgent: the snapshot may be the last copy, or is about to be discarded
        model_bytes: the room that the script may still need"""
        if self._is_writing or self._commits:  # a commit may replace the snapshot
            return []
        is_wanted_now = is_urgent or bool(self._write_reply_addresses) or now >= self._due
        if self._is_unwritten and is_wanted_now:
            self._is_unwritten, self._is_writing = False, True
            return [WriteSnapshot(model_bytes)]
        reply_addresses, self._write_reply_addresses = self._write_reply_addresses, []
        error = "the snapshot is only in memory" if self._has_failed else ""
        return [Reply(reply_to, error) for reply_to in reply_addresses]

    def on_written(self, event: SnapshotWritten, now: float) -> list[Action]:
        is_repeated_error = self._has_failed and event.error == self.error
        self._is_writing, self._has_failed = False, bool(event.error)
        self.error, self.write_seconds = event.error, event.seconds
        self.files |= event.files
        if event.error or event.files:
            default = max(_MIN_INTERVAL_SECONDS, event.size_bytes / _BYTES_PER_SECOND)
            self._due = now + (self.interval or default)
        if event.error:
            text = f"{event.error}. The newest checkpoint of this machine is only in memory"
            return [] if is_repeated_error else [Log(WARNING, text)]
        if not event.files:
            return []
        path, checkpoint = next(iter(event.files.items()))
        text = (
            f"wrote the checkpoint of step {checkpoint.step} to {os.path.dirname(path)} "
            f"({event.size_bytes / 1e6:.1f} MB, {event.seconds:.1f} s)"
        )
        return [*self.complete(checkpoint, None), Log(INFO, text)]

    def commit(
        self, attempt: str, request: Commit, reply_to: ReplyAddress, model_bytes: int
    ) -> list[Action]:
        self._commits.append((request, reply_to))
        return [CommitFiles(attempt, request.checkpoint, request.archives, model_bytes)]

    def on_committed(self, event: FilesCommitted) -> list[Action]:
        request, reply_to = self._commits.popleft()
        self.files |= event.files
        self.error, self._is_short_of_room = event.error, event.is_short_of_room
        if request.is_complete and not event.error:
            return self.complete(request.checkpoint, reply_to)
        return [Reply(reply_to, event.error)]

    def complete(self, checkpoint: Checkpoint, reply_to: ReplyAddress | None) -> list[Action]:
        """Deletes what a complete checkpoint replaces.

        The worker gets its reply after the deletion, so no disk needs room for three.
        """
        self.newest_complete = checkpoint
        # On a disk that is short of room, a final checkpoint also replaces the one before it.
        as_ordinary = checkpoint._replace(is_final=False) if self._is_short_of_room else checkpoint

        def is_replaced(old: Checkpoint) -> bool:
            return replaces(checkpoint, old) or replaces(as_ordinary, old)

        if self.snapshot and is_replaced(self.snapshot):
            self.forget_snapshot()
        replaced = {path: old for path, old in self.files.items() if is_replaced(old)}
        self.files = {path: old for path, old in self.files.items() if path not in replaced}
        self._deletions.append(reply_to)
        return [DeleteFiles(replaced, checkpoint)]

    def finish(self, generation: int, loops: set[int]) -> list[DeleteFiles]:
        """Deletes the checkpoints before the last steps of these loops, at the run's end."""
        deletions = []
        for final in dict.fromkeys(self._of_run(generation, with_snapshot=False)):
            if final.is_final and final.id and final.loop in loops:
                as_ordinary = final._replace(is_final=False)
                replaced = {
                    path: old
                    for path, old in self.files.items()
                    if old.rank_steps > 0 and not old.is_final and replaces(as_ordinary, old)
                }
                self.files = {path: old for path, old in self.files.items() if path not in replaced}
                deletions.append(DeleteFiles(replaced, final))
        return deletions

    def on_deleted(self) -> list[Action]:
        reply_to = self._deletions.popleft()
        return [Reply(reply_to, "")] if reply_to else []
