"""Starts a server for a job that has none, if all its workers are on this machine.

1. A worker without an address uses the server that answers at the default address, unless it
   belongs to another person: that server could read the training, and send other weights.
2. If there is none, the first worker starts one. It listens on a Unix socket that is named after
   the job, in a private directory. So the other workers find it, also after a restart.
   Other users can reach only its dashboard, which changes nothing and needs a random key.
3. The server has a session of its own, because torchrun kills the process groups of its workers. It
   ends when no worker has been connected for a minute.
"""

import contextlib
import fcntl
import hashlib
import logging
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from socket import AF_UNIX, inet_aton
from socket import socket as Socket

from gradfold import errors
from gradfold._client.client import DEFAULT_ADDRESS, Client

logger = logging.getLogger(__name__)

_DASHBOARD_ADDRESS = "127.0.0.1:0"
_CONNECT_SECONDS = 0.2
_START_SECONDS = 30.0
_FIRST_PERSON = 1000  # users with lower numbers are root and system accounts


def _is_above_one(*variables: str) -> bool:
    """True if one of these environment variables has another count than 1."""
    return any(os.environ.get(name, "") not in ("", "1") for name in variables)


def _may_have_other_machines() -> bool:
    """True in a Slurm allocation of several machines, and in an indexed Job of Kubernetes."""
    if os.environ.get("JOB_COMPLETION_INDEX") and not os.environ.get("PET_NNODES"):
        return True
    return _is_above_one("SLURM_JOB_NUM_NODES")


def choose_server(job: str) -> str | None:
    """Returns the address for a worker without GRADFOLD_SERVER. None: the default of Client.

    Args:
        job: A name. Workers with the same name use the same local server.
    """
    if _is_above_one("SLURM_STEP_NUM_NODES", "SKYPILOT_NUM_NODES", "PET_NNODES"):
        raise ValueError(
            "cannot determine the server: this script runs on several machines. Set "
            "GRADFOLD_SERVER to the same address on all of them"
        )
    program = find_gradfoldd()
    if program is None or _may_have_other_machines():
        try:
            _check_trusted(_owners(DEFAULT_ADDRESS))
        except PermissionError as error:
            raise PermissionError(
                f"{error}. Set GRADFOLD_SERVER to a server that you trust"
            ) from None
        return None
    directory = _private_directory()
    name = hashlib.sha256(job.encode()).hexdigest()[:16]
    socket = os.path.join(directory, name)
    with _lock(directory):
        if _listens(socket):
            return f"unix:{socket}"
        owners = _owners(DEFAULT_ADDRESS)
        try:
            _check_trusted(owners)
            if owners and _answers(DEFAULT_ADDRESS):
                return None
        except PermissionError as error:
            logger.warning("%s", error)
        _start(program, directory, socket)
    return f"unix:{socket}"


def find_gradfoldd() -> str | None:
    directories = [sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)]
    return shutil.which("gradfoldd", path=os.pathsep.join(directories))


def _owners(address: str) -> set[int]:
    """Returns the users whose sockets may accept connections to this IPv4 address and port."""
    host, port = address.split(":")
    number = f"{int.from_bytes(inet_aton(host), sys.byteorder):08X}"
    rows = [
        line.split()
        for table in map(Path, ("/proc/net/tcp", "/proc/net/tcp6"))
        if os.access(table, os.R_OK)
        for line in table.read_text("ascii").splitlines()
    ]
    ends = tuple(f"{last}:{int(port):04X}" for last in (number, "0" * 8))  # also of IPv6 addresses
    return {int(row[7]) for row in rows if row[1].endswith(ends) and row[3] == "0A"}  # 0A: listens


def _check_trusted(owners: set[int]) -> None:
    """Raises PermissionError if the default address belongs to another person."""
    for user in owners:
        if user >= _FIRST_PERSON and user != os.geteuid():
            raise PermissionError(f"cannot use {DEFAULT_ADDRESS}: it belongs to user {user}")


def _private_directory() -> str:
    """Makes a directory that only this user can use. $XDG_RUNTIME_DIR would end at logout.

    If another user has taken its name, the folder is in the home directory. It stays there, so that
    he cannot lead workers to different servers by giving the name back.
    """
    directory = os.path.join(tempfile.gettempdir(), f"gradfold-{os.getuid()}")
    at_home = os.path.expanduser(f"~/.gradfold-{os.uname().nodename.partition('.')[0]}")
    with contextlib.suppress(FileExistsError):
        os.mkdir(directory, 0o700)
    if os.path.isdir(at_home) or os.lstat(directory).st_uid != os.getuid():
        with contextlib.suppress(OSError):  # no home directory: the check below fails
            os.makedirs(at_home, 0o700, exist_ok=True)
            directory = at_home
    status = os.lstat(directory)
    if status.st_uid != os.getuid() or status.st_mode & 0o170077 != 0o040000:
        raise PermissionError(
            f"cannot start a server in '{directory}': other users can write to it. "
            "Delete it, set TMPDIR to your own directory, or start gradfoldd"
        )
    return directory


@contextlib.contextmanager
def _lock(directory: str) -> Iterator[None]:
    with open(os.path.join(directory, "lock"), "w", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a fork may have the file, too


def _listens(path: str) -> bool:
    """Returns True if a server has this Unix socket, also if it is too busy to answer."""
    with Socket(AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


def _answers(address: str) -> bool:
    try:
        Client(address, connect_timeout=_CONNECT_SECONDS).close()
    except (errors.Unreachable, errors.ProtocolError):  # no answer, or not that of gradfoldd
        return False
    except errors.Error:  # the worker will get this error, too
        pass
    return True


def _start(
    program: str,
    directory: str,
    socket: str,
    has_dashboard: bool = True,
) -> None:
    ports, log = f"{socket}.ports", os.path.join(directory, "log")
    Path(ports).unlink(missing_ok=True)  # a server that was killed has left this file
    key = os.urandom(16).hex()
    with open(log, "ab") as file:
        before = file.tell()
        server = subprocess.Popen(
            [
                program,
                "--listen",
                "off",
                "--admin",
                _DASHBOARD_ADDRESS if has_dashboard else "off",
                "--unix",
                socket,
                "--port-file",
                ports,
                "--idle-exit",
                "1m",
                "--log-level",
                "warn",
                "--local",
                "open",
            ],
            env={**os.environ, "GRADFOLDD_ADMIN_KEY": key},  # all users can read a command line
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            cwd="/",
            start_new_session=True,
        )
    end = time.monotonic() + _START_SECONDS
    while not os.path.exists(ports):
        has_ended = server.poll() is not None
        if has_ended and has_dashboard:  # perhaps no port is free
            _start(program, directory, socket, has_dashboard=False)
            return
        if has_ended or time.monotonic() > end:
            output = Path(log).read_bytes()[before:].decode(errors="replace").strip()
            raise errors.Unreachable(f"cannot start '{program}' for this job: {output}")
        time.sleep(0.01)
    server.returncode = 0  # else Popen would warn that the server outlives this process
    addresses = dict(line.split(" ", 1) for line in Path(ports).read_text("utf-8").splitlines())
    hint = "this job uses a local server, for your workers on this machine. " + (
        f"Its dashboard is at http://{addresses['admin']}/{key}/"
        if has_dashboard
        else f"The server has no dashboard: '{log}' tells why"
    )
    logger.warning("%s", hint)
