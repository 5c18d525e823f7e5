"""The server of `gradfold worker`, if the user has named none.

1. The command locks a file in the job's state directory, and starts gradfoldd, which inherits the
   lock. So the file is locked exactly as long as the server runs.
2. Another command for the job finds the file locked, and uses that server.
3. Each command keeps a connection while its workers run, also on other machines. A worker has none
   of its own while it loads its model.
4. The server stops by itself when nobody is connected. It does not end with the command, because
   workers on other machines may need it.

The server always wants a token. Other users of the machine, and tunnels that end at 127.0.0.1,
could otherwise read the weights. Its key is in gradfoldd's default directory. So a lost state
directory keeps tokens valid, and gradfoldctl of the same user finds the root token.
"""

import contextlib
import ctypes
import fcntl
import ipaddress
import logging
import os
import secrets
import signal
import socket
import stat
import subprocess
import tempfile
import time
from pathlib import Path

from gradfold import errors
from gradfold._cli.errors import CommandError
from gradfold._client.client import Client
from gradfold._client.ffi import ffi, lib
from gradfold._util import addresses, programs

logger = logging.getLogger(__name__)

_ANY_LOCAL_PORT = f"{addresses.LOOPBACK}:0"
_IDLE_SECONDS = 2  # time without a connection until the server stops
_IDLE_SECONDS_WITH_LISTEN = 10  # a worker on another machine needs time to connect again
_POLL_SECONDS = 0.05
_FIND_SECONDS = 60.0  # time for the server of another command to restore its state, and answer
_PING_SECONDS = 2.0
_ASK_SECONDS = 5.0
_OWN_TOKEN_TIME = "36500d"  # the token of the command's own workers must outlast any training
# The types of file systems that gradfoldd refuses: NFS, three of SMB, 9P, and FUSE
_REMOTE_TYPES = (0x6969, 0x517B, 0xFF534D42, 0xFE534D42, 0x01021997, 0x65735546)


def default_directory(job: str) -> Path:
    state_home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state_home) / "gradfold-workers" / job


def is_remote(path: Path) -> bool:
    """Would gradfoldd refuse the file system of this absolute path, which need not exist yet?"""
    existing = next(folder for folder in (path, *path.parents) if folder.exists())
    status = (ctypes.c_ulong * 32)()  # struct statfs begins with the type
    ctypes.CDLL(None).statfs(os.fsencode(existing), status)
    return status[0] in _REMOTE_TYPES


def local_directory(remote: Path) -> Path:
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


class Presence:
    """A connection to the server of $GRADFOLD_SERVER, which keeps that server from stopping."""

    def __init__(self) -> None:
        self._client: Client | None = None

    def renew(self) -> None:
        """Connects again if necessary. Ignores errors, because the workers report them."""
        with contextlib.suppress(errors.Error):
            self._client = self._client or Client(shared_memory=False)
            self._client.ping(_PING_SECONDS)

    def close(self) -> None:
        if self._client:
            self._client.close()


def has_result(job: str) -> bool | None:
    """Asks the servers of $GRADFOLD_SERVER. Returns None if none that answers has the job."""
    is_result = ffi.new("bool *")
    try:
        with Client(call_timeout=_ASK_SECONDS, shared_memory=False) as client:
            client._run(lib.gf_checkpoint_is_result, job.encode(), is_result)
    except errors.Error:
        return None
    return bool(is_result[0])


