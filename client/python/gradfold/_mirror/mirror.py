"""One mirrored directory in one attempt. All machines make the same calls, except for scan()."""

import collections
import contextlib
import itertools
import logging
import os
import secrets
from dataclasses import dataclass, field, replace

from gradfold._mirror.directory import PROBE_PREFIX, Directory, Scan, Version
from gradfold._mirror.manifest import Changes, File, Manifest, next_state, parents_of
from gradfold._mirror.store import Store
from gradfold._mirror.transfer import MirrorError, Pair, Transfer

logger = logging.getLogger(__name__)


class PartlyShared(MirrorError):
    pass


@dataclass(frozen=True)
class _Names:
    names: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _States:
    states: list[Manifest] = field(default_factory=list)


@dataclass(frozen=True)
class _Holdings:
    present: list[str]  # blobs that are in the machine's store, or in its directory
    intact: list[str]  # those that are in its store


class Mirror:
    """Methods raise MirrorError, and what those of Machines raise.

    Args:
        is_whole: The tool resumes from whatever the directory has. So the files that are there
            before the run belong to the first state, and no other file may stay at a restart.

    Attributes:
        is_shared: The directory is left alone, and states have only their steps.
    """

    def __init__(
        self, directory: Directory, store: Store, machines: Transfer, is_whole: bool
    ) -> None:
        self.directory, self._store, self._machines = directory, store, machines
        self._is_whole = is_whole
        self.is_shared = False
        self.state = Manifest()
        self._begun_ns = 0
        self._newest = Scan()
        self._base = Scan()  # the directory of this machine at the scan point of `state`
        self._base_files: dict[str, File] = {}  # what the files of `_base` were in a manifest
        self._removed_directories: set[str] = set()  # by the mirror, and still in `_base`

    # -- Before the workers read the directory ----------------------------------------------------

    def restore(self) -> None:
        """Makes the directory equal to the newest complete manifest. Raises PartlyShared, too."""
        machines, store = self._machines, self._store
        was_deleted = not self.directory.path.exists() and store.is_resumable
        self.is_shared = self._find_sharing() if machines.count > 1 else not self._is_whole
        if self.is_shared and self._is_whole:
            store.keep_only([], [])  # of an attempt on one machine, and outdated from now on
            return
        if was_deleted:
            logger.warning(
                "'%s' is gone, so the mirror brings it back. To start from scratch, add --fresh",
                self.directory.path,
            )
        machines.together(self._begin)
        own_states = store.states()
        states = [state for offer in machines.gather(_States(own_states)) for state in offer.states]
        if not states:
            self._commit_first_state()
            own_states = states = [self.state]
        number = max(state.number for state in states) + 1
        for state in sorted(states, key=lambda state: -state.number):
            if self.is_shared or self._fetch(state):
                break
        else:
            raise MirrorError(
                "some of its files are on none of these machines. Bring back the machines that "
                f"had them. This machine has '{store.path}'"
            )
        self.state = replace(state, number=number)
        if not self.is_shared:
            machines.together(lambda: self._replace_files(own_states))
        with contextlib.suppress(MirrorError):  # the next manifest reports a full disk
            self._commit_state(self.state)

    def _begin(self) -> None:
        self._begun_ns = self._store.begin()

    def _find_sharing(self) -> bool:
        """Each machine writes a file, and looks for those of the others."""
        path, name = self.directory.path, PROBE_PREFIX + secrets.token_hex(8)
        existed = path.exists()

        def write_probe() -> None:
            path.mkdir(parents=True, exist_ok=True)
            (path / name).touch()

        try:
            self._machines.together(write_probe)
            names = [offer.names[0] for offer in self._machines.gather(_Names([name]))]
            seen = [name for name in names if os.path.lexists(path / os.path.basename(name))]
            counts = {len(offer.names) for offer in self._machines.gather(_Names(seen))}
        finally:
            with contextlib.suppress(OSError):
                (path / name).unlink()
        if counts == {1} and not existed and self._is_whole:  # some tools refuse one that exists
            with contextlib.suppress(OSError):
                path.rmdir()
        if counts not in ({1}, {len(names)}):
            raise PartlyShared("only some machines share it. Give each its own, or all the same")
        return counts != {1}

    def _commit_first_state(self) -> None:
        scans: list[Scan] = []
        is_adopting = self._is_whole
        self._machines.together(lambda: scans.append(self.scan() if is_adopting else Scan()))
        changes = self._changes(scans[0])
        adopted = [replace(file, is_adopted=True) for file in changes.written]
        offers = self._machines.gather(replace(changes, written=adopted))
        self.commit(next_state(self.state, 0, offers), scans[0])

    def _fetch(self, state: Manifest, reserved_bytes: int = 0) -> bool:
        """Brings each file into the store or the directory of each machine, if that is possible.

        reserved_bytes: must stay free on the disk"""
        machines, store, directory = self._machines, self._store, self.directory
        intact = {file.blob for file in state.files if store.has(file)}
        versions = {file.blob: self._copy_in_directory(file) for file in state.files}
        present = intact | {blob for blob, version in versions.items() if version}
        offers = machines.gather(_Holdings(sorted(present), sorted(intact)))
        presents = [set(offer.present) for offer in offers]
        intacts = [set(offer.intact) for offer in offers]
        transfers: dict[Pair, list[File]] = collections.defaultdict(list)
        taken, sent_bytes = [], [0] * machines.count
        for file in state.files:
            holders = [rank for rank in range(machines.count) if file.blob in presents[rank]]
            if not holders:
                return False
            needed = file.replicas(machines.count).intersection(holders)
            for target in sorted(set(range(machines.count)).difference(holders)):
                source = min(holders, key=lambda r: (file.blob not in intacts[r], sent_bytes[r]))
                sent_bytes[source] += file.size
                transfers[source, target].append(file)
                needed.add(source)
            if machines.rank in needed and file.blob not in intact:
                taken.append(file)

        def take() -> None:
            incoming = [file for file in state.files if file.blob not in present]
            missing = [file for file in state.files if directory.version_of(file.path) is None]
            is_one_disk = store.is_on_disk_of(directory.path)
            store.check_room(
                taken + (missing if is_one_disk else []), incoming, directory.path, reserved_bytes
            )
            for file in taken:
                version = versions[file.blob]
                assert version
                store.take(file, version, directory)

        machines.together(take)
        machines.transfer(transfers, store)
        return True

    def _copy_in_directory(self, file: File) -> Version | None:
        with contextlib.suppress(OSError):
            version = self.directory.version_of(file.path)
            if version and version.is_copy_of(file):
                return version
        return None

    def _replace_files(self, own_states: list[Manifest]) -> None:
        directory, scan = self.directory, self.directory.scan()
        wanted = {file.path: file for file in self.state.files}
        written = collections.defaultdict(list)
        for file in itertools.chain(self._store.local_files(), *(one.files for one in own_states)):
            if not file.is_adopted:
                written[file.path].append(file)
        for path, version in scan.files.items():
            if path in wanted and version.is_copy_of(wanted[path]):
                continue
            if any(map(version.is_copy_of, written[path])):
                (directory.path / path).unlink()
            elif self._is_whole or path in wanted or version.modified_ns >= self._begun_ns:
                directory.set_aside(path)
        for path in sorted(scan.directories.difference(self.state.directories), reverse=True):
            directory.remove_if_empty(path)
        self._add_missing_files()
        self._base = self._newest = directory.scan()
        self._base_files = wanted
        with contextlib.suppress(OSError):  # outdated files are then set aside, and not deleted
            self._store.write_local_files(wanted.values())

    def _add_missing_files(self) -> None:
        directory = self.directory
        directory.path.mkdir(parents=True, exist_ok=True)
        for path in filter(directory.covers, self.state.directories):
            directory.make_directory(path)
        times: dict[str, int] = {}
        for file in self.state.files:
            if directory.covers(file.path) and directory.version_of(file.path) is None:
                for parent in parents_of(file.path)[-1:]:
                    directory.make_directory(parent)
                if os.path.lexists(directory.path / file.path):
                    directory.set_aside(file.path)
                self._store.place(file, directory.path / file.path)
            for parent in parents_of(file.path):
                times[parent] = max(times.get(parent, 0), file.modified_ns)
        for path, time_ns in times.items():  # Trainer deletes the directory with the oldest time
            with contextlib.suppress(OSError):
                os.utime(directory.path / path, ns=(time_ns, time_ns), follow_symlinks=False)
        directory.report_set_aside()

    # -- While the workers run --------------------------------------------------------------------

    def scan(self) -> Scan:
        """Is called at a scan point, by another thread. Raises OSError."""
        if not self.is_shared:
            self._newest = self.directory.scan(self._newest)
        return self._newest

    def propose(self, step: int, scan: Scan) -> Manifest | None:
        """Takes this machine's scan at a common cut. Returns None if nothing has changed."""
        state = next_state(self.state, step, self._machines.gather(self._changes(scan)))
        return None if replace(state, number=self.state.number) == self.state else state

    def _changes(self, scan: Scan) -> Changes:
        base, rank = self._base, self._machines.rank
        written = [
            File(path, secrets.token_hex(8), version.size, version.modified_ns, version.mode, rank)
            for path, version in scan.files.items()
            if not version.is_same(base.files.get(path))
        ]
        gone = base.files.keys() - scan.files.keys()
        return Changes(
            written,
            [self._base_files[path].blob for path in gone if path in self._base_files],
            sorted(scan.directories - base.directories),
            sorted(base.directories - scan.directories - self._removed_directories),
        )

    def commit(self, state: Manifest, scan: Scan) -> None:
        """Takes a result of propose(), and its scan. After an error, the manifest before counts."""
        machines, store, before = self._machines, self._store, self.state
        new = sorted(set(state.files) - set(before.files), key=lambda file: file.path)
        own = [file for file in new if file.machine == machines.rank]
        transfers: dict[Pair, list[File]] = collections.defaultdict(list)
        for file in new:
            for replica in file.replicas(machines.count) - {file.machine}:
                transfers[file.machine, replica].append(file)

        def take() -> None:
            foreign = [file for file in self._kept(new) if file.machine != machines.rank]
            store.check_room(own, foreign, self.directory.path, sum(file.size for file in own))
            for file in own:
                store.take(file, scan.files[file.path], self.directory)

        try:
            machines.together(take)
            machines.transfer(transfers, store)
            self._commit_state(state)
        except MirrorError:
            store.keep_only([before], before.files)
            raise
        self.state, self._base = state, scan
        self._base_files = {p: file for p, file in self._base_files.items() if p in scan.files}
        self._base_files.update((file.path, file) for file in own)
        self._removed_directories &= scan.directories
        with contextlib.suppress(OSError):  # the next restart removes what stays
            self._pass_deletions_on(before)
            store.write_local_files(self._base_files.values())

    def _kept(self, files: list[File]) -> list[File]:
        machines = self._machines
        return [file for file in files if machines.rank in file.replicas(machines.count)]

    def _commit_state(self, state: Manifest) -> None:
        self._machines.together(lambda: self._store.write(state))
        self._store.keep_only([state], self._kept(state.files))

    def _pass_deletions_on(self, before: Manifest) -> None:
        """Removes what the workers of another machine have deleted, unless it has changed here."""
        directory, paths = self.directory, {file.path for file in self.state.files}
        for file in self._base_files.values():
            if file.path not in paths:
                self._remove(file)
        for path in sorted(set(before.directories) - set(self.state.directories), reverse=True):
            if directory.remove_if_empty(path):
                self._removed_directories.add(path)
        directory.report_set_aside()

    def _remove(self, file: File) -> None:
        """Does nothing if the directory has another version."""
        if not self._copy_in_directory(file):
            return
        if file.is_adopted:
            self.directory.set_aside(file.path)
        else:
            (self.directory.path / file.path).unlink()

    # -- After the last cut -----------------------------------------------------------------------

    def complete_directories(self) -> None:
        """Gives each machine the files of the others, such as the final model."""

        def complete() -> None:
            for outdated in set(self._base_files.values()) - set(self.state.files):
                self._remove(outdated)
            self._add_missing_files()

        sizes = collections.Counter[str]()  # the script may have yet to save its model
        for file in self.state.files if not self._is_whole else []:
            sizes[file.path.partition("/")[0]] += file.size
        try:
            if not self.is_shared and self._fetch(self.state, max(sizes.values(), default=0)):
                self._machines.together(complete)
        finally:
            self._store.keep_only([self.state], self._kept(self.state.files))
