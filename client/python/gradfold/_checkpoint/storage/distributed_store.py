"""Saves the checkpoints of one loop on the machines that train, and finds them again.

To save:
1. Each rank hashes its blobs, and all ranks gather the manifest. `placement` decides the rest.
2. If each machine keeps everything, the ranks first exchange the few blobs in which they differ.
   Then they overwrite their snapshots. That needs no other rank, so no remote failure can tear one.
3. Otherwise, or if memory is short, or at the end of the loop, the ranks write new files. The
   first rank of each machine asks its launcher to commit them, and says when they are enough to
   resume. Only then does the launcher delete the older files.

To resume:
4. The ranks choose the newest checkpoint of which each blob is intact on some machine. They
   never pass over a file that is only unreadable: the attempt fails, and the launcher tries again.
5. Each machine fetches what it must keep. So every blob has two copies before the first step.
"""

import contextlib
import gc
import itertools
import json
import logging
import math
import mmap
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from _gradfold_startup import messages
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.serialization import StateDict, from_blobs, to_blobs
from gradfold._checkpoint.storage import host_memory, placement, replication
from gradfold._checkpoint.storage.archive import ArchiveWriter
from gradfold._checkpoint.storage.local_store import (
    ArchiveSet,
    LocalStore,
    WriteError,
    locked,
    position_of,
)
from gradfold._checkpoint.storage.manifest import Manifest, RankBlobs, total_size
from gradfold._checkpoint.storage.replication import Chunk
from gradfold._torch_utils.memory import Bytes
from gradfold._util import env
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_PROGRESS_SECONDS = 15.0  # time between two log lines about a long transfer

Chunks = Iterator[tuple[Chunk[str], Bytes]]


class IncompleteCheckpoint(Exception):
    """The loop had a checkpoint, but the machines no longer have all of it."""


class UnreadableCheckpoint(OSError):
    """The newest checkpoint cannot be read now. A later attempt may succeed."""


class HashedState:
    """The blobs of this rank. They refer to its tensors, which must not change before the save.

    Attributes:
        name_at: The name of each blob, by its address and its size.
    """

    def __init__(self, state: StateDict, replica: StateDict) -> None:
        state_blobs = to_blobs(state)
        blobs = state_blobs + to_blobs(replica)
        names = replication.names_of(blobs)
        self.state, self.replica = names[: len(state_blobs)], names[len(state_blobs) :]
        self.blobs = dict(zip(names, blobs, strict=True))
        self.name_at = {
            (blob.data_ptr(), len(blob)): name for name, blob in zip(names, blobs, strict=True)
        }


@dataclass(frozen=True)
class Saved:
    size_bytes: int  # size of this rank's state
    location: str


@dataclass(frozen=True)
class _RankSummary:
    """What a rank tells the others before a save."""

    state: list[str]
    replica: list[str]
    # Memory that the rank's snapshot has allocated; None without a snapshot.
    snapshot_bytes: int | None
    spare_bytes: int
    nonce: str


@dataclass(frozen=True)
class _Fetch:
    """How the machines get a checkpoint."""

    transfers: placement.Transfers
    donor: int  # the machine of the manifest whose replica this machine takes