class JobServer:
    """Starts the server of a state directory, or finds it running. Raises CommandError or OSError.

    Args:
        listen: The address for other machines, as for gradfoldd.

    Attributes:
        local_address: HOST:PORT for the workers of this machine.
        own_token: The token for the workers of this machine.
        public_address: HOST:PORT for other machines, or None if the server accepts none.
        admin_address: HOST:PORT for `gradfoldctl status`.
    """

    def __init__(self, directory: Path, listen: str | None) -> None:
        self.log = directory / "server.log"
        self._directory = directory
        self._port_file = directory / "server.ports"
        self._process: subprocess.Popen[bytes] | None = None
        self.own_token = ""
        directory.mkdir(0o700, parents=True, exist_ok=True)
        self._lock_path = directory / "server.lock"
        self._lock = open(self._lock_path, "a+b")  # stays open: the directory may be deleted

        deadline = time.monotonic() + _FIND_SECONDS
        while True:
            if not self._process:
                self._start_unless_running(listen)
            if self._answers():
                break
            if self._process and self._process.poll() is not None:
                reason = " ".join(self.log.read_text("utf-8", "replace").split())
                reason = reason.replace("--identity", "GRADFOLDD_IDENTITY")
                raise CommandError(f"cannot start the server: {reason}")
            if not self._process and time.monotonic() > deadline:
                raise CommandError(
                    f"cannot use '{directory}': its server runs, but does not answer on this "
                    "machine. If that server is on another machine, set GRADFOLD_SERVER"
                )
            time.sleep(_POLL_SECONDS)
        if listen and not self._process and not self.public_address:
            raise CommandError(
                f"cannot listen on '{listen}': the server of '{directory}' already runs, without "
                "--listen. Stop the other `gradfold worker` of this job first"
            )

    @property
    def is_own(self) -> bool:
        """True if this command has started the server."""
        return self._process is not None

    def is_running(self) -> bool:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(self._lock, fcntl.LOCK_UN)
        return False

    def wait(self, seconds: float | None = None) -> None:
        """Waits for the end of a server that this command has started.

        In a container, or under a scheduler, the end of the command would kill the server.
        """
        if not self._process:
            return
        try:
            self._process.wait(_IDLE_SECONDS + 2)
        except subprocess.TimeoutExpired:
            logger.info("waiting until no other worker needs the server. Ctrl-C leaves it running")
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(seconds)

    def _start_unless_running(self, listen: str | None) -> None:
        with open(self._lock_path, "ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return
            self._port_file.unlink(missing_ok=True)
            command = [
                programs.find("gradfoldd"),
                f"--listen={','.join(filter(None, [_ANY_LOCAL_PORT, listen]))}",
                f"--admin={_ANY_LOCAL_PORT}",
                f"--state-dir={self._directory / 'state'}",
                f"--port-file={self._port_file}",
                "--local=token",
                "--log-level=warn",
                f"--idle-exit={_IDLE_SECONDS_WITH_LISTEN if listen else _IDLE_SECONDS}s",
            ]
            with open(self.log, "wb") as log:
                self._process = subprocess.Popen(
                    command,
                    env=os.environ | {"GRADFOLDD_INSECURE": "0"},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,  # Ctrl-C must not reach the server
                    # Slurm signals each process, and the workers then save their last checkpoint.
                    preexec_fn=lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN),
                )

    def _answers(self) -> bool:
        """Reads the server's addresses, and connects to it."""
        try:
            lines = [line.split(" ", 1) for line in self._port_file.read_text("utf-8").splitlines()]
            self.local_address, *others = (value for kind, value in lines if kind == "listen")
            if not self.own_token:  # a script's own loop may name any job, and delete it
                self.own_token = new_token("*", "--role=admin", f"--for={_OWN_TOKEN_TIME}")
            self._client = Client(self.local_address, token=self.own_token, shared_memory=False)
        except (FileNotFoundError, errors.Unreachable):
            return False
        except errors.Unauthenticated as error:
            raise CommandError(
                f"cannot use '{self._directory}': its server has a different key than this user: "
                f"{error}"
            ) from error
        self.admin_address = dict(lines)["admin"]
        self.public_address = next(filter(None, map(_for_other_machines, others)), None)
        return True

    def disconnect(self) -> None:
        """From now on, this command does not keep the server from stopping."""
        self._client.close()


def _for_other_machines(address: str) -> str | None:
    """Returns how other machines reach a listening address, or None for a loopback address."""
    host, port = addresses.split(address)
    numeric = ipaddress.ip_address(host)
    if numeric.is_loopback:
        return None
    if numeric.is_unspecified:
        host = next(iter(addresses.of_this_machine()), socket.gethostname())
    return addresses.joined(host, port)


def new_token(job: str, *options: str) -> str:
    """Returns a token for the workers of a job. Raises CommandError."""
    result = subprocess.run(
        [programs.find("gradfoldctl"), "token", "new", "--quiet", f"--job={job}", *options],
        capture_output=True,
        encoding="utf-8",
        errors="replace",
    )
    if result.returncode:
        reason = " ".join(result.stderr.split())
        raise CommandError(f"cannot make a token for the workers: {reason}")
    return result.stdout.strip()
