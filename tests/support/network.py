"""Machines in network namespaces. Each has its own network, host name and folder.

They reach only the server's host. After network.connect_machines(), they also reach each other.

Needs root. All processes end with the tests, and their networks with them.
"""

import contextlib
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from harness import ROOT, SUPPORT, die_with_the_tests
from server import SCALE, wait_until

SERVER = "10.9.0.1"
SECONDS = 60 * SCALE  # the longest wait; a start imports PyTorch several times


def environment(home):
    """The variables of a user who has activated the Python of the tests."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != "VIRTUAL_ENV"
        and (name == "GRADFOLD_LIBRARY" or not name.startswith(("GRADFOLD", "XDG_")))
    }
    paths = [os.path.join(ROOT, "client/python"), SUPPORT, os.environ.get("PYTHONPATH")]
    programs = [os.environ["GRADFOLD_BIN"], os.path.dirname(sys.executable), os.environ["PATH"]]
    return {
        **inherited,
        "HOME": str(home),
        "TMPDIR": str(home),
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "PATH": os.pathsep.join(programs),
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }


class Command:
    """Commands that run one after the other, and append their output to one file."""

    def __init__(self, log):
        self.log, self.process, self._seen = Path(log), None, 0
        self.log.touch()

    def execute(self, words, folder, variables):
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                words,
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=die_with_the_tests,
            )

    def clear(self):
        self.log.write_bytes(b"")
        self._seen = 0

    def output(self):
        return self.log.read_text("utf-8", errors="replace")

    def has_ended(self):
        return self.process.poll() is not None

    def wait_for(self, pattern):
        """Waits for output that comes after the last match, and returns the match."""

        def found():
            has_ended = self.has_ended()
            match = re.compile(pattern).search(self.output(), self._seen)
            assert match or not has_ended, f"no '{pattern}' in:\n{self.output()}"
            return match

        try:
            match = wait_until(found, pattern, SECONDS, 0.05)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output()[-6000:]}") from None
        self._seen = match.end()
        return match

    def status(self):
        """Waits for the end of the command."""
        return self.process.wait(SECONDS)

    def workers(self):
        """The process ids of the children of the command, without its reaper."""
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        workers = []
        for child in children.read_text("ascii").split():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if b"leftovers.py" not in Path(f"/proc/{child}/cmdline").read_bytes():
                    workers.append(int(child))
        return workers

    def servers(self):
        """The process ids of the servers that the command has started."""
        return [
            pid for pid in self.workers() if Path(f"/proc/{pid}/comm").read_text() == "gradfoldd\n"
        ]

    def kill(self):
        """Kills only the command. Its workers must die with it."""
        if self.process:
            self.process.kill()
            self.process.wait()


class Host(Command):
    """A network and a host name. A sleeping process keeps them."""

    def __init__(self, folder, name):
        super().__init__(folder / f"{name}.log")
        self.name, self.folder = name, folder / name
        self.folder.mkdir()
        self.keeper = subprocess.Popen(
            ["unshare", "--net", "--uts", "sleep", "1d"], preexec_fn=die_with_the_tests
        )
        comm = Path(f"/proc/{self.keeper.pid}/comm")
        wait_until(lambda: comm.read_text("ascii") == "sleep\n", "a new network")
        self.enter = ["nsenter", "--target", str(self.keeper.pid), "--net", "--uts"]
        self.shell(f"ip link set lo up && hostname {name}")

    def shell(self, text):
        """Returns the output of a short command."""
        return subprocess.run(
            [*self.enter, "bash", "-ec", text],
            env=environment(self.folder),
            check=True,
            stdout=subprocess.PIPE,
            text=True,
            timeout=SECONDS,
        ).stdout

    def close(self):
        self.kill()
        self.keeper.kill()
        self.keeper.wait()


class Machine(Host):
    def __init__(self, network, number):
        super().__init__(network.folder, f"host{number}")
        near, far = f"10.9.{number + 1}.1", f"10.9.{number + 1}.2"
        self.address = far
        network.server.shell(
            f"ip link add cable{number} type veth peer name eth0 netns {self.keeper.pid}\n"
            f"ip address add {near}/24 dev cable{number}; ip link set cable{number} up"
        )
        self.shell(
            f"ip address add {far}/24 dev eth0; ip link set eth0 up\n"
            f"ip route add {SERVER} via {near}"
        )  # and no route to the other machines


class Network:
    def __init__(self, folder, machines, start_server=True):
        if subprocess.run(
            "unshare --net --uts ip link add type veth",
            shell=True,
            check=False,
            capture_output=True,
        ).returncode:
            pytest.skip("needs root and iproute2 to make networks")
        self.folder = folder
        with contextlib.ExitStack() as stack:
            self.server = stack.enter_context(contextlib.closing(Host(folder, "server")))
            self.server.shell(f"ip address add {SERVER}/32 dev lo")
            self.machines = [
                stack.enter_context(contextlib.closing(Machine(self, number)))
                for number in range(machines)
            ]
            if start_server:
                self.start_server()
            self._stack = stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def start_server(self):
        """Also after `server.kill()`: the new server is empty, and has the old identity."""
        ports = self.server.folder / "ports"
        ports.unlink(missing_ok=True)
        self.server.execute(
            [
                *self.server.enter,
                "gradfoldd",
                "--listen",
                f"{SERVER}:7433",
                "--memory",
                "1GiB",
                "--state-dir=off",
                "--unix",
                "off",
                "--port-file",
                ports,
            ],
            self.server.folder,
            environment(self.server.folder),
        )
        wait_until(ports.exists, "the server's port file")

    def connect_machines(self):
        """The server's host becomes a router. A default route would make name lookups slow."""
        self.server.shell("echo 1 > /proc/sys/net/ipv4/ip_forward")
        for number, machine in enumerate(self.machines):
            machine.shell(f"ip route replace 10.9.0.0/16 via 10.9.{number + 1}.1")


def joining_words(machine):
    """Follows what `gradfold worker --listen` has told a log about adding a machine."""
    command = machine.wait_for(r"to add a machine, run `(gradfold line .*?)`")[1]
    return shlex.split(machine.shell(f"{command} --show-secret"))
