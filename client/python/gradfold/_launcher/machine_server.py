"""The server that a launcher runs on its machine, for one attempt of the job.

The server has new secrets and no state directory. If it ends, a thread starts it again with the
same port and secrets, and the workers repeat what it has lost.
"""

import contextlib
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from gradfold._client.client import narrow

logger = logging.getLogger(__name__)

_START_SECONDS = 30.0
_SOCKET_PATH_MAX = 107
_AGAIN_SECONDS = 0.5  # between the end of a server and the next attempt

_DIE_WITH_LAUNCHER = """import ctypes, os, sys
ctypes.CDLL(None).prctl(1, 9)
if os.getppid() == int(sys.argv[1]): os.execvp(sys.argv[2], sys.argv[2:])"""


def dying_with_launcher(*command: str) -> list[str]:
    """Returns arguments with which Python becomes the command. The kernel kills the command when
    the thread that has started it ends, also if the launcher is killed."""
    return ["-I", "-S", "-c", _DIE_WITH_LAUNCHER, str(os.getpid()), *command]


class MachineServer:
    """Starts gradfoldd, or raises OSError. `port` and `token` then let workers of the job connect.
    `unix` is the path of a socket for shared memory, or "" if $TMPDIR is too long for one.

    host: a numeric address, with brackets for IPv6;  port: 0 chooses a free one"""

    def __init__(self, gradfoldd: str, host: str, port: int, job: str) -> None:
        self._gradfoldd, self._host, self.port = gradfoldd, host, port
        self._temporary = tempfile.TemporaryDirectory(prefix="gradfold-run-")
        self._directory = Path(self._temporary.name).absolute()
        unix = str(self._directory / "socket")
        self.unix = unix if len(os.fsencode(unix)) <= _SOCKET_PATH_MAX else ""
        self._process: subprocess.Popen[bytes] | None = None
        self._error: OSError | None = None
        self._tried, self._closed = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._keep, daemon=True)
        self._thread.start()
        try:
            self._tried.wait()
            if self._error:
                raise self._error
            root = (self._directory / "root.token").read_text("ascii")
            self.token = narrow(root, job=job, role="worker")
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._closed.set()
        while self._thread.is_alive():
            if self._process:
                self._process.kill()
            self._thread.join(0.05)
        self._temporary.cleanup()

    def _keep(self) -> None:
        try:
            process = self._start()
        except OSError as error:
            self._error = error
            return
        finally:
            self._tried.set()
        while True:
            status = process.wait()
            if self._closed.is_set():
                return
            how = f"was killed by signal {-status}" if status < 0 else "has stopped"
            logger.warning("the server of this machine %s, and starts again", how)
            has_warned = False
            while not self._closed.wait(_AGAIN_SECONDS):
                try:
                    process = self._start()
                    break
                except OSError as error:
                    if not has_warned and not self._closed.is_set():
                        logger.warning("cannot start the server of this machine yet: %s", error)
                        has_warned = True

    def _start(self) -> "subprocess.Popen[bytes]":
        ports, log = self._directory / "ports", self._directory / "log"
        ports.unlink(missing_ok=True)
        command = dying_with_launcher(
            self._gradfoldd,
            "--listen",
            f"{self._host}:{self.port}",
            "--admin",
            "off",
            "--state-dir",
            "off",
            "--identity",
            str(self._directory),
            "--local",
            "token",
            "--port-file",
            str(ports),
            "--unix",
            self.unix or "off",
            "--log-level",
            "error",
        )
        # The variables of gradfoldd are meant for the main server, and may name its secrets.
        variables = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith("GRADFOLDD_") and name != "NOTIFY_SOCKET"
        }
        with open(log, "wb") as file:  # in a new session, Ctrl-C does not reach the server
            self._process = process = subprocess.Popen(
                [sys.executable, *command],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        end = time.monotonic() + _START_SECONDS
        while not ports.exists():
            if process.poll() is not None or time.monotonic() > end:
                process.kill()
                process.wait()
                raise OSError(
                    " ".join(log.read_text("utf-8", "replace").split()[-40:])
                    or "gradfoldd did not start"
                )
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0.01)
        addresses = dict(line.split(" ", 1) for line in ports.read_text("utf-8").splitlines())
        self.port = int(addresses["listen"].rpartition(":")[2])
        return process
