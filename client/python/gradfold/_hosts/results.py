"""Fetches the files that the script has written on a host, and destroys no file of this machine.

1. The host lists its new files, with their hashes.
2. Each gets its local name. A result replaces only a file that this run has fetched and that still
   has the same hash, or one that was sent and that the script has changed. The sent version then
   stays as `FILE.before-HOST`. If any other file is in the way, or a link that leaves the project,
   the whole directory comes as `DIRECTORY.from-HOST`, so the files of two models are never mixed.
3. Each file is written under a temporary name, compared with its hash, and synced. The user may
   have written to its name meanwhile, so step 2 is repeated for it before the rename.
4. The record gets the names and the hashes. Only then does the host count the files as fetched.
"""

import itertools
import logging
import os
from collections.abc import Callable, Collection
from pathlib import Path

from gradfold._hosts.protocol import Entry, digest_at, entries_from, free_name, prefixes_of
from gradfold._hosts.record import Record
from gradfold._hosts.setup import CONSENT_BYTES, RemoteClient, size_of
from gradfold._hosts.ssh import HostError
from gradfold._util.files import fsync_path

logger = logging.getLogger("gradfold.hosts")

_MAX_NAMES = 8  # in a line of the log


def fetch(record: Record, agent: RemoteClient, asks: Callable[[str], bool]) -> bool:
    """Returns False if the user has not agreed. Raises HostError and OSError."""
    host = agent.host.name
    listed = entries_from(agent.call("results"))
    results = {path: entry for path, entry in listed.items() if not entry.link}
    for path in sorted(listed.keys() - results.keys())[:_MAX_NAMES]:
        logger.warning("%s: the link '%s' and what lies behind it stay on the host", host, path)
    places = _Places(record, host, agent.call("digests", paths=list(results)))
    places.choose(results)
    wanted = {path: entry for path, entry in results.items() if not places.has(path)}
    size = size_of(wanted)
    if size > CONSENT_BYTES and not asks(f"fetch {size / 1e9:.1f} GB of results from {host}"):
        return False
    planned = dict(record.renamed)
    agent.report_progress("fetched", size)
    agent.call("send_results", files=wanted)
    try:
        with agent.talking() as channel:
            for path, entry in wanted.items():
                places.choose([path])
                with channel.receiving(places.directory / places.name_of(path), entry) as partial:
                    places.publish(path, partial)
        agent.result()
    finally:
        record.save()
    if record.renamed != planned:  # a directory must be whole under its new name
        return fetch(record, agent, lambda _: True)
    names = {name for path in results for name in ["", *prefixes_of(places.name_of(path))]}
    for name in names:
        fsync_path(places.directory / name)
    agent.call("forget_results", files=results)
    if wanted:
        tops = sorted({places.name_of(path).partition("/")[0] for path in wanted})[:_MAX_NAMES]
        logger.info(
            "the results of %s are now here: %s (%.1f MB)", host, ", ".join(tops), size / 1e6
        )
    return True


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
        """Gives other names to what cannot be written under its current name."""
        blocked = sorted(set(filter(None, map(self._blocked_part, paths))), key=len)
        renamed: list[str] = []
        for part in blocked:
            if set(renamed).isdisjoint(prefixes_of(part)):
                self._rename(part)
                renamed.append(part)

    def _blocked_part(self, path: str) -> str | None:
        """Returns the file or the directory that needs another name."""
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