class CheckpointStorage:
    """All ranks make the same calls, except for load() and release().

    Attributes:
        manifest: Of the checkpoint that was last restored or saved.
    """

    def __init__(self, ranks: Ranks, store: LocalStore, loop: int) -> None:
        self.manifest: Manifest | None = None
        self._ranks = ranks
        self._store = store
        self._loop = loop
        self._is_training = False
        self._machines = ranks.gather(int(os.environ.get("GROUP_RANK", "0")), int)
        self._machine = self._machines[ranks.rank]
        self._local_ranks = [r for r in range(ranks.size) if self._machines[r] == self._machine]
        self._local_rank = self._local_ranks.index(ranks.rank)
        self._snapshot = dict(enumerate(store.snapshots)).get(self._local_rank)
        self._archives = ArchiveSet()
        self._mapping: mmap.mmap | None = None  # memory mapping of the snapshot
        self._donor = 0

    @property
    def directory(self) -> Path:
        return self._store.loop_directory(self._loop)

    @property
    def _is_leader(self) -> bool:
        return self._local_rank == 0

    @property
    def is_busy(self) -> bool:
        """True while a save would wait for the launcher, which copies the snapshot to a file."""
        with locked([self._snapshot] if self._snapshot else [], timeout=0) as is_free:
            return not is_free

    # -- Saving -----------------------------------------------------------------------------------

    def save(self, step: int, is_final: bool, hashed: HashedState, to_file: bool = False) -> Saved:
        """Raises RankError if some machine could not save. The previous checkpoint then stays."""
        self._is_training = True
        blobs = hashed.blobs
        offer = _RankSummary(
            state=hashed.state,
            replica=hashed.replica,
            snapshot_bytes=self._snapshot.stat().st_size if self._snapshot else None,
            spare_bytes=host_memory.spare_bytes(),
            nonce=secrets.token_hex(6),
        )
        offers = [
            _RankSummary(**json.loads(row))
            for row in self._ranks.gather(json.dumps(vars(offer)), str)
        ]
        manifest = self._next_manifest(step, is_final, offers)
        plan = placement.plan_save(manifest)

        names = plan.writes[self._ranks.rank]
        received = replication.exchange(plan.transfers, blobs)
        if plan.is_replicated:
            received = iter(list(received))
        own = replication.read({name: blobs[name] for name in names if name in blobs})
        in_memory = plan.is_replicated and not to_file and self._fits_in_memory(plan, offers)
        self._write(manifest, names, itertools.chain(received, own), in_memory, plan.is_replicated)
        if self.manifest and self._is_leader:
            self._store.delete_replay_record(self.manifest.summary)
        self.manifest = manifest
        location = "memory" if in_memory else str(self._store.loop_directory(self._loop))
        return Saved(total_size(blobs), location)

    def _next_manifest(self, step: int, is_final: bool, offers: list[_RankSummary]) -> Manifest:
        rank_steps = step * self._ranks.size
        if self.manifest:
            rank_steps += self.manifest.rank_steps - self.manifest.step * self._ranks.size
        return Manifest(
            id=offers[0].nonce,
            generation=self._store.generation,
            loop=self._loop,
            step=step,
            rank_steps=rank_steps,
            is_final=is_final,
            ranks=[
                RankBlobs(machine, offer.state, offer.replica)
                for machine, offer in zip(self._machines, offers, strict=True)
            ],
        )

    def _fits_in_memory(self, plan: placement.SavePlan, offers: list[_RankSummary]) -> bool:
        """True if the snapshots fit into memory. All ranks of a machine get the same result."""
        growth = 0
        for rank in self._local_ranks:
            allocated = offers[rank].snapshot_bytes
            if allocated is None:
                return False
            growth += max(0, total_size(plan.writes[rank]) - allocated)
        return growth <= offers[self._local_ranks[0]].spare_bytes

    def _write(
        self,
        manifest: Manifest,
        names: list[str],
        chunks: Chunks,
        in_memory: bool,
        is_replicated: bool,
    ) -> None:
        """Writes the archive of each rank, and has the files committed. Raises RankError."""
        archive_id, failure = secrets.token_hex(4) if names and not in_memory else "", ""
        path = self._store.uncommitted_directory(os.environ.get(env.ATTEMPT_ID, "")) / archive_id
        try:
            try:
                if archive_id:
                    _write_file(path, manifest, names, chunks)
                elif names:
                    self._write_snapshot(manifest, names, chunks)
            except OSError as error:
                target = self._snapshot if in_memory else None
                failure = str(WriteError(target or self._store.loop_directory(self._loop), error))
            for _ in chunks:  # the other ranks need this one in their remaining collectives
                pass
            archive_ids, failures = zip(*self._ranks.gather([archive_id, failure], [str]))
            if any(archive_ids):
                failures += self._commit(manifest, archive_ids, failures, is_replicated)
        finally:
            if archive_id:
                with contextlib.suppress(OSError):  # a committed file has a different name
                    path.unlink()
        if any(failures):
            raise RankError(next(filter(None, failures)))

    def _commit(
        self,
        manifest: Manifest,
        archive_ids: Sequence[str],
        failures: Sequence[str],
        is_replicated: bool,
    ) -> tuple[str, ...]:
        """Takes what each rank has written, and returns why each could not commit, or ""."""
        needed = self._local_ranks if is_replicated else range(self._ranks.size)
        own = [archive_ids[rank] for rank in self._local_ranks if archive_ids[rank]]
        commits = self._is_leader and bool(own) and not any(failures[rank] for rank in needed)
        failure = _request(messages.Commit(manifest.summary, own, is_replicated)) if commits else ""
        results = tuple(self._ranks.gather(failure, str))
        if commits and not is_replicated and not any(results):
            _request(messages.Complete(manifest.summary))
        return results

    def _write_snapshot(self, manifest: Manifest, names: list[str], chunks: Chunks) -> None:
        assert self._snapshot
        # Before training, the chunks come from other machines, which can take long. The lock would
        # delay a shutdown for that time, and there is no snapshot to protect yet.
        lock = locked([self._snapshot] if self._is_training else [])
        with lock, open(self._snapshot, "r+b") as file:
            _fill(ArchiveWriter(file.fileno(), manifest, names, self._mapping), chunks)
            messages.tell(messages.SnapshotSaved(manifest.summary))
            if self._mapping is None or len(self._mapping) < 0.9 * self._mapping.size():
                self._mapping = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)

    # -- Resuming ---------------------------------------------------------------------------------

    @property
    def read_error(self) -> str | None:
        """Why this rank could not open one of the files, if that has happened."""
        return next(iter(self._archives.unreadable.values()), None)

    def restore(self, final_before: int = 0, loads_finished: bool = False) -> None:
        """Sets `manifest` to the newest complete checkpoint, and brings it to all machines.

        A final checkpoint is used as the arguments say, or if the one before it is gone: the
        launcher deletes that when the disk is short of room.

        Args:
            final_before: A final checkpoint of an earlier step is used.
            loads_finished: A final checkpoint is used if a later loop has begun.

        Raises:
            IncompleteCheckpoint: There are only parts of checkpoints, or damaged files.
            UnreadableCheckpoint: A file cannot be read, and no intact checkpoint is as new.
            RankError: A machine cannot store what it fetches.
        """
        self._ranks.run_long(self._open_archives)
        known = [manifest.to_json() for manifest in self._archives.manifests if self._is_leader]
        manifests = [Manifest.from_json(string) for string in set().union(*self._gather(known))]
        is_finished = loads_finished and self.is_followed()
        had_complete_file = any(self._ranks.gather(self._store.had_complete_file(self._loop), bool))

        def priority(step: float, is_final: bool) -> tuple[bool, float, bool]:
            return not is_final or is_finished or step < final_before, step, is_final

        own = [json.dumps([str(path), text]) for path, text in self._archives.unreadable.items()]
        unreadable = sorted(map(json.loads, set().union(*self._gather(own))))

        def check_readable(chosen: tuple[bool, float, bool]) -> None:
            for path, text in unreadable:
                if priority(*position_of(Path(path))) > chosen:
                    raise UnreadableCheckpoint(text)

        manifests.sort(key=lambda m: (priority(m.step, m.is_final)[0], m.progress), reverse=True)
        for manifest in manifests:
            is_preferred, *_ = own_priority = priority(manifest.step, manifest.is_final)
            if not (is_preferred or had_complete_file):  # such as a loop of one step
                break
            check_readable(own_priority)
            if fetch := self._plan_fetch(manifest):
                self._fetch(manifest, fetch.transfers)
                self.manifest, self._donor = manifest, fetch.donor
                return
            logger.warning("skipping the checkpoint of step %d: it is incomplete", manifest.step)
        check_readable((False, -math.inf, False))
        if damage := sorted(set().union(*self._gather(self._archives.damage.values()))):
            raise IncompleteCheckpoint("; ".join(damage[:3]))
        # A failure during the very first save leaves nothing older to go back to.
        if had_complete_file:
            raise IncompleteCheckpoint(
                "parts of its checkpoint are on none of these machines. Bring back the machines "
                f"or directories that had them. This machine has '{self._store.directory}'"
            )

    def is_followed(self) -> bool:
        """True if an earlier attempt has begun a later loop."""
        return any(self._ranks.gather(self._store.has_begun_later_loop(self._loop), bool))

    def _open_archives(self) -> None:
        if self._is_leader:
            if self._store.has_torn_snapshot():
                logger.warning("this machine has lost its snapshot: a worker died while writing it")
            if any(a.manifest.loop != self._loop for a in self._store.complete_snapshots()):
                self._persist_other_loop()
        self._store.scan(self._loop, self._archives)

    def _persist_other_loop(self) -> None:
        """Has the launcher write another loop's snapshot to a file, before this loop reuses it."""
        if error := _request(messages.KeepSnapshot()):
            logger.warning("%s. A restart may repeat steps of another loop", error)

    def _plan_fetch(self, manifest: Manifest) -> _Fetch | None:
        """Returns None if the checkpoint is incomplete. Only blobs that are needed are read."""
        donors = self._ranks.gather(
            self._ranks.run_long(lambda: self._local_donor(manifest)), (int, type(None))
        )
        choices = [donors[self._local_ranks[0]], *donors]
        donor = next((choice for choice in choices if choice is not None), None)
        if donor is None:
            return None
        wanted: set[str] = set()
        if self._is_leader:
            states = placement.states_kept(manifest, self._machines)[self._machine]
            wanted = states | manifest.replica_of(donor)
        missing = self._gather(wanted - self._intact(manifest, wanted))
        needed = set().union(*missing)
        held = self._gather(self._intact(manifest, needed if self._is_leader else set()))
        if needed.difference(*held):
            return None
        return _Fetch(placement.plan_transfers(dict(enumerate(missing)), held), donor)

    def _local_donor(self, manifest: Manifest) -> int | None:
        return self._archives.donor(manifest, self._machine) if self._is_leader else None

    def _intact(self, manifest: Manifest, names: set[str]) -> set[str]:
        return self._ranks.run_long(
            lambda: {name for name in names if self._archives.find(manifest, name)}
        )

    def _gather(self, strings: Iterable[str]) -> list[set[str]]:
        return [set(row) for row in self._ranks.gather(list(strings), [str])]

    def _fetch(self, manifest: Manifest, transfers: placement.Transfers) -> None:
        incoming, outgoing = [], {}
        for (source, target), names in transfers.items():
            if target == self._ranks.rank:
                incoming += names
            if source == self._ranks.rank:
                for name in names:
                    outgoing[name] = torch.from_numpy(
                        self._archives.require(manifest, name).view(name)
                    )
        size = total_size(incoming)
        chunks = replication.exchange(transfers, outgoing)
        if incoming:
            chunks = _with_progress(chunks, size, manifest.step)
        is_replicated = placement.is_replicated(manifest)
        # An older snapshot must stay, because the sender may die during the transfer.
        in_memory = (
            is_replicated
            and self._snapshot is not None
            and not self._store.complete_snapshots()
            and size <= self._snapshot.stat().st_size + host_memory.spare_bytes()
        )
        self._write(manifest, incoming, chunks, in_memory, is_replicated)
        self._store.scan(self._loop, self._archives)

    def load(self) -> tuple[StateDict, StateDict]:
        """Returns the state and the replica of this rank. Call release() before the next step."""
        manifest = self.manifest
        assert manifest
        own = manifest.ranks[min(self._ranks.rank, len(manifest.ranks) - 1)]
        donors = manifest.ranks_of(self._donor)
        state, replica = (
            from_blobs([self._archives.require(manifest, name).load(name) for name in names])
            for names in (own.state, donors[self._local_rank % len(donors)].replica)
        )
        return state, replica

    def release(self) -> None:
        """Closes the archives. Loaded tensors that are still in use get memory of their own."""
        if self._archives.archives:
            gc.collect()
            for archive in self._archives.archives.values():
                archive.detach()
            self._archives = ArchiveSet()


