"""The gradfoldd of a launcher. It sums a shard of the gradients, and may coordinate the job.

The server has no state directory. If it ends, or is silent for 90 s, a thread starts an empty one
at the same address.
"""

import base64
import contextlib
import http.client
import logging
import os
import secrets
import shutil
import socket
import subprocess
import sysconfig
import threading
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path

from gradfold import errors
from gradfold._client.client import Client, narrow
from gradfold._launcher.network import addresses
from gradfold._launcher.network.join import ServerKeys
from gradfold._util import env
from gradfold._util.processes import dying_with_parent

logger = logging.getLogger(__name__)

_START_SECONDS = 30.0
_RETRY_SECONDS = 0.5
PROBE_SECONDS = 5.0  # time between two pings, and the timeout of each
_SILENT_PROBES = 9
_MAX_SOCKET_PATH = 107
_ANY_LOCAL_PORT = f"{addresses.LOOPBACK}:0"


class MachineServer:
    """Starts gradfoldd, or raises OSError.

    Args:
        directory: A private directory for the keys and the socket.
        host: A numeric address of this machine. Otherwise the server listens on all addresses.
        ports: The server takes the first one that is free. 0 stands for any.
        dashboard: The numeric HOST:PORT for browsers. Port 0 stands for any.

    Attributes:
        local_address: For processes of this machine. They share memory with the server if possible.
        token: Allows what a worker of the job needs.
        dashboard: A URL for this machine.
    """

    def __init__(
        self,
        directory: Path,
        keys: ServerKeys,
        job: str,
        host: str,
        ports: Sequence[int],
        dashboard: str = _ANY_LOCAL_PORT,
    ) -> None:
        self._gradfoldd = find_gradfoldd() or ""
        if not self._gradfoldd:
            raise FileNotFoundError("gradfoldd is not in PATH")
        self._directory = directory
        self._interfaces = [host] if addresses.is_own(host) else addresses.wildcards()
        self._socket = str(directory / "socket")
        if len(os.fsencode(self._socket)) > _MAX_SOCKET_PATH:
            self._socket = ""
        self._admin = dashboard
        self._dashboard_key = os.environ.get(env.DASHBOARD_KEY) or secrets.token_hex(16)
        self.port = 0
        self.dashboard = ""
        self._process: subprocess.Popen[bytes] | None = None
        self._error: OSError | None = None
        self._started, self._closed = threading.Event(), threading.Event()

        self._keys, self.token = keys, ""
        self._repair_lock = threading.Lock()
        self._thread = threading.Thread(target=self._supervise, args=(ports,), daemon=True)
        self._thread.start()
        self._started.wait()
        if self._error:
            raise self._error
        root_token = (directory / "root.token").read_text()  # the server has added its pin
        self.token = narrow(root_token, job=job, role="worker")
        own_host = host if addresses.is_own(host) else addresses.LOOPBACK
        self._tcp_address = addresses.joined(own_host, self.port)
        self.local_address = f"unix:{self._socket}" if self._socket else self._tcp_address

    def repair(self) -> None:
        """Restarts the server if somebody has deleted its socket. Call it between two attempts."""
        with self._repair_lock:
            if self._socket and self._process and not os.path.exists(self._socket):
                logger.warning("somebody has deleted the socket '%s'", self._socket)
                self._process.kill()
                deadline = time.monotonic() + _START_SECONDS
                while not os.path.exists(self._socket) and time.monotonic() < deadline:
                    time.sleep(_RETRY_SECONDS / 10)

    def close(self) -> None:
        self._closed.set()
        while self._thread.is_alive():
            if self._process:
                self._process.kill()
            self._thread.join(0.05)

    def listens_at(self, address: str) -> bool:
        """True if a connection from this machine to HOST:PORT would reach this server."""
        host, port = addresses.split(address)
        is_served = host in self._interfaces or self._interfaces == addresses.wildcards()
        return port == self.port and is_served and addresses.is_own(host)

    def has_had_visitors(self) -> bool:
        """True if somebody has asked for the dashboard."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"{self.dashboard}metrics", timeout=_RETRY_SECONDS) as answer:
                samples = dict(line.rpartition(b" ")[::2] for line in answer)
            # The count includes this request.
            return float(samples[b"gradfoldd_http_requests_total"]) > 1
        except (KeyError, OSError, ValueError, http.client.HTTPException):
            return False

    def _supervise(self, ports: Sequence[int]) -> None:
        for port in ports:
            self._try_start(port or _free_port())
            if not self._error:
                break
        self._started.set()
        while self._process and self.port:
            self._watch(self._process)
            if self._closed.wait(_RETRY_SECONDS):
                return
            if not self._error:
                logger.warning("the server of this machine has ended, and starts again")
            previous = self._error
            self._try_start(self.port)
            if self._error and not previous:
                logger.warning("cannot start the server of this machine yet: %s", self._error)

    def _watch(self, process: "subprocess.Popen[bytes]") -> None:
        """Returns when the server has ended. Kills one that does not answer."""
        silent_probes = 0
        ended = threading.Thread(target=process.wait, daemon=True)
        ended.start()
        while True:
            ended.join(PROBE_SECONDS)
            if not ended.is_alive():
                return
            silent_probes = 0 if self._answers() else silent_probes + 1
            if silent_probes == _SILENT_PROBES:
                logger.warning("the server of this machine does not answer, and gets SIGKILL")
                process.kill()

    def _answers(self) -> bool:
        try:
            with Client(
                self._tcp_address,
                connect_timeout=PROBE_SECONDS,
                token=self.token,
                shared_memory=False,
            ) as client:
                client.ping(PROBE_SECONDS)
        except errors.Error as error:
            return not isinstance(error, (errors.Unreachable, errors.DeadlineExceeded))
        return True

    def _try_start(self, port: int) -> None:
        try:
            self._start(port)
        except OSError as error:
            self._error = error
            # A training must not fail because of the address of its dashboard.
            if self._admin != _ANY_LOCAL_PORT and (reason := _why_unusable(self._admin)):
                logger.warning("cannot show the dashboard at %s: %s", self._admin, reason)
                self._admin = _ANY_LOCAL_PORT
                self._try_start(port)
        else:
            self.port, self._error = port, None

    def _start(self, port: int) -> None:
        port_file, log = self._directory / "ports", self._directory / "log"
        self._directory.mkdir(0o700, exist_ok=True)
        if self._directory.lstat().st_uid != os.geteuid():
            raise PermissionError(f"'{self._directory}' belongs to another user now")
        port_file.unlink(missing_ok=True)
        token_key = base64.urlsafe_b64encode(self._keys.token_key).rstrip(b"=")
        _write_secret(self._directory / "identity.seed", self._keys.tls_seed)
        _write_secret(self._directory / "root.token", b"gf1,key=%s\n" % token_key)
        command = dying_with_parent(
            self._gradfoldd,
            *(f"--listen={addresses.joined(interface, port)}" for interface in self._interfaces),
            f"--unix={self._socket or 'off'}",
            f"--admin={self._admin}",
            f"--identity={self._directory}",
            f"--port-file={port_file}",
            "--local=token",
            "--state-dir=off",
            "--log-level=error",
        )
        # The user's variables for gradfoldd are meant for a dedicated server.
        variables = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("GRADFOLDD_") and name != "NOTIFY_SOCKET"
        }
        if (threads := os.environ.get(env.THREADS, "")).isdecimal() and 1 <= int(threads) <= 16:
            variables["GRADFOLDD_IO_THREADS"] = threads
        with open(log, "wb") as file:
            self._process = process = subprocess.Popen(
                command,
                env=variables | {"GRADFOLDD_ADMIN_KEY": self._dashboard_key},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,  # Ctrl-C must not reach the server
            )
        deadline = time.monotonic() + _START_SECONDS
        while not port_file.exists():
            if process.poll() is not None or time.monotonic() > deadline:
                process.kill()
                process.wait()
                last_words = log.read_text(errors="replace").split()[-40:]
                raise OSError(" ".join(last_words) or "gradfoldd did not start")
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0.01)
        listeners = dict(line.split(" ", 1) for line in port_file.read_text().splitlines())
        self._admin = listeners["admin"]  # a restarted server keeps the address
        host, port = addresses.split(self._admin)
        host = {"0.0.0.0": addresses.LOOPBACK, "::": "::1"}.get(host, host)
        self.dashboard = f"http://{addresses.joined(host, port)}/{self._dashboard_key}/"


def _write_secret(path: Path, content: bytes) -> None:
    path.touch(0o600)
    path.write_bytes(content)


def _why_unusable(address: str) -> str | None:
    """Returns why no server can listen on the address, or None if one can."""
    host, port = addresses.split(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, port), family=family).close()
    except OSError as error:
        return os.strerror(error.errno or 0)
    return None


def _free_port() -> int:
    """Returns an unused TCP port.

    With port 0, gradfoldd would choose different ports for IPv4 and IPv6.
    """
    with socket.socket() as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def find_gradfoldd() -> str | None:
    directories = [sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)]
    return shutil.which("gradfoldd", path=os.pathsep.join(directories))
