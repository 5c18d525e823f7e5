"""What the starting machine keeps about a run on hosts. Only the owner can read it.

~/.local/state/gradfold-hosts/
    bundles/HASH.tar      gradfold and uv
    wheels/HASH/*.whl     the packages that no index has
    runs/NAME/run.json    the record, with the secret and the values of --env
    runs/NAME/files/      the project's files as they were at the start
"""

import contextlib
import dataclasses
import json
import os
import shutil
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gradfold._hosts.environment import Environment
from gradfold._hosts.protocol import Entries, Entry, copy_file, entries_from, write_file
from gradfold._hosts.ssh import HostError
from gradfold._runs import run_directory

# How long the record of a run is kept after its results were fetched.
_EXPIRY_SECONDS = 30 * 24 * 3600


def root() -> Path:
    return run_directory.root().with_name("gradfold-hosts")


def wheels_directory() -> Path:
    return root() / "wheels"


@dataclass
class Job:
    """What the command line says about a run, and what the record keeps of that.

    Attributes:
        options: Of `gradfold run` on each host, without --job, --nnodes and --fresh.
        machines: That train at once. Further hosts are spares.
        variables: Those of --env.
        host_directory: Of --host-dir, or "".
    """

    name: str
    hosts: list[str]
    options: list[str]
    command: list[str]
    nnodes: str
    machines: int
    variables: dict[str, str]
    host_directory: str = field(default="", kw_only=True)


@dataclass
class Record(Job):
    """What the starting machine saves about one run on hosts.

    Attributes:
        start_id: Differs for each start of the job.
        ports: Of the hosts' servers. Is empty if the hosts need not reach each other.
        tunnels: The key and the ports of the tunnels between the hosts, if they need these.
        peers: For each host, how it logs in to the others for its tunnels.
        spellings: The absolute paths of `directory` in the shell that has started the run.
        relocated: The texts that the hosts get in place of configuration files with absolute
            paths of the project.
        outside: What looks like a path outside of the project, in the command and in those files.
        secrets: The variables with which the launchers meet, and show their dashboard.
        is_open: The hosts may be training, or may have results that were not fetched.
        is_complete: The job has finished, and its results are here. A further start of the job is
            a different run, which does not own these results.
        fetched: The hash of each file that this run has fetched, by its local path.
        renamed: The local path of each file or directory that could not keep its path of the host.
        reports: Of `gradfold status` on a host, at the end.
    """

    directory: str
    environment: Environment
    bundle: str
    files: Entries
    start_id: str
    ports: dict[str, int] = field(default_factory=dict)
    tunnels: dict[str, Any] = field(default_factory=dict)
    peers: dict[str, dict[str, Any]] = field(default_factory=dict)
    spellings: list[str] = field(default_factory=list)
    relocated: dict[str, str] = field(default_factory=dict)
    outside: list[str] = field(default_factory=list)
    secrets: dict[str, str] = field(default_factory=dict)
    is_open: bool = False
    is_complete: bool = False
    fetched: dict[str, str] = field(default_factory=dict)
    renamed: dict[str, str] = field(default_factory=dict)
    reports: list[dict[str, Any]] = field(default_factory=list)

    @classmethod
    def find(cls, name: str) -> "Record | None":
        """Raises HostError for a record of a different release, which a start must not replace."""
        path = root() / "runs" / name / "run.json"
        try:
            fields = json.loads(path.read_bytes())
        except (OSError, ValueError):
            return None
        try:
            fields["environment"] = Environment(**fields["environment"])
            fields["files"] = entries_from(fields["files"])
            fields.pop("origins", None)  # release 0.12.0 saves this field, and nothing reads it
            return cls(**fields)
        except (KeyError, TypeError, ValueError):
            raise HostError(
                f"cannot read the record '{path}': a different release of gradfold wrote it. Fetch "
                "the results with that release, and then delete the record's directory"
            ) from None

    @classmethod
    def all(cls) -> list["Record"]:
        """Returns the readable records: the open ones first, and then the newest."""
        records = []
        for path in root().glob("runs/*"):
            with contextlib.suppress(HostError):
                if record := cls.find(path.name):
                    records.append(record)
        return sorted(records, key=lambda record: (not record.is_open, -record.saved_time))

    @property
    def _path(self) -> Path:
        return root() / "runs" / self.name / "run.json"

    @property
    def saved_time(self) -> float:
        return self._path.stat().st_mtime

    @property
    def frozen(self) -> Path:
        return self._path.with_name("files")

    @property
    def bundle_path(self) -> Path:
        return root() / "bundles" / f"{self.bundle}.tar"

    def save(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        run_directory.RunDirectory(self._path.parent).write(
            self._path, json.dumps(dataclasses.asdict(self))
        )

    def save_fetches(self) -> None:
        """Like save(), but `gradfold stop` in another terminal may have closed the run."""
        saved = Record.find(self.name)
        dataclasses.replace(self, is_open=saved.is_open if saved else self.is_open).save()

    @property
    def sent_files(self) -> Entries:
        """The entries of the frozen copy."""
        sizes = {path: len(os.fsencode(text)) for path, text in self.relocated.items()}
        return self.files | {path: self.files[path]._replace(size=sizes[path]) for path in sizes}

    def place_on(self, host: str) -> str:
        """Returns the working directory on a host, as scp would name it."""
        return f"{host}:{os.path.join(self.host_directory, 'gradfold-runs', self.name)}"

    def new_bytes(self) -> int:
        """The size of the files that no earlier run of this directory has sent."""
        known = {pair for record in self._relatives() for pair in record.files.items()}
        return sum(entry.size for path, entry in self.files.items() if (path, entry) not in known)

    def _relatives(self) -> list["Record"]:
        return [record for record in Record.all() if record.directory == self.directory]

    def freeze(self) -> None:
        """Copies the files. Runs share the copies of equal ones. Raises OSError and EOFError."""
        new = self.frozen.with_name("new")
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(parents=True)
        copies = {
            pair: record.frozen for record in self._relatives() for pair in record.files.items()
        }
        for path, entry in self.files.items():
            if path in self.relocated:
                write_file(os.fsencode(self.relocated[path]), new / path, self.sent_files[path])
                continue
            copy = copies.get((path, entry))
            if copy and not entry.link and Entry.of(copy / path) == entry:
                (new / path).parent.mkdir(parents=True, exist_ok=True)
                with contextlib.suppress(OSError):  # a file system without hard links
                    os.link(copy / path, new / path)
                    continue
            copy_file(Path(self.directory, path), new / path, entry)
        shutil.rmtree(self.frozen, ignore_errors=True)
        new.rename(self.frozen)


def prepare_root() -> None:
    """Also deletes the runs that were complete long ago, and unused bundles and wheels."""
    root().parent.mkdir(parents=True, exist_ok=True)
    root().mkdir(0o700, exist_ok=True)
    for record in Record.all():
        if record.is_complete and time.time() > record.saved_time + _EXPIRY_SECONDS:
            shutil.rmtree(record.frozen.parent, ignore_errors=True)
    needed = {record.bundle_path for record in Record.all()}
    needed |= {wheels_directory() / w for record in Record.all() for w in record.environment.wheels}
    for path in {*root().glob("bundles/*"), *wheels_directory().glob("*/*")} - needed:
        if time.time() > path.stat().st_mtime + _EXPIRY_SECONDS:
            path.unlink()
