"""Machines with `gradfold run` that reach only the server, with TLS and a worker's token.

After network.connect_machines(), they also reach each other.

Each machine has its own network, host name and folder. A test disturbs a training like this:

    with Network(tmp_path, machines=3) as network:
        network.hold(10)                   # the program calls held.before(step) in each step
        network.run("job", PROGRAM)        # the text of train.py
        network.wait_until_held(10)
        network.machines[0].vanish()
        network.machines[1].wait_for("waiting for host0")
        network.machines[0].start()
        network.release(10)
        network.finish()                   # all commands end with status 0
        results = network.results()        # what each rank gave to held.result()

Needs root. All processes end with the tests, and their networks with them.
"""

import contextlib
import ctypes
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from harness import ROOT, SUPPORT, die_with_the_tests
from server import SCALE, wait_until

SERVER = "10.9.0.1"
SECRET = "the-secret-of-the-test-network"
SECONDS = 60 * SCALE  # the longest wait; a start imports PyTorch several times


def needs_launcher():
    """Skips the test if PyTorch is too old for `gradfold run`."""
    pytest.importorskip("torch")
    from gradfold.distributed import check_pytorch

    try:
        check_pytorch()
    except RuntimeError as error:
        pytest.skip(str(error))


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

    def wait_for(self, pattern):
        """Waits for output that comes after the last match, and returns the match."""

        def found():
            has_ended = self.process.poll() is not None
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
        """The process ids of the servers that threads of the command have started."""
        found = []
        for children in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                found += [
                    int(pid)
                    for pid in children.read_text("ascii").split()
                    if Path(f"/proc/{pid}/comm").read_text("ascii") == "gradfoldd\n"
                ]
        return found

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
        self._sockets = contextlib.ExitStack()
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

    def forward(self, port):
        """Like `ssh -L`: returns a port of the tests that leads to this host's loopback."""
        listener = self._sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._sockets.callback(listener.shutdown, socket.SHUT_RDWR)

        def copy(source, target):
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    target.sendall(data)
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)

        def accept():
            with open(f"/proc/{self.keeper.pid}/ns/net", "rb") as network:
                assert ctypes.CDLL(None).setns(network.fileno(), 0) == 0  # of this thread only
            with contextlib.suppress(OSError):
                while near := listener.accept()[0]:
                    far = socket.socket()
                    far.connect_ex(("127.0.0.1", port))
                    for ends in ((near, far), (far, near)):
                        threading.Thread(target=copy, args=ends, daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return listener.getsockname()[1]

    def close(self):
        self._sockets.close()
        self.kill()
        self.keeper.kill()
        self.keeper.wait()


class Machine(Host):
    def __init__(self, network, number):
        super().__init__(network.folder, f"host{number}")
        self._network, self._number, self.command = network, number, []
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

    def start(self, name=None):
        """Plugs the cable in, and runs the command. name: a new host name"""
        self.name = name or self.name
        self.shell(f"hostname {self.name}")
        self.cable("up")
        self.folder.mkdir(exist_ok=True)
        (self.folder / "train.py").write_text(self._network.program, "utf-8")
        self.execute(
            [*self.enter, *self.command],
            self.folder,
            {
                **environment(self.folder),
                **self._network.variables,
                "HELD_FOLDER": str(self._network.held),
            },
        )

    def set_address(self, last_byte):
        subnet = f"10.9.{self._number + 1}"
        self.address = f"{subnet}.{last_byte}"
        self.shell(
            f"ip address flush dev eth0; ip address add {self.address}/24 dev eth0\n"
            f"ip route replace 10.9.0.0/16 via {subnet}.1"
        )

    def cable(self, state):
        """state: "up" or "down" """
        self._network.server.shell(f"ip link set cable{self._number} {state}")

    def kill_worker(self):
        os.kill(self.workers()[0], signal.SIGKILL)

    def vanish(self):
        """The machine fails with its disk. No packet tells the server of it."""
        self.cable("down")
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def starts(self):
        """The number of this machine in each start so far."""
        return [int(rank) for rank in re.findall(r"this is machine (\d+)", self.output())]


class Network:
    """variables: more environment variables of the machines"""

    def __init__(self, folder, machines, start_server=True):
        needs_launcher()
        if subprocess.run(
            "unshare --net --uts ip link add type veth",
            shell=True,
            check=False,
            capture_output=True,
        ).returncode:
            pytest.skip("needs root and iproute2 to make networks")
        self.folder, self.held, self.program, self.variables = folder, folder / "held", "", {}
        self.held.mkdir()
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

    def run(
        self,
        job,
        program,
        *arguments,
        machines=None,
        processes=None,
        options=(),
        command=("train.py",),
    ):
        """Starts a training on all machines, and forgets the output of earlier ones.

        machines: the value of --nnodes;  processes: a number for each machine"""
        self.program = program
        self.variables["GRADFOLD_TOKEN"] = self.server.shell(
            f"gradfold token new --quiet --job {job}"
        ).strip()
        for path in self.held.glob("result.*"):
            path.unlink()
        for machine, count in zip(self.machines, processes or [1] * len(self.machines)):
            machine.clear()
            machine.command = [
                "gradfold",
                "run",
                "--server",
                SERVER,
                "--job",
                job,
                "--nnodes",
                str(machines or len(self.machines)),
                "--nproc-per-node",
                str(count),
                *options,
                *command,
                *arguments,
            ]
            machine.start()

    def join(self, program, *arguments, machines=None, options=()):
        """Like run(), but without a dedicated server. All machines get the same variable."""
        self.program = program
        self.connect_machines()
        self.list_all_hosts()
        for path in self.held.glob("result.*"):
            path.unlink()
        for machine in self.machines:
            machine.clear()
            nnodes = str(machines or len(self.machines))
            machine.command = [
                "gradfold",
                "run",
                "--nnodes",
                nnodes,
                *options,
                "train.py",
                *arguments,
            ]
            machine.start()

    def list_all_hosts(self):
        hosts = ",".join(machine.address for machine in self.machines)
        self.variables["GRADFOLD_JOIN"] = f"{SECRET}@{hosts}"

    def partition(self, first, second, action="add"):
        """Drops all packets between two machines, without a notice. The action "del" ends that."""
        for source, target in ((first, second), (second, first)):
            self.server.shell(
                f"ip rule {action} from {source.address} to {target.address} blackhole"
            )

    def hold(self, *steps):
        """The last rank will wait before these steps, and so the others in a collective."""
        for step in steps:
            (self.held / f"hold.{step}").touch()

    def wait_until_held(self, step):
        self.wait((self.held / f"reached.{step}").exists, f"step {step}")

    def release(self, step):
        (self.held / f"hold.{step}").unlink()
        (self.held / f"reached.{step}").unlink(missing_ok=True)

    def finish(self, machines=None):
        """Waits until the commands of all machines, or of the given ones, have ended well."""
        self.wait(
            lambda: all(one.process.poll() == 0 for one in machines or self.machines),
            "the end of the training",
        )

    def results(self):
        """{rank: text}"""
        return {
            int(path.suffix[1:]): path.read_text("utf-8") for path in self.held.glob("result.*")
        }

    def wait(self, condition, what):
        def has_failed():
            return any((one.process.poll() or 0) > 0 for one in self.machines)

        with contextlib.suppress(AssertionError):
            wait_until(lambda: condition() or has_failed(), what, SECONDS, 0.05)
        assert condition(), f"waited in vain for {what}\n{self.outputs()}"

    def outputs(self):
        hosts = [self.server, *self.machines]
        return "\n".join(f"-- {host.name}\n{host.output()[-4000:]}" for host in hosts)
