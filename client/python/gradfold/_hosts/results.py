"""Fetches the files that the script has written on a host, and destroys no file of this machine.

1. The host lists its new files, with their hashes.
2. Each gets its local name. A result replaces only a file that this run has fetched and that still
   has the same hash, or one that was sent and that the script has changed. The sent version then
   stays as `FILE.before-HOST`. If any other file is in the way, or a link that leaves the project,
   the whole directory comes as `DIRECTORY.from-HOST`, so the files of two models are never mixed.
3. Each file is written under a temporary name, compared with its hash, and synced. The user may
   have written to its name meanwhile, so step 2 is repeated for it before the rename.
4. The record gets the names and the hashes. Only then does the host count the files as fetched.

While the command is attached, files that have stopped changing come early, from machine 0.
"""

import contextlib
import itertools
import logging
import os
import shutil
import threading
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from gradfold._hosts.protocol import Entries, Entry, digest_at, entries_from, free_name, prefixes_of
from gradfold._hosts.record import Record
from gradfold._hosts.setup import RemoteClient, Setup, size_of
from gradfold._hosts.ssh import HostError
from gradfold._util.files import fsync_path

logger = logging.getLogger("gradfold.hosts")

EARLY_SECONDS = 5.0  # time between two early fetches, and for which a file must not have changed
_MAX_NAMES = 8  # most file names in one line of the log
_SPARE_BYTES = 500 * 10**6  # free disk space that a large fetch must leave
_CANCEL_SECONDS = 30.0  # ssh gives a silent connection up before that


class NoRoom(HostError):
    pass


class _Cancelled(Exception):
    pass


def fetch(record: Record, agent: RemoteClient) -> None:
    """Fetches all results of a host, and says so. Raises HostError and OSError."""
    host, listed = agent.host.name, entries_from(agent.call("results"))
    files = {path: entry for path, entry in listed.items() if not entry.link}
    agent.report_progress("fetched", size_of(files))
    places = _fetch_files(record, agent, files)
    for path in sorted(listed.keys() - files.keys()):
        if not places.link(path, listed[path].link):
            logger.warning("%s: the link '%s' and what lies behind it stay on the host", host, path)
    agent.call("forget_results", files=files)
    if files:
        tops = _list_tops(map(places.name_of, files))
        logger.info(
            "the results of %s are now here: %s (%.1f MB)", host, tops, size_of(files) / 1e6
        )


def _list_tops(names: Iterator[str]) -> str:
    tops = sorted({name.partition("/")[0] for name in names})
    more = f" and {len(tops) - _MAX_NAMES} more" if len(tops) > _MAX_NAMES else ""
    return ", ".join(tops[:_MAX_NAMES]) + more


def describe_rest(record: Record, agent: RemoteClient, is_fetched: bool) -> list[str]:
    """Returns a sentence for each place on a host in which files of the script stay."""
    host, lines = agent.host.name, []
    if not is_fetched and (files := entries_from(agent.call("results"))):
        lines.append(
            f"{_list_tops(iter(files))} ({size_of(files) / 1e6:.1f} MB) of a host that is not "
            f"machine 0 stay in {record.place_on(host)}"
        )
    for path, size in sorted(agent.call("written_outside", paths=record.outside).items()):
        lines.append(
            f"{size / 1e6:.1f} MB of new files stay in {host}:{path}, which is outside of the "
            f"project. Copy them before you give the host up: scp -r {host}:{path} ."
        )
    return lines


def _fetch_files(record: Record, agent: RemoteClient, files: Entries) -> "_Places":
    places = _Places(record, agent.host.name, agent.call("digests", paths=list(files)))
    places.choose(files)
    wanted = {path: entry for path, entry in files.items() if not places.has(path)}
    size, usage = size_of(wanted), shutil.disk_usage(places.directory)
    if usage.total and size + min(size, _SPARE_BYTES) > usage.free:
        raise NoRoom(
            f"cannot fetch {size / 1e9:.1f} GB of results: '{places.directory}' has only "
            f"{usage.free / 1e9:.1f} GB free. They stay in {record.place_on(agent.host.name)}. "
            "Free some space, and give the same command again"
        )
    planned = dict(record.renamed)
    agent.call("send_results", files=wanted)
    try:
        with agent.talking() as channel:
            for path, entry in wanted.items():
                places.choose([path])
                with channel.receiving(places.directory / places.name_of(path), entry) as partial:
                    places.publish(path, partial)
        agent.result()
    finally:
        record.save_fetches()
    if record.renamed != planned:  # a directory must be whole under its new name
        return _fetch_files(record, agent, files)
    for name in {name for path in files for name in ["", *prefixes_of(places.name_of(path))]}:
        fsync_path(places.directory / name)
    return places


