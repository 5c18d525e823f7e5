"""Starts a gradfoldd on free ports, waits for conditions, and stops it.

This is for tests of the server itself. A test that only needs a server, or kills and restarts one,
uses harness.checked_server()."""

import contextlib
import functools
import os
import signal
import subprocess
import tempfile
import time
import urllib.request

from ports import reserve_port

SCALE = max(1.0, float(os.environ.get("GRADFOLD_TEST_SCALE", "1")))
BIN = [os.environ.get("GRADFOLD_BIN", "")]  # set by tests/conftest.py
SANITIZER_WORDS = ("AddressSanitizer", "LeakSanitizer", "ThreadSanitizer", "runtime error:")
EXIT_SECONDS = 15 * SCALE


def binary():
    return os.path.join(BIN[0], "gradfoldd")


@functools.lru_cache(None)
def has_sanitizer(program):
    """True if the program was built with a sanitizer, whose allocator keeps freed memory."""
    with open(program, "rb") as file:
        code = file.read()
    return b"__asan_init" in code or b"__tsan_init" in code


def wait_until(condition, what, seconds=15 * SCALE, pause=0.01):
    """Waits until the condition returns a true value, and returns that value. Raises AssertionError
    with `what` after the deadline."""
    end = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > end:
            raise AssertionError(f"not within {seconds:g} s: {what}")
        time.sleep(pause)


def parse_address(text):
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def check_exit(code, log):
    if code != 0 or any(word in log for word in SANITIZER_WORDS):
        raise AssertionError(f"gradfoldd ended with {code}:\n{log[-6000:]}")


class Server:
    """A gradfoldd: `with Server("--threads", "2") as server:` starts it, and stops it at the
    end."""

    def __init__(
        self,
        *options,
        listen=("127.0.0.1:0",),
        unix=False,
        preexec=None,
        environment=None,
        program=None,
    ):
        self.folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.port_file = os.path.join(self.folder.name, "ports")
        self.log_path = os.path.join(self.folder.name, "log")
        self.command = [
            program or binary(),
            "--admin",
            "127.0.0.1:0",
            "--port-file",
            self.port_file,
        ]
        for address in listen:
            self.command += ["--listen", address]
        if unix:
            self.command += ["--unix", os.path.join(self.folder.name, "socket")]
        self.command += options
        self.preexec, self.environment = preexec, environment
        self.process, self.stopping, self.finished = None, False, False
        self.listeners, self.admin, self.unix = [], None, None

    def start(self):
        with open(self.log_path, "wb") as log:
            self.process = subprocess.Popen(
                self.command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=self.preexec,
                env={
                    name: value
                    for name, value in {
                        "GRADFOLDD_UNIX": "off",
                        **os.environ,
                        "XDG_STATE_HOME": self.folder.name,
                        **(self.environment or {}),
                    }.items()
                    if value is not None
                },
            )
        try:
            wait_until(self._ready, "the server's port file")
        except BaseException:
            self.kill()
            raise
        return self

    def _ready(self):
        if self.process.poll() is not None:
            raise AssertionError(f"gradfoldd ended with {self.process.returncode}:\n{self.log()}")
        try:
            with open(self.port_file, encoding="ascii") as file:
                lines = file.read().splitlines()
        except FileNotFoundError:
            return False
        found = [line.split() for line in lines]
        self.listeners = [parse_address(a) for kind, a in found if kind == "listen"]
        self.unix = next((a for kind, a in found if kind == "unix"), None)
        self.admin = next((parse_address(a) for kind, a in found if kind == "admin"), None)
        return self.listeners and self.admin

    @property
    def address(self):
        return self.listeners[0]

    def connect(self, listener=0):
        from wire import Connection  # only the tests of the protocol need protobuf

        return Connection(self.listeners[listener])

    def log(self):
        with open(self.log_path, encoding="utf-8", errors="replace") as file:
            return file.read()

    def http(self, path, timeout=10 * SCALE):
        """Returns the body of a page of the admin interface. Raises HTTPError for an error
        status."""
        url = f"http://{self.admin[0]}:{self.admin[1]}{path}"
        with urllib.request.urlopen(url, timeout=timeout) as answer:
            return answer.read().decode()

    def held(self):
        """Returns how many descriptors and shared mappings the process has. A leak would increase
        them."""
        with open(f"/proc/{self.process.pid}/maps", encoding="ascii") as file:
            mappings = sum("/memfd:" in line for line in file)
        return len(os.listdir(f"/proc/{self.process.pid}/fd")), mappings

    def memory_bytes(self):
        """Returns the resident memory of the process."""
        with open(f"/proc/{self.process.pid}/statm", encoding="ascii") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    @contextlib.contextmanager
    def paused(self):
        """No thread of the server runs during the block."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def terminate(self):
        self.stopping = True
        self.process.send_signal(signal.SIGTERM)

    def finish(self):
        """Waits for the end of the server. Its exit status must be 0, and no sanitizer may report
        an error."""
        if self.finished:
            return
        self.finished = True
        try:
            code = self.process.wait(EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise AssertionError(
                f"no exit within {EXIT_SECONDS:g} s:\n{self.log()[-3000:]}"
            ) from None
        self._keep_ports()
        log = self.log()
        self.folder.cleanup()
        check_exit(code, log)

    def stop(self):
        if self.process.poll() is None and not self.stopping:
            self.terminate()
        self.finish()

    def kill(self):
        if self.process and self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        self._keep_ports()

    def restart(self):
        """Kills the server, and starts it again on the same address."""
        self.kill()
        os.unlink(self.port_file)
        self.command[self.command.index("--listen") + 1] = "%s:%d" % self.address
        self.start()

    def _keep_ports(self):
        """The server may come back, and its clients may still try to connect."""
        for address in [*self.listeners, *filter(None, [self.admin])]:
            with contextlib.suppress(OSError):  # its successor is listening already
                reserve_port(*address)

    def __enter__(self):
        return self.start()

    def __exit__(self, kind, *_):
        if kind is None:
            self.stop()
        else:
            self.kill()