def _request(request: messages.Commit | messages.Complete | messages.KeepSnapshot) -> str:
    """Returns the launcher's error, or ""."""
    try:
        return str(messages.ask(request))
    except OSError as error:
        return f"cannot reach the launcher on {os.uname().nodename}: {error.strerror or error}"


def _write_file(path: Path, manifest: Manifest, names: list[str], chunks: Chunks) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "xb") as file:
        _fill(ArchiveWriter(file.fileno(), manifest, names, archive_id=path.name), chunks)
        os.fsync(file.fileno())


def _fill(writer: ArchiveWriter, chunks: Chunks) -> None:
    for chunk, data in chunks:
        writer.write(chunk.blob, chunk.start, data)
    writer.finish()


def _with_progress(chunks: Chunks, size_bytes: int, step: int) -> Chunks:
    start_time = last_report = time.monotonic()
    received = 0
    for chunk, data in chunks:
        yield chunk, data
        received += chunk.size
        if time.monotonic() > last_report + _PROGRESS_SECONDS:
            last_report = time.monotonic()
            logger.info(
                "fetching the checkpoint: %.0f of %.0f MB", received / 1e6, size_bytes / 1e6
            )
    logger.info(
        "fetched the checkpoint of step %d from other machines (%.1f MB, %.2f s)",
        step,
        size_bytes / 1e6,
        time.monotonic() - start_time,
    )
