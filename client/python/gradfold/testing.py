"""Starts a real gradfoldd for a test. The guide is "Test your code against a server".

    with gradfold.testing.server() as server, gradfold.connect(server.address) as client:
        assert client.jobs() == []

With pytest, the fixture `gradfold_server` gives each test such a server.
"""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from gradfold._util import addresses, env
from gradfold._util.server_process import ServerProcess, read_addresses

__all__ = ["Server", "server"]

_START_SECONDS = 60
_STOP_SECONDS = 15
_POLL_SECONDS = 0.001
_FREE_PORT = "127.0.0.1:0"
_LOOPBACK_OF_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}

# The variables that configure real servers and clients, besides those that begin with GRADFOLDD_.
# server/run_command.c has the same list.
_HIDDEN_VARIABLES = (
    *env.CREDENTIALS,
    env.CHECKPOINT_DIR,
    env.SECRET,
    env.SERVER,
    "GRADFOLD_SERVER_PID",
    "NOTIFY_SOCKET",
    "STATE_DIRECTORY",
    "WATCHDOG_USEC",
)

# The keeper cleans up if the test's process is killed. Each line of its input is the server's
# process id, or is empty while no server runs. The input ends with the test's process.
# PR_SET_PDEATHSIG cannot do this: it would kill the server when the starting *thread* ends.
_KEEPER_SCRIPT = """
trap '' HUP INT TERM
pid=
while read -r line; do pid=$line; done
[ -z "$pid" ] || kill -KILL "$pid"
rm -rf "$1" || { sleep 1; rm -rf "$1"; }
"""

# The server's process tells the keeper its id by itself, so the keeper learns it even if the test's
# process is killed just after the fork.
_LAUNCH_SCRIPT = 'echo $$ && exec "$@" >&2'


