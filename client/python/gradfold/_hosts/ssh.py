"""Runs shell scripts on a host, with the system's ssh and the user's configuration.

A script travels on the standard input. So no login shell changes its quoting, and no command line
on either machine shows its secrets.
"""

import contextlib
import getpass
import logging
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import IO, TypeVar

logger = logging.getLogger("gradfold.hosts")

T = TypeVar("T")
Item = TypeVar("Item")

# Several hosts cannot ask at one terminal, so ssh must not ask for a password or about a key.
_OPTIONS = (
    "-T",
    "-oBatchMode=yes",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=5",
    "-oServerAliveCountMax=4",
    "-oRemoteCommand=none",
)
_READER = 'IFS= read -r script; eval "$(printf %b "$script")"'
_MARK = b"-- gradfold --\n"  # output before this mark comes from a login script
_NO_CONNECTION = 255  # the exit status of ssh itself
_END_SECONDS = 5.0
_ERROR_LINES = 30  # the last ones of a script that has failed


class HostError(Exception):
    """The text names the problem and its remedy, but not the host."""


class Unreachable(HostError):
    pass


class Session:
    """A running script. Call close() in any case."""

    def __init__(self, name: str, command: list[str], script: str) -> None:
        self._name, self._errors = name, tempfile.TemporaryFile()
        self._has_begun = False
        try:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                start_new_session=True,  # Ctrl-C must not end the connection that stops the run
            )
        except FileNotFoundError:
            raise HostError("cannot find ssh on this machine. Install OpenSSH's client") from None
        assert self._process.stdin and self._process.stdout
        self.input: IO[bytes] = self._process.stdin
        self.output: IO[bytes] = self._process.stdout
        text = f"set -e; cd; echo; echo '{_MARK.decode().strip()}'\n{script}"
        line = text.replace("\\", "\\\\").replace("\n", "\\n")
        with contextlib.suppress(BrokenPipeError):
            self.input.write(f"{line}\n".encode(errors="surrogateescape"))
            self.input.flush()
        self._has_begun = _MARK in iter(self.output.readline, b"")
        if not self._has_begun:
            raise self.failure()

    def wait(self) -> None:
        """Raises HostError unless the script has succeeded."""
        if self._process.wait() != 0:
            raise self.failure()

    def failure(self) -> HostError:
        """Ends the session, and returns why it has failed."""
        status = self._end()
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").strip().splitlines()
        text = " ".join(" ".join(lines[-12:]).split()).rstrip(".")
        if not self._has_begun:
            return Unreachable(
                f"cannot log in: {text or 'ssh has ended'}. `ssh {self._name} true` must reach the "
                "host, and must work without a question. If it asks for a password, "
                f"`ssh-copy-id {self._name}` installs your key"
            )
        if status == _NO_CONNECTION or status < 0:
            return Unreachable(f"the connection is lost: {text or 'ssh has ended'}")
        text = "\n".join(lines[-_ERROR_LINES:]).rstrip(".")
        return HostError(text or f"a command has ended with exit status {status}")

    def _end(self) -> int:
        for pipe in (self.input, self.output):
            with contextlib.suppress(OSError):
                pipe.close()
        try:
            return self._process.wait(_END_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            return self._process.wait()

    @property
    def is_over(self) -> bool:
        return self._process.poll() is not None

    def close(self) -> None:
        self._end()
        self._errors.close()


class Host:
    """A machine of --hosts.

    Attributes:
        name: As for ssh, such as "gpu1" or "me@10.0.0.7".
        address, port: Where ssh connects. Other hosts may need a different address.
        is_local: The host is this machine and this user, and so needs no ssh server.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        settings = _settings_of(name)
        self.address = settings.get("hostname", name.rpartition("@")[2])
        self.port = int(settings.get("port", "22"))
        is_direct = self.port == 22 and not ({"proxyjump", "proxycommand"} & settings.keys())
        is_own_name = self.address in ("localhost", socket.gethostname().lower())
        self.is_local = is_direct and is_own_name and settings.get("user", _user()) == _user()

    def start(self, script: str, forward: str = "") -> Session:
        """Raises HostError. forward: as for ssh's option -L"""
        if self.is_local:
            return Session(self.name, ["sh", "-c", _READER], script)
        ports = ["-oExitOnForwardFailure=yes", "-L", forward]
        options = [*_OPTIONS, *(ports if forward else ["-oClearAllForwardings=yes"])]
        return Session(self.name, ["ssh", *options, "--", self.name, f"sh -c '{_READER}'"], script)

    def run(self, script: str, chunks: Iterable[bytes] = ()) -> str:
        """Returns the script's output. Raises HostError. chunks: its standard input"""
        with contextlib.closing(self.start(script)) as session:
            with contextlib.suppress(BrokenPipeError):  # the exit status tells why
                for chunk in chunks:
                    session.input.write(chunk)
                session.input.close()
            output = session.output.read().decode(errors="replace")
            session.wait()
        return output


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container may have no entry for its user
        return ""


def _settings_of(name: str) -> dict[str, str]:
    try:
        done = subprocess.run(["ssh", "-G", "--", name], capture_output=True, text=True)
    except FileNotFoundError:
        return {}
    pairs = (line.partition(" ") for line in done.stdout.splitlines())
    return {key: value for key, _, value in pairs}


def log_problem(level: int, host: str, text: object) -> None:
    """Logs each line by itself. The errors of uv have many."""
    for line in str(text).splitlines():
        logger.log(level, "%s: %s", host, line)


def on_all(names: Sequence[str], function: Callable[[str], T]) -> dict[str, T]:
    """Calls the function for all hosts at once. Names each problem, and then raises HostError."""
    results: dict[str, T] = {}
    failures: dict[str, str] = {}
    for name, future in zip(names, in_threads(function, names)):
        try:
            results[name] = future.result()
        except (HostError, OSError) as error:
            first = next((host for host, text in failures.items() if text == str(error)), None)
            is_repeated = first is not None and "\n" in str(error)
            log_problem(logging.ERROR, name, f"the same as {first}" if is_repeated else error)
            failures[name] = str(error)
    if failures:
        raise HostError(f"cannot start, because of {', '.join(failures)}")
    return results


def in_threads(function: Callable[[Item], T], items: Iterable[Item]) -> "list[Future[T]]":
    """Calls the function for each item in a thread of its own.

    Unlike those of an executor, these threads do not delay the end after Ctrl-C.
    """

    def run(item: Item, future: "Future[T]") -> None:
        try:
            future.set_result(function(item))
        except Exception as error:
            future.set_exception(error)

    futures = []
    for item in items:
        futures.append(Future[T]())
        threading.Thread(target=run, args=(item, futures[-1]), daemon=True).start()
    return futures