@contextlib.contextmanager
def fetching_early(record: Record, first_host: Callable[[], str | None]) -> Iterator[None]:
    """Within the block, a thread fetches the finished files of machine 0.

    A failure only postpones a file: the fetch at the end takes all that is missing.
    """
    # `arrived` has the fetched files by the id of a host's disk.
    is_over, arrived = threading.Event(), dict[str, Entries]()

    def cancel_if_over(_: int) -> None:
        if is_over.is_set():
            raise _Cancelled

    def follow(agent: RemoteClient) -> None:
        here = arrived.setdefault(agent.call("disk"), {})
        agent.watch_copies(cancel_if_over)
        while first_host() == agent.host.name and not is_over.is_set():
            listed = entries_from(agent.call("finished_results", seconds=EARLY_SECONDS))
            files = {path: entry for path, entry in listed.items() if not entry.link}
            if new := {path: entry for path, entry in files.items() if here.get(path) != entry}:
                places = _fetch_files(record, agent, new)
                if first_time := [path for path in new if path not in here]:
                    tops = _list_tops(map(places.name_of, first_time))
                    logger.info(
                        "fetched %d new files of %s: %s", len(first_time), agent.host.name, tops
                    )
                here.update(new)
            is_over.wait(EARLY_SECONDS)

    def run() -> None:
        has_warned = False
        while not is_over.wait(EARLY_SECONDS):
            try:
                if host := first_host():
                    with contextlib.closing(Setup(record, host).connect()) as agent:
                        follow(agent)
            except NoRoom as error:
                logger.log(logging.DEBUG if has_warned else logging.WARNING, "%s", error)
                has_warned = True
                is_over.wait(12 * EARLY_SECONDS)  # each try hashes all files again
            except (HostError, OSError, ValueError, _Cancelled) as error:
                logger.debug("cannot fetch early: %r", error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(_CANCEL_SECONDS)
    # The thread may be hashing a large file, and the last fetch must not run beside it.
    thread.join()


class _Places:
    """Where the results of one host go. A `path` is that on the host, and a `name` is local.

    Args:
        digests: The hash of each result, by its path.
    """

    def __init__(self, record: Record, host: str, digests: dict[str, str]) -> None:
        self._record, self._host, self._digests = record, host, digests
        self.directory = Path(record.directory).resolve()
        self._paths = {prefix for path in digests for prefix in prefixes_of(path)}

    def name_of(self, path: str) -> str:
        for prefix in reversed(prefixes_of(path)):
            if name := self._record.renamed.get(prefix):
                return name + path.removeprefix(prefix)
        return path

    def has(self, path: str) -> bool:
        return digest_at(self.directory / self.name_of(path)) == self._digests[path]

    def choose(self, paths: Collection[str]) -> None:
        """Gives new names to what cannot be written under its current name."""
        blocked = sorted(set(filter(None, map(self._blocked_part, paths))), key=len)
        renamed: list[str] = []
        for part in blocked:
            if set(renamed).isdisjoint(prefixes_of(part)):
                self._rename(part)
                renamed.append(part)

    def _blocked_part(self, path: str) -> str | None:
        """Returns the file or the directory that needs a different name."""
        parents = prefixes_of(path)[:-1]
        for parent in parents:
            local = self.directory / self.name_of(parent)
            is_usable = local.is_dir() and local.resolve().is_relative_to(self.directory)
            if os.path.lexists(local) and not is_usable:
                return parent
        name = self.name_of(path)
        if not os.path.lexists(self.directory / name) or self._is_as_sent(path):
            return None
        digest = digest_at(self.directory / name)
        if digest and digest in (self._digests[path], self._record.fetched.get(name)):
            return None
        return parents[-1] if parents else path

    def _is_as_sent(self, path: str) -> bool:
        sent = self._record.files.get(path)
        if sent is None or sent.link or self.name_of(path) != path:
            return False
        return Entry.of(self.directory / path) == sent

    def _rename(self, path: str) -> None:
        renamed, before = self._record.renamed, self.name_of(path)
        parent, slash, last = path.rpartition("/")
        stem = f"{self.name_of(parent)}{slash}{last}"
        name = self._free_name(stem, "from")
        for inner in [inner for inner in renamed if path in prefixes_of(inner)]:
            del renamed[inner]
        renamed[path] = name
        logger.warning(
            "'%s' stays as it is, because this run does not own all of it. That of %s is in '%s'",
            before,
            self._host,
            name,
        )

    def _free_name(self, name: str, word: str) -> str:
        planned = set(
            itertools.chain(map(self.name_of, self._paths), self._record.renamed.values())
        )
        return free_name(self.directory, f"{name}.{word}-{self._host.replace('/', '-')}", planned)

    def link(self, path: str, target: str) -> bool:
        """Makes a link that stays within the project. Returns False if that is not possible."""
        name = self.name_of(path)
        local = self.directory / name
        source = os.path.normpath(os.path.join(os.path.dirname(path), target))
        destination = (local.parent / target).resolve()
        is_inside = all(
            p.is_relative_to(self.directory) for p in (local.parent.resolve(), destination)
        )
        means_same = destination == (self.directory / self.name_of(source)).resolve()
        if os.path.isabs(target) or not (is_inside and means_same and destination.exists()):
            return False
        if local.is_symlink() and self._record.fetched.get(name) == f"link to {os.readlink(local)}":
            local.unlink()
        if os.path.lexists(local):
            return local.is_symlink() and os.readlink(local) == target
        local.parent.mkdir(parents=True, exist_ok=True)
        local.symlink_to(target)
        self._record.fetched[name] = f"link to {target}"
        return True

    def publish(self, path: str, partial: Path) -> None:
        """Gives a received file its name."""
        if digest_at(partial) != self._digests[path]:
            raise HostError(
                f"cannot fetch '{path}': it has changed on {self._host} during its copy"
            )
        fsync_path(partial)
        self.choose([path])
        name = self.name_of(path)
        target = self.directory / name
        if self._is_as_sent(path) and digest_at(target) != self._record.fetched.get(name):
            kept = self._free_name(name, "before")
            target.rename(self.directory / kept)
            logger.info("the script has changed '%s'. What was sent is now in '%s'", name, kept)
        target.parent.mkdir(parents=True, exist_ok=True)
        partial.replace(target)
        self._record.fetched[name] = self._digests[path]
