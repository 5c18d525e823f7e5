"""The directory in which `gradfold worker` keeps a job on this machine.

    secret, secrets.*  see job_secret.py
    members.json       see record.py
    state/, server.*   the server's state, locks, ports and log: see worker_server.py
    identity/          the server's key, which follows from the secret

The server needs a local disk. If the home is remote, the server's files are in $TMPDIR, and the
link `server` leads there. The secret and the members stay in the home: a reboot erases $TMPDIR.

A link in ~/.local/state/gradfold/running leads to the directory. By that link, gradfoldctl finds
the job, its server and its root token.
"""

import contextlib
import ctypes
import os
import secrets
import socket
import stat
import tempfile
from dataclasses import dataclass
from pathlib import Path

from gradfold._cli.errors import CommandError

IDENTITY = "identity"
PORT_FILE = "server.ports"
_SERVER_LINK = "server"
# The types of file systems that gradfoldd refuses: see is_remote() in server/store/store.c
_REMOTE_TYPES = (
    *(0x6969, 0x517B, 0xFF534D42, 0xFE534D42, 0x01021997, 0x65735546),
    *(0x19830326, 0x0BD00BD0, 0x00C36400, 0x47504653),
)


@dataclass(frozen=True)
class JobDirectory:
    """Where a job's files are on this machine.

    Attributes:
        path: Has the secret and the list of members.
        server_path: Has the server's files. Equals `path` unless the home is remote.
    """

    path: Path
    server_path: Path


def state_home() -> Path:
    given = os.environ.get("XDG_STATE_HOME", "")  # its specification ignores a relative path
    return Path(given if os.path.isabs(given) else os.path.expanduser("~/.local/state"))


def default(job: str) -> Path:
    return (state_home() / "gradfold-workers" / job).absolute()


def is_remote(path: Path) -> bool:
    """Would gradfoldd refuse the file system of this absolute path, which need not exist yet?"""
    existing = next(folder for folder in (path, *path.parents) if folder.exists())
    status = (ctypes.c_ulong * 32)()  # struct statfs begins with the type
    ctypes.CDLL(None).statfs(os.fsencode(existing), status)
    return status[0] in _REMOTE_TYPES


def _local_stand_in(remote: Path) -> Path:
    """Returns a private directory on this machine, which is the same until `remote` is deleted."""
    remote.mkdir(0o700, parents=True, exist_ok=True)
    ids = remote / "server-id"
    if not ids.exists() or not ids.read_bytes():
        with open(ids, "a", encoding="ascii") as file:  # of two commands, the first one wins
            file.write(secrets.token_hex(8))
    name = f"{remote.name}-{ids.read_bytes()[:16].hex()}"
    for root in map(Path, (tempfile.gettempdir(), "/var/tmp", "/tmp", "/dev/shm")):
        own = root / f"gradfold-workers-{os.getuid()}"
        with contextlib.suppress(OSError):
            if is_remote(root):
                continue
            own.mkdir(0o700, exist_ok=True)
            status = own.lstat()
            if status.st_uid == os.getuid() and stat.filemode(status.st_mode) == "drwx------":
                return own / name
    raise CommandError("cannot find a local directory for the server. Name one with --state-dir")


def for_remote_home(remote: Path) -> JobDirectory:
    """Returns this machine's directories for a job whose default directory is not on a local disk.

    `remote` becomes part of the checkpoint folder, and other machines may share it. So the secret
    is beside it, under a name that changes when the user deletes `remote`.
    """
    server_path = _local_stand_in(remote)
    path = state_home() / "gradfold" / "members" / f"{socket.gethostname()}@{server_path.name}"
    path.mkdir(0o700, parents=True, exist_ok=True)
    with contextlib.suppress(OSError):  # a mounted bucket has no links; only gradfoldctl needs one
        (path / _SERVER_LINK).unlink(missing_ok=True)
        (path / _SERVER_LINK).symlink_to(server_path)
    return JobDirectory(path.absolute(), server_path)


def of_other_hosts(directory: JobDirectory) -> list[Path]:
    """Returns the paths that other hosts with the same remote home have for the job."""
    if directory.path == directory.server_path:
        return []
    suffix = f"@{directory.server_path.name}"
    paths = directory.path.parent.iterdir()
    return [path for path in paths if path.name.endswith(suffix) and path != directory.path]


def write_file(path: Path, text: str) -> None:
    """Only the user can read the file. After a power failure, it has the old text or the new."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=path.parent, delete=False) as file:
        try:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
            os.replace(file.name, path)
        except OSError:
            os.unlink(file.name)
            raise


def _links_of_this_machine(job: str) -> list[Path]:
    """Several machines can share a home directory."""
    prefix = f"{socket.gethostname()}@{job}@"
    links = (state_home() / "gradfold" / "running").glob("*@*@*")
    return [link for link in links if link.name.startswith(prefix)]


def add_link(directory: Path, job: str, port: int) -> None:
    """Also removes the links of this job's earlier servers. A failure costs only convenience."""
    links = state_home() / "gradfold" / "running"
    with contextlib.suppress(OSError):
        links.mkdir(0o700, parents=True, exist_ok=True)
        for link in _links_of_this_machine(job):
            port_files = link / PORT_FILE, link / _SERVER_LINK / PORT_FILE
            if link.readlink() == directory or not any(file.exists() for file in port_files):
                link.unlink()
        (links / f"{socket.gethostname()}@{job}@{port}").symlink_to(directory)


def find(job: str) -> Path:
    """Returns the directory of the job's newest server on this machine, or else the default."""
    links = [link for link in _links_of_this_machine(job) if link.exists()]
    if links:
        return max(links, key=lambda link: link.lstat().st_mtime).resolve()
    return default(job)