class Server:
    """A gradfoldd that belongs to one test. `server()` creates it.

    Attributes:
        address: The address for `gradfold.connect()`, such as "127.0.0.1:40123".
        admin_address: The extra address for HTTP, or None with `admin="off"`.
        token: The root token, which TCP clients need, or None if the server has no credentials.
            It has them with `local="token"`, or if other machines can reach it.
    """

    def __init__(self) -> None:
        self.address = ""
        self.admin_address: str | None = None
        self.token: str | None = None
        self._owner_pid = os.getpid()
        self._process: subprocess.Popen[bytes] | None = None
        self._port_holders: list[socket.socket] = []
        self._final_log: str | None = None  # the log after the end of the `with` block

    @property
    def pid(self) -> int:
        """The process id of the latest start. Send it SIGSTOP to test a server that hangs."""
        assert self._process is not None
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        """None while the server runs. Otherwise its exit status, or -N after the signal N."""
        assert self._process is not None
        if self._process.returncode is None and os.getpid() == self._owner_pid:
            if self._process.poll() is not None:
                self._forget_pid()
        return self._process.returncode

    def log(self) -> str:
        """Returns what the server has logged in all its starts, also after the `with` block."""
        if self._final_log is not None:
            return self._final_log
        return (self._directory / "log").read_text("utf-8", errors="replace")

    def kill(self) -> None:
        """Kills the server with SIGKILL, if it runs, and waits for its end.

        Until `start()`, connections are refused, and no other program can take the server's ports.

        Raises:
            RuntimeError: The `with` block has ended, or belongs to the parent of this process.
        """
        self._check_usable("kill")
        if self._process is not None and self.returncode is None:
            self._process.kill()
            self._process.wait()
            self._forget_pid()

    def start(self) -> None:
        """Starts a killed server again, with its jobs and its addresses. Returns when it is ready.

        Raises:
            RuntimeError: The server cannot start, and the message contains its log. Or the server
                is running, or the `with` block has ended or belongs to the parent of this process.
        """
        self._check_usable("start")
        if self._process is not None and self.returncode is None:
            raise RuntimeError("cannot start gradfoldd: it is running. Call kill() first")
        self._port_file.unlink(missing_ok=True)
        self._share_ports(True)
        try:
            with open(self._directory / "log", "ab") as log:
                self._process = ServerProcess(
                    self._options,
                    _is_hidden,
                    ["/bin/sh", "-c", _LAUNCH_SCRIPT, "sh"],
                    stdout=self._keeper_pipe,
                    stderr=log,
                )
            self._wait_until_ready()
        except BaseException:
            self.kill()
            raise
        finally:
            self._share_ports(False)
        self._read_addresses()
        with contextlib.suppress(FileNotFoundError):
            self.token = (self._identity / "root.token").read_text("ascii").strip()

    def _check_usable(self, action: str) -> None:
        if os.getpid() != self._owner_pid:
            raise RuntimeError(f"cannot {action} gradfoldd: it belongs to the parent process")
        if self._final_log is not None:
            raise RuntimeError(f"cannot {action} gradfoldd: its `with` block has ended")

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + _START_SECONDS
        while not self._port_file.exists():
            if self.returncode is not None:
                reason = f"it has ended with status {self.returncode}"
            elif time.monotonic() > deadline:
                reason = f"it is not ready after {_START_SECONDS} s"
            else:
                time.sleep(_POLL_SECONDS)
                continue
            raise RuntimeError(f"cannot start gradfoldd: {reason}. Its log:\n{self.log()}")

    def _read_addresses(self) -> None:
        listen, admin, unix = read_addresses(self._port_file)
        self.address = _connectable(listen[0]) if listen else unix or ""
        self.admin_address = admin and _connectable(admin)

    def _reserve(self, address: str) -> str:
        """Binds a socket that does not listen, and returns the address with that socket's port.

        The kernel gives a port that is merely free to any bind() to port 0, and to any connect().
        An address that cannot be bound is returned unchanged, so that the server explains why.
        """
        try:
            host, port = addresses.split(address)
            if not host or ":" not in address:
                return address
            holder = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
            self._port_holders.append(holder)
            if ":" in host:
                holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, True)
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
            holder.bind((host, port))
        except OSError, ValueError:
            return address
        return addresses.joined(host, holder.getsockname()[1])

    def _share_ports(self, is_shared: bool) -> None:
        """A server can listen beside a bound socket only while that socket has SO_REUSEADDR."""
        for holder in self._port_holders:
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_shared)

    def _forget_pid(self) -> None:
        """The keeper must not kill a later process that gets the id of the ended server."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._keeper_pipe, b"\n")

    def _open(self, options: Mapping[str, object], cleanup: contextlib.ExitStack) -> None:
        """Prepares the first start. `cleanup` gets the steps that undo this."""
        self._directory = addresses.directory_for_socket("gradfold-test-")
        try:
            self._start_keeper(cleanup)
        finally:  # the directory is removed while the keeper is still there
            cleanup.callback(shutil.rmtree, self._directory, ignore_errors=True)
        (self._directory / "log").touch()

        # The reserved port is not 0, so the server has its default state, below the identity.
        texts = {
            "listen": _FREE_PORT,
            "admin": _FREE_PORT,
            "identity": str(self._directory / "identity"),
            "port-file": str(self._directory / "ports"),
            "unix": str(self._directory / "socket"),
        }
        for name, value in options.items():
            if value is not None:
                texts[name.replace("_", "-")] = _option_text(value)
        for name in ("listen", "admin"):
            texts[name] = ",".join(self._reserve(address) for address in texts[name].split(","))
        self._identity = Path(texts["identity"])
        self._port_file = Path(texts["port-file"])
        self._options: dict[str, str | None] = {**texts}
        if "state-dir" not in texts:  # that state must survive only a kill
            self._options["no-sync"] = None
        cleanup.callback(self._stop)

    def _start_keeper(self, cleanup: contextlib.ExitStack) -> None:
        keeper_input, self._keeper_pipe = os.pipe()
        _open_servers.add(self)
        cleanup.callback(self._close_descriptors)
        try:
            keeper = subprocess.Popen(
                ["/bin/sh", "-c", _KEEPER_SCRIPT, "gradfold-keeper", self._directory],
                stdin=keeper_input,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={"PATH": os.pathsep.join([os.defpath, *os.get_exec_path()])},
                start_new_session=True,  # it must survive a kill of the test's process group
            )
        finally:
            os.close(keeper_input)
        # A child that C code has forked may still hold the pipe, so its end cannot be awaited.
        cleanup.callback(keeper.wait)
        cleanup.callback(keeper.kill)

    def _stop(self) -> None:
        try:
            if self._process is not None and self.returncode is None:
                # The test may have paused the server. stop_server() in server/run_command.c gives
                # the reason for this order.
                self._process.send_signal(signal.SIGCONT)
                self._process.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(_STOP_SECONDS)
        finally:
            self.kill()
            self._final_log = self.log()

    def _close_descriptors(self) -> None:
        _open_servers.discard(self)
        os.close(self._keeper_pipe)
        for holder in self._port_holders:
            holder.close()


@contextlib.contextmanager
def server(**options: object) -> Iterator[Server]:
    """Runs a new gradfoldd during a `with` block, which begins when the server is ready.

    The server has free ports, and keeps its files in a temporary directory. It ignores the home
    directory and all `GRADFOLDD_*` variables. The process and the directory are removed at the end
    of the block, and also if this process is killed. A forked child may use the server, and its
    exit does not stop it.

    Args:
        **options: Options of gradfoldd, with `_` in place of `-`. For example, `idle_timeout="1s"`
            is `--idle-timeout=1s`. True is "on", False is "off", and None keeps the default.

    Returns:
        A context manager that gives the running server.

    Raises:
        FileNotFoundError: gradfoldd is not installed.
        RuntimeError: The server cannot start. The message contains its log.
    """
    new_server = Server()
    cleanup = contextlib.ExitStack()
    try:
        new_server._open(options, cleanup)
        new_server.start()
        yield new_server
    finally:
        if os.getpid() == new_server._owner_pid:
            cleanup.close()


def _is_hidden(variable: str) -> bool:
    return variable.startswith("GRADFOLDD_") or variable in _HIDDEN_VARIABLES


def _option_text(value: object) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value)


def _connectable(address: str) -> str:
    host, port = addresses.split(address)
    return addresses.joined(_LOOPBACK_OF_WILDCARD.get(host, host), port)


def _release_in_child() -> None:
    """A forked child that held a keeper's pipe would keep the server alive after its parent."""
    for inherited in list(_open_servers):
        inherited._close_descriptors()


_open_servers: set[Server] = set()
os.register_at_fork(after_in_child=_release_in_child)
