"""One mirrored directory in one attempt. All machines make the same calls, except for scan()."""

import collections
import contextlib
import itertools
import logging
import os
import secrets
from dataclasses import dataclass, field, replace
from pathlib import Path

from gradfold._mirror.directory import PROBE_PREFIX, Directory, Scan, Version
from gradfold._mirror.manifest import Changes, File, Manifest, next_manifest, parents_of
from gradfold._mirror.store import Listing, Store
from gradfold._mirror.transfer import MirrorError, Pair, Transfer
from gradfold._util import formatting

logger = logging.getLogger(__name__)


class PartlyShared(MirrorError):
    pass


@dataclass(frozen=True)
class _Names:
    names: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class _Manifests:
    states: list[Manifest] = field(default_factory=list)  # the name is a key of the JSON
    is_followed: bool = False  # the machine's workers have paused at a scan point in this run


@dataclass(frozen=True)
class _Holdings:
    present: list[str]  # blobs that are in the machine's store, or in its directory
    intact: list[str]  # the files that are intact in the machine's store


class Mirror:
    """Restores one directory before the workers start, and replicates its changes while they run.

    Methods raise MirrorError, and what those of Transfer raise.

    Args:
        covers_all_files: The tool resumes from whatever the directory has. So the files that are
            there before the run belong to the first manifest, and no other file may stay at a
            restart.

    Attributes:
        is_shared: The directory is left alone, and manifests have only their steps.
    """

    def __init__(
        self, directory: Directory, store: Store, machines: Transfer, covers_all_files: bool
    ) -> None:
        self.directory, self._store, self._machines = directory, store, machines
        self._covers_all_files = covers_all_files
        self.is_shared = False
        self.manifest = Manifest()
        self._begun_ns = 0
        self._newest = Scan()
        self._base = Scan()  # the directory of this machine at the scan point of `manifest`
        self._base_files: dict[str, File] = {}  # the manifest's entries for the files of `_base`
        # Directories that the mirror has removed, and that are still in `_base`.
        self._removed_directories: set[str] = set()
        self._foreign: dict[str, Version] = {}  # files that the workers have found at their start
        self._has_named_loss = False
        self._is_restored = False

    # -- Before the workers read the directory ----------------------------------------------------

    def restore(self) -> None:
        """Makes the directory equal to the newest complete manifest. Raises PartlyShared, too.

        A file that was written while no worker ran is no part of an interrupted save. It stays, and
        is added to the manifest.
        """
        machines, store = self._machines, self._store
        was_deleted = not self.directory.path.exists() and store.is_resumable
        self.is_shared = self._find_sharing() if machines.count > 1 else not self._covers_all_files
        if self.is_shared and self._covers_all_files:
            # The store is from an attempt on one machine, and is outdated from now on.
            store.keep_only([], [])
            return
        if was_deleted and not self.is_shared:
            logger.warning(
                "'%s' is gone, so the mirror brings it back. To start from scratch, add --fresh",
                self.directory.path,
            )
        machines.together(self._begin)
        own_manifests = store.manifests()
        offers = machines.gather(
            _Manifests(own_manifests, bool(own_manifests) and store.is_followed)
        )
        manifests = [manifest for offer in offers for manifest in offer.states]
        # A script that has never paused may have saved much since the manifest, and needs that.
        is_followed = not self._covers_all_files or any(offer.is_followed for offer in offers)
        machines.together(lambda: store.note_followed(is_followed))
        is_first = not manifests
        if is_first:
            self._commit_first_manifest()
            own_manifests = manifests = [self.manifest]
        number = max(manifest.number for manifest in manifests) + 1
        for manifest in sorted(manifests, key=lambda manifest: -manifest.number):
            copies = set() if self.is_shared else self._fetch(manifest)
            if copies is not None:
                break
        else:
            raise MirrorError(
                "some of its files are on none of these machines. Bring back the machines that "
                f"had them. This machine has '{store.path}'"
            )
        self.manifest = replace(manifest, number=number)
        may_set_aside = is_first or is_followed
        left = None if is_first else store.listing()
        if self._covers_all_files:  # the files that the mirror writes from now on are not foreign
            machines.together(store.forget_listing)
        if not self.is_shared:
            machines.together(
                lambda: self._replace_files(own_manifests, copies, may_set_aside, left)
            )
        with contextlib.suppress(MirrorError):  # the next manifest reports a full disk
            self._commit_manifest(self.manifest)
        if self._covers_all_files and may_set_aside:
            self._adopt_foreign_files()
        self._is_restored = self._covers_all_files

    def _adopt_foreign_files(self) -> None:
        """Gives all machines the files that were written while no worker ran.

        Otherwise the ranks could resume from different versions of one checkpoint. The versions
        that the run itself has left under these names are set aside.
        """
        machines, directory, before = self._machines, self.directory, self.manifest
        offers = machines.gather(_Names(sorted(self._foreign)))
        paths = {name for offer in offers for name in offer.names}
        if not paths:
            return
        scans: list[Scan] = []
        own_versions: list[Path] = []

        def keep_own_versions() -> None:
            for file in before.files:
                if file.path in paths and self._store.has(file):
                    own_versions.append(directory.path_aside(file.path, file.size))
                    self._store.place(file, own_versions[-1])
            scans.append(self.scan(is_pause=False))

        try:
            machines.together(keep_own_versions)
            if manifest := self.propose(0, scans[0]):
                self.commit(manifest, scans[0])
        except MirrorError as error:
            for path in own_versions:  # the store keeps them, and the disk may be full
                with contextlib.suppress(OSError):
                    path.unlink()
            logger.warning(
                "cannot copy what has changed in '%s' while the job was stopped, so it is set "
                "aside: %s",
                directory.path,
                error,
            )
        else:
            logger.warning(
                "the mirror keeps %s that changed in '%s' while the job was stopped, such as '%s'. "
                "If the script resumes from such a file, it does not continue its own run",
                formatting.counted(len(paths), "file"),
                directory.path,
                min(paths),
            )
        copies = self._fetch(self.manifest)
        if copies is None:
            raise MirrorError("its files change while they are copied")
        machines.together(lambda: self._replace_files([before], copies, True, None))

    def _begin(self) -> None:
        self._begun_ns = self._store.begin()

    def _find_sharing(self) -> bool:
        """True if the machines share the directory.

        Each machine writes a file, and looks for those of the others.
        """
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
        if (
            counts == {1} and not existed and self._covers_all_files
        ):  # some tools refuse one that exists
            with contextlib.suppress(OSError):
                path.rmdir()
        if counts not in ({1}, {len(names)}):
            raise PartlyShared("only some machines share it. Give each its own, or all the same")
        return counts != {1}

    def _commit_first_manifest(self) -> None:
        scans: list[Scan] = []
        is_adopting = self._covers_all_files
        self._machines.together(lambda: scans.append(self.scan(False) if is_adopting else Scan()))
        self._foreign = scans[0].files
        manifest = next_manifest(self.manifest, 0, self._machines.gather(self._changes(scans[0])))
        self.commit(manifest, scans[0])

    def _fetch(self, manifest: Manifest, reserved_bytes: int = 0) -> set[str] | None:
        """Brings each file into the store or the directory of each machine.

        Args:
            reserved_bytes: Must stay free on the disk.

        Returns:
            The paths that are right in this machine's directory. None if no machine has a file.
        """
        machines, store, directory = self._machines, self._store, self.directory
        intact = {file.blob for file in manifest.files if store.is_intact(file)}
        versions = {file.blob: self._copy_in_directory(file) for file in manifest.files}
        present = intact | {blob for blob, version in versions.items() if version}
        offers = machines.gather(_Holdings(sorted(present), sorted(intact)))
        presents = [set(offer.present) for offer in offers]
        intacts = [set(offer.intact) for offer in offers]
        transfers: dict[Pair, list[File]] = collections.defaultdict(list)
        taken, sent_bytes = [], [0] * machines.count
        for file in manifest.files:
            holders = [rank for rank in range(machines.count) if file.blob in presents[rank]]
            if not holders:
                return None
            needed = file.replicas(machines.count).intersection(holders)
            for target in sorted(set(range(machines.count)).difference(holders)):
                source = min(holders, key=lambda r: (file.blob not in intacts[r], sent_bytes[r]))
                sent_bytes[source] += file.size
                transfers[source, target].append(file)
                needed.add(source)
            if machines.rank in needed and file.blob not in intact:
                taken.append(file)

        def take() -> None:
            incoming = [file for file in manifest.files if file.blob not in present]
            missing = [file for file in manifest.files if directory.version_of(file.path) is None]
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
        return {file.path for file in manifest.files if versions[file.blob]}

    def _copy_in_directory(self, file: File) -> Version | None:
        """Returns None unless the directory has exactly this content under the file's path."""
        with contextlib.suppress(OSError):
            version = self.directory.version_of(file.path)
            if version and version.size == file.size:
                with open(self.directory.open(file.path), "rb") as content:
                    is_equal = self._store.has_content(content.fileno(), file)
                if is_equal and version.is_same(self.directory.version_of(file.path)):
                    return version
        return None

    def _replace_files(
        self,
        own_manifests: list[Manifest],
        copies: set[str],
        may_set_aside: bool,
        left: Listing | None,
    ) -> None:
        """Makes the directory equal to the manifest, except for the files in `_foreign`.

        Args:
            copies: The paths that are right already.
            left: What the last workers have left, if that is known. Later files stay.
        """
        directory, scan = self.directory, self.directory.scan()
        wanted = {file.path: file for file in self.manifest.files}
        written = collections.defaultdict(set)
        for file in itertools.chain(
            self._store.local_files(), *(one.files for one in own_manifests)
        ):
            if not file.is_adopted:
                written[file.path].add(file)
        self._foreign = {}
        for path, version in scan.files.items():
            if path in copies:
                continue
            is_later = left is not None and left.is_before(path, version)
            if any(map(self._copy_in_directory, written[path])):
                (directory.path / path).unlink()
            elif is_later or not may_set_aside:
                self._foreign[path] = version
            elif self._covers_all_files or path in wanted or version.modified_ns >= self._begun_ns:
                directory.set_aside(path)
        if may_set_aside:
            for path in sorted(scan.directories - set(self.manifest.directories), reverse=True):
                directory.remove_if_empty(path)
        self._add_missing_files()
        scan = directory.scan()
        files = {path: version for path, version in scan.files.items() if path not in self._foreign}
        self._base = self._newest = replace(scan, files=files)
        self._base_files = {path: file for path, file in wanted.items() if path in files}
        with contextlib.suppress(OSError):  # outdated files are then set aside, and not deleted
            self._store.write_local_files(self._base_files.values())

    def _add_missing_files(self) -> None:
        directory = self.directory
        directory.path.mkdir(parents=True, exist_ok=True)
        for path in filter(directory.covers, self.manifest.directories):
            directory.make_directory(path)
        times: dict[str, int] = {}
        for file in self.manifest.files:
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

    def scan(self, is_pause: bool = True) -> Scan:
        """Lists the directory. Is called at a scan point, by another thread. Raises OSError.

        is_pause: False before the start of the workers, and after their end
        """
        if not self.is_shared:
            if is_pause:
                self._store.note_followed(True)
            self._newest = self.directory.scan(self._newest)
        return self._newest

    def has_changed(self) -> bool:
        """Returns True if the directory has a file that is not in the manifest. Raises OSError."""
        files = self.directory.scan().files
        return any(not files[path].is_same(self._base.files.get(path)) for path in files)

    def propose(self, step: int, scan: Scan) -> Manifest | None:
        """Returns the next manifest for a common scan point, or None if nothing has changed."""
        manifest = next_manifest(self.manifest, step, self._machines.gather(self._changes(scan)))
        return None if replace(manifest, number=self.manifest.number) == self.manifest else manifest

    def _changes(self, scan: Scan) -> Changes:
        """A missing file counts as deleted only if its disk is there, and still has other files."""
        base, rank = self._base, self._machines.rank
        written = [
            File(
                path,
                secrets.token_hex(8),
                version.size,
                version.modified_ns,
                version.mode,
                rank,
                is_adopted=version.is_same(self._foreign.get(path)),
            )
            for path, version in scan.files.items()
            if not version.is_same(base.files.get(path))
        ]
        files = base.files.keys() - scan.files.keys()
        directories = base.directories - scan.directories - self._removed_directories
        deleted = {
            path for path in files | directories if scan.files and scan.has_disk_of(path, base)
        }
        if files - deleted:
            self._name_loss(files - deleted)
        return Changes(
            written,
            [self._base_files[path].blob for path in files & deleted if path in self._base_files],
            sorted(scan.directories - base.directories),
            sorted(directories & deleted),
        )

    def _name_loss(self, paths: set[str]) -> None:
        if not self._has_named_loss and any(file.path in paths for file in self.manifest.files):
            self._has_named_loss = True
            logger.warning(
                "files of '%s' have vanished on this machine, perhaps with their disk. The mirror "
                "keeps its copies, and brings them back at a restart and at the end",
                self.directory.path,
            )

    def commit(self, manifest: Manifest, scan: Scan) -> None:
        """Takes a result of propose(), and its scan. After an error, the old manifest is used."""
        machines, store, before = self._machines, self._store, self.manifest
        new = sorted(set(manifest.files) - set(before.files), key=lambda file: file.path)
        own = [file for file in new if file.machine == machines.rank]
        taken: list[File] = []

        def take() -> None:
            foreign = [file for file in self._kept(new) if file.machine != machines.rank]
            store.check_room(own, foreign, self.directory.path, sum(file.size for file in own))
            for file in own:
                digest = store.take(file, scan.files[file.path], self.directory)
                taken.append(replace(file, digest=digest))

        try:
            machines.together(take)
            offers = machines.gather(Changes(taken))
            hashed = {file.blob: file for offer in offers for file in offer.written}
            files = [hashed.get(file.blob, file) for file in manifest.files]
            manifest = replace(manifest, files=files)
            transfers: dict[Pair, list[File]] = collections.defaultdict(list)
            for file in hashed.values():
                for replica in file.replicas(machines.count) - {file.machine}:
                    transfers[file.machine, replica].append(file)
            machines.transfer(transfers, store)
            self._commit_manifest(manifest)
        except MirrorError:
            store.keep_only([before], before.files)
            raise
        if not scan.files and self._base.files:  # a later scan shows whether they were deleted
            scan = self._base
        self.manifest, self._base = manifest, scan
        self._base_files = {p: file for p, file in self._base_files.items() if p in scan.files}
        self._base_files.update((file.path, file) for file in taken)
        self._removed_directories &= scan.directories
        with contextlib.suppress(OSError):  # the next restart removes what stays
            self._pass_deletions_on(before)
            store.write_local_files(self._base_files.values())

    def _kept(self, files: list[File]) -> list[File]:
        machines = self._machines
        return [file for file in files if machines.rank in file.replicas(machines.count)]

    def _commit_manifest(self, manifest: Manifest) -> None:
        self._machines.together(lambda: self._store.write(manifest))
        self._store.keep_only([manifest], self._kept(manifest.files))

    def _pass_deletions_on(self, before: Manifest) -> None:
        """Removes what the workers of another machine have deleted, unless it has changed here."""
        directory, paths = self.directory, {file.path for file in self.manifest.files}
        for file in self._base_files.values():
            if file.path not in paths:
                self._remove(file)
        for path in sorted(set(before.directories) - set(self.manifest.directories), reverse=True):
            if directory.remove_if_empty(path):
                self._removed_directories.add(path)
        directory.report_set_aside()

    def _remove(self, file: File) -> None:
        """Does nothing if the directory has a different version."""
        if not self._copy_in_directory(file):
            return
        if file.is_adopted:
            self.directory.set_aside(file.path)
        else:
            (self.directory.path / file.path).unlink()

    # -- After the last scan point ----------------------------------------------------------------

    def note_end_of_workers(self) -> None:
        """Lists the files, so that the next restore() can tell who has written them.

        Raises OSError.
        """
        if self._is_restored:
            self._store.write_listing(
                File(path, secrets.token_hex(8), version.size, version.modified_ns, version.mode, 0)
                for path, version in self.directory.scan().files.items()
            )

    def complete_directories(self) -> None:
        """Gives each machine the files of the others, such as the final model."""

        def complete() -> None:
            for outdated in set(self._base_files.values()) - set(self.manifest.files):
                self._remove(outdated)
            self._add_missing_files()

        sizes = collections.Counter[str]()  # the script may have yet to save its model
        for file in self.manifest.files if not self._covers_all_files else []:
            sizes[file.path.partition("/")[0]] += file.size
        try:
            reserved_bytes = max(sizes.values(), default=0)
            if not self.is_shared and self._fetch(self.manifest, reserved_bytes) is not None:
                self._machines.together(complete)
        finally:
            self._store.keep_only([self.manifest], self._kept(self.manifest.files))
