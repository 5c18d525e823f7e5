"""Runs on a host for as long as its ssh connection lasts, and answers the starting machine.

~/gradfold-runs/NAME/            the working directory of a run
~/gradfold-runs/.NAME@HOST.json  the files that were sent or fetched, and the current start

With --host-dir, that directory takes the place of `~`.
"""

import argparse
import contextlib
import fcntl
import functools
import itertools
import json
import os
import pwd
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gradfold._hosts import project
from gradfold._hosts.protocol import (
    Channel,
    Entries,
    Entry,
    copy_file,
    digest_at,
    entries_from,
    free_name,
    prefixes_of,
)
from gradfold._hosts.ssh import in_threads
from gradfold._runs import crontab, daemon
from gradfold._runs.reports import runs_of_this_machine
from gradfold._runs.run_directory import AGENT_VARIABLE, Cursor, RunDirectory, read_log
from gradfold._runs.tunnels import LOOPBACK, Peer, Plan, Tunnels
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus

_POLL_SECONDS = 0.1
_HEARTBEAT_SECONDS = 2.0  # a write shows that the starting machine has gone
_CONNECT_SECONDS = 3.0
_DEFAULT_PORT = 7433
_LOGIN_SECONDS = 15.0
_MAX_OUTSIDE_FILES = 50_000  # most files that are examined below one path


class RemoteServer:
    """Serves the starting machine's requests on a host.

    Each public method is a request, and gets that request's fields.
    """

    def __init__(self, channel: Channel, directory: Path) -> None:
        self._channel, self._run = channel, RunDirectory.of(directory.name)
        self._directory, self._tunnels = directory, Tunnels(self._run.directory)
        self._state_file = self._directory.with_name(f".{self._run.directory.name}.json")
        self._state: dict[str, Any] = {"start_id": "", "cursor": [0, 0], "known": {}, "sent": []}
        if self._directory.exists():
            with contextlib.suppress(OSError, ValueError):
                self._state |= json.loads(self._state_file.read_bytes())
        self._state.setdefault("disk", secrets.token_hex(8))  # a lost disk takes this id along
        self._state.setdefault("begun_ns", time.time_ns())
        self._output_list = self._state_file.with_suffix(".outputs")
        self._export: tempfile.TemporaryDirectory[str] | None = None
        # The files as the starting machine has seen them.
        self._known = entries_from(self._state["known"])
        self._renamed: dict[str, str] = {}  # the new paths of what was in the way of a sent file
        self._listener: socket.socket | None = None

    def _save(self) -> None:
        state = json.dumps(self._state | {"known": self._known})
        RunDirectory(self._state_file.parent).write(self._state_file, state)

    def _gradfold(
        self, *words: str, variables: dict[str, str] | None = None
    ) -> "subprocess.CompletedProcess[str]":
        script = Path(__file__).parents[3] / "bin/gradfold"
        return subprocess.run(
            [sys.executable, script, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            cwd=self._directory if self._directory.exists() else "/",
            env=os.environ | (variables or {}) | {AGENT_VARIABLE: "1"},
        )

    def hello(self) -> dict[str, Any]:
        has_run = self._run.is_alive or self._run.exit_status.exists()
        status = None if self._run.is_alive else self._exit_status()
        return {"start_id": self._state["start_id"] if has_run else "", "status": status}

    def _exit_status(self) -> int:
        return int(_text_of(self._run.exit_status) or ExitStatus.INTERRUPTED)

    # -- Files ------------------------------------------------------------------------------------

    def receive_files(self, files: dict[str, list[Any]]) -> None:
        """A file that the script has changed stays.

        If the user has changed it, too, and it was not fetched, it gets a different name.
        """
        directory, entries, missing = self._directory, entries_from(files), {}
        directory.mkdir(parents=True, exist_ok=True)
        for path in set(self._state["sent"]) - entries.keys():
            is_unchanged = Entry.of(directory / path) == self._known.pop(path, None)
            if is_unchanged and not self._obstacle_above(path):
                (directory / path).unlink(missing_ok=True)
        others = [path for path in directory.parent.iterdir() if path.is_dir()]
        for path, entry in entries.items():
            present = Entry.of(directory / path)
            if present == entry or (present and self._known.get(path) == entry):
                continue
            if obstacle := self._obstacle_above(path):
                self._move_aside(obstacle, entries)
            elif os.path.lexists(directory / path) and not (
                present and present == self._known.get(path)
            ):
                self._move_aside(path, entries)
            if source := next((o / path for o in others if Entry.of(o / path) == entry), None):
                copy_file(source, directory / path, entry)
            else:
                missing[path] = entry
        self._channel.send({"result": {"missing": missing, "renamed": self._renamed}})
        for path, entry in missing.items():
            with self._channel.receiving(directory / path, entry) as partial:
                partial.replace(directory / path)
        self._known |= entries
        self._state["sent"] = list(entries)
        self._save()

    def _obstacle_above(self, path: str) -> str | None:
        """Returns a parent that is no directory, or a link that leaves the working directory."""
        for parent in prefixes_of(path)[:-1]:
            local = self._directory / parent
            if os.path.lexists(local) and (not local.is_dir() or self._leads_outside(parent)):
                return parent
        return None

    def _move_aside(self, path: str, sent: Entries) -> None:
        planned = {prefix for other in sent for prefix in prefixes_of(other)}
        self._renamed[path] = free_name(self._directory, f"{path}.earlier", planned)
        (self._directory / path).rename(self._directory / self._renamed[path])

    def lacking(self, paths: list[str]) -> list[str]:
        return [path for path in paths if not (self._directory / path).exists()]

    def results(self) -> Entries:
        """Returns the files and links that the script has written since the last fetch, and the
        links to other directories, through which it may have written."""
        entries = {path: Entry.of(self._directory / path) for path in project.walk(self._directory)}
        return {
            path: entry
            for path, entry in entries.items()
            if entry and ".set-aside-" not in path
            if entry != self._known.get(path) or (entry.link and self._leads_outside(path))
        }

    def _leads_outside(self, link: str) -> bool:
        target = (self._directory / link).resolve()
        return target.is_dir() and not target.is_relative_to(self._directory.resolve())

    def finished_results(self, seconds: float) -> Entries:
        """Returns the results that have not changed for so long."""
        limit_ns = time.time_ns() - int(seconds * 1e9)
        return {
            path: entry for path, entry in self.results().items() if entry.modified_ns < limit_ns
        }

    def disk(self) -> str:
        return str(self._state["disk"])

    def written_outside(self, paths: list[str]) -> dict[str, int]:
        """Returns how many bytes are newer than the run, below each path outside of the project.

        The paths of a Trainer or of Lightning count, too.
        """
        sizes: dict[str, int] = {}
        for name in {*paths, *_text_of(self._output_list).splitlines()}:
            top = (self._directory / os.path.expanduser(name)).resolve()
            is_virtual = top.parts[1:2] in (("dev",), ("proc",), ("sys",))
            is_around = self._directory.resolve().is_relative_to(top)
            if is_virtual or is_around or top.is_relative_to(self._directory.resolve()):
                continue
            below = (Path(parent, file) for parent, _, files in os.walk(top) for file in files)
            for path in (top, *itertools.islice(below, _MAX_OUTSIDE_FILES)):
                with contextlib.suppress(OSError):
                    entry = Entry.of(path)
                    if entry and entry.modified_ns > self._state["begun_ns"]:
                        sizes[str(top)] = sizes.get(str(top), 0) + entry.size
        return sizes

    def export(self, name: str, options: list[str], run_options: list[str]) -> dict[str, Any]:
        """Runs `gradfold export` into a temporary directory, for send_export()."""
        self._export = tempfile.TemporaryDirectory(prefix=".export-", dir=self._directory.parent)
        folder = Path(self._export.name)
        parser = argparse.ArgumentParser(allow_abbrev=False)
        parser.add_argument("--checkpoint-dir", "--checkpoint_dir")
        if root := parser.parse_known_args(run_options)[0].checkpoint_dir:
            options = [*options, "--checkpoint-dir", root]
        done = self._gradfold("export", self._run.name, "-o", str(folder / name), *options)
        files = {path: Entry.of(folder / path) for path in project.walk(folder)}
        output = done.stderr.replace(f"{folder}/", "")
        return {"status": done.returncode, "output": output, "files": files}

    def send_export(self, files: dict[str, list[Any]]) -> None:
        assert self._export
        self._channel.send({"result": None})
        with self._export as folder:
            self._channel.send_files(Path(folder), entries_from(files))

    def digests(self, paths: list[str]) -> dict[str, str]:
        return {path: digest_at(self._directory / path) for path in paths}

    def send_results(self, files: dict[str, list[Any]]) -> None:
        self._channel.send({"result": None})
        self._channel.send_files(self._directory, entries_from(files))

    def forget_results(self, files: dict[str, list[Any]]) -> None:
        self._known |= entries_from(files)
        self._save()

    # -- Ports ------------------------------------------------------------------------------------

    def listen(self, port: int, greeting: str) -> dict[str, Any]:
        """Stands in for the launcher's server. port 0: the usual one, or else any"""
        for candidate in [port] if port else [_DEFAULT_PORT, 0]:
            with contextlib.suppress(OSError):
                self._listener = listener = _listening(candidate)
                threading.Thread(target=_greet, args=(listener, greeting), daemon=True).start()
                return {"port": listener.getsockname()[1], "addresses": _own_addresses()}
        raise OSError(f"cannot listen on port {port}, which is in use. Choose a different --listen")

    def stop_listening(self) -> None:
        if self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()

    def probe(self, targets: list[list[Any]]) -> list[str | None]:
        """Takes addresses, a port and a greeting for each host. Returns the first that works."""
        tries = [
            zip(addresses, in_threads(functools.partial(_greeting_at, port=port), addresses))
            for addresses, port, _ in targets
        ]
        return [
            next((address for address, future in futures if future.result() == greeting), None)
            for futures, (_, _, greeting) in zip(tries, targets)
        ]

    # -- Tunnels ----------------------------------------------------------------------------------

    def are_free(self, ports: list[int]) -> bool:
        try:
            for port in ports:
                _listening(port).close()
        except OSError:
            return False
        return True

    def describe_sshd(self) -> dict[str, Any]:
        """Returns no host key if the starting machine is this host, and has not used ssh."""
        if not shutil.which("ssh"):
            raise OSError("cannot find ssh for the tunnels. Install OpenSSH's client on this host")
        address, port = os.environ.get("SSH_CONNECTION", "- - localhost 22").split()[2:4]
        scan = subprocess.run(["ssh-keyscan", "-p", port, address], capture_output=True, text=True)
        keys = [line.partition(" ")[2] for line in scan.stdout.splitlines() if line[:1] != "#"]
        user = pwd.getpwuid(os.geteuid()).pw_name
        return {
            "user": user,
            "port": int(port),
            "addresses": _own_addresses(),
            "host_keys": sorted(keys),
        }

    def install_tunnels(self, plan: Plan) -> None:
        self._run.create()
        self._tunnels.install(plan)

    def update_tunnels(self, peers: dict[str, Peer]) -> None:
        if self._run.start.exists() and (plan := self._tunnels.read()):
            self._tunnels.install(plan | {"peers": peers})

    def remove_tunnels(self) -> None:
        self._tunnels.remove()

    def probe_tunnels(self, targets: dict[str, list[Any]]) -> dict[str, Peer | str]:
        """Takes ways to log in and a greeting for each host. Returns the first way that works, or
        the error of the first one."""
        tries = {
            name: in_threads(self._greeting_over_ssh, ways) for name, (ways, _) in targets.items()
        }
        answers: dict[str, Peer | str] = {}
        for name, (ways, greeting) in targets.items():
            good = (way for way, future in zip(ways, tries[name]) if future.result() == greeting)
            answers[name] = next(good, None) or tries[name][0].result()
        return answers

    def _greeting_over_ssh(self, peer: Peer) -> str:
        """Returns the last words of ssh if no greeting comes."""
        command = self._tunnels.ssh_command(peer, "-W", f"{LOOPBACK}:{peer['port']}")
        try:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_LOGIN_SECONDS
            )
        except subprocess.TimeoutExpired:
            return "ssh does not answer"
        return " ".join((done.stdout or done.stderr).decode(errors="replace").split()[-30:])

    # -- The launcher -----------------------------------------------------------------------------

    def start(self, start_id: str, arguments: list[str], variables: dict[str, str]) -> list[Any]:
        """Returns the exit status and the output of `gradfold run --detach`."""
        with contextlib.suppress(FileNotFoundError):
            status = self._run.output.stat()
            self._state["cursor"] = [status.st_ino, status.st_size]
        self._state["start_id"] = start_id
        self._save()
        variables = variables | {
            "PWD": str(self._directory),
            env.OUTPUT_LIST: str(self._output_list),
        }
        if self._tunnels.read():  # the other hosts' servers then have addresses of this machine
            variables[env.LOSSLESS] = os.environ.get(env.LOSSLESS, "tunnel")
        threading.Thread(target=os.sync, daemon=True).start()  # the files must survive a power cut
        with self._taking_turns():
            done = self._gradfold("run", "--detach", *arguments, variables=variables)
        covers_reboots = crontab.has_daemon() and bool(shutil.which("crontab"))
        return [done.returncode, done.stderr, covers_reboots]

    def stop(self, is_for_job: bool = True) -> str:
        """Returns why the stop has failed, or ""."""
        with self._taking_turns():
            if self._run.is_alive:
                words = [] if is_for_job else ["--this-machine"]
                done = self._gradfold("stop", *words, self._run.name)
                if done.returncode:
                    last_line = done.stderr.strip().rpartition("\n")[2]
                    return last_line or f"`gradfold stop` has exited with {done.returncode}"
            self._tunnels.remove()
            if self._run.unsaved.exists():  # the stop of another host has come first
                return "the newest steps may be on no disk. `gradfold logs` tells why"
        return ""

    @contextlib.contextmanager
    def _taking_turns(self) -> Iterator[None]:
        """Holds the run's lock.

        A run that another agent is starting is not alive yet, and a stop would miss it.
        """
        self._directory.parent.mkdir(parents=True, exist_ok=True)
        with open(self._state_file.with_suffix(".lock"), "a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def reports(self) -> list[dict[str, Any]]:
        return [run for run in runs_of_this_machine() if run.get("name") == self._run.name]

    def log(self, has_only_events: bool) -> str:
        return self._gradfold(
            "logs", *(["--events"] if has_only_events else []), self._run.name
        ).stdout

    def follow(self, cursor: Cursor | None, last_bytes: int) -> dict[str, Any]:
        """Sends the output until the run has ended on this host. Without a cursor, it begins with
        at most `last_bytes` of the current start."""
        run, send_time = self._run, 0.0
        if cursor is None:
            cursor = self._first_cursor(last_bytes)
        while True:
            is_alive = run.is_running
            if not is_alive and run.start.exists() and run.script.exists():  # after a reboot
                daemon.start_daemon(run, subprocess.DEVNULL)
                is_alive = True
                time.sleep(1)
            text, cursor = self._read_output(cursor)
            if text or time.monotonic() > send_time + _HEARTBEAT_SECONDS:
                news: dict[str, Any] = {
                    "text": text,
                    "cursor": cursor,
                    "dashboard": _text_of(run.dashboard),
                }
                news["rank"] = self.last_attempt().get("rank")
                self._channel.send({"news": news})
                send_time = time.monotonic()
            if not (text or is_alive):
                return {"status": self._exit_status(), "last": self.last_attempt()}
            time.sleep(0 if text else _POLL_SECONDS)

    def last_attempt(self) -> dict[str, Any]:
        unfinished = _text_of(self._run.attempt)
        if not unfinished and (finished := _text_of(self._run.success)):
            return {**json.loads(finished), "has_succeeded": True}
        return dict(json.loads(unfinished or "{}"))

    def _first_cursor(self, last_bytes: int) -> Cursor:
        inode, offset = self._state["cursor"]
        with contextlib.suppress(FileNotFoundError), open(self._run.output, "rb") as file:
            status = os.fstat(file.fileno())
            offset = offset if status.st_ino == inode else 0
            if status.st_size - last_bytes > offset:
                file.seek(status.st_size - last_bytes)
                offset = file.tell() + len(file.readline())
            return [status.st_ino, offset]
        return [0, 0]

    def _read_output(self, cursor: Cursor) -> tuple[str, Cursor]:
        data, cursor = read_log(self._run.output, cursor)
        return data.decode(errors="replace"), cursor


def _text_of(path: Path) -> str:
    try:
        return path.read_text()
    except FileNotFoundError:
        return ""


def _listening(port: int) -> socket.socket:
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


def _greet(listener: socket.socket, greeting: str) -> None:
    while listener.fileno() >= 0:
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            connection.sendall(greeting.encode())


def _greeting_at(address: str, port: int) -> str:
    try:
        with socket.create_connection((address, port), _CONNECT_SECONDS) as connection:
            return connection.recv(256).decode(errors="replace")
    except (OSError, UnicodeError):
        return ""


def _own_addresses() -> list[str]:
    """The address at which ssh has arrived, and those of the interfaces."""
    addresses = os.environ.get("SSH_CONNECTION", "").split()[2:3]
    with contextlib.suppress(OSError):
        addresses += subprocess.run(
            ["hostname", "-I"], capture_output=True, text=True
        ).stdout.split()
    return addresses


def main() -> None:
    channel = Channel(sys.stdin.buffer, sys.stdout.buffer)
    agent = RemoteServer(channel, Path(sys.argv[1]))
    with contextlib.suppress(BrokenPipeError, EOFError):
        while True:
            name, fields = channel.receive()
            try:
                channel.send({"result": getattr(agent, name)(**fields)})
            except BrokenPipeError:
                raise
            except OSError as error:
                sys.exit(str(error))


if __name__ == "__main__":
    main()
