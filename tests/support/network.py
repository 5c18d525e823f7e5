"""Machines in network namespaces, for tests and for all benchmarks of a network.

Each machine has its own network, host name and folder, and one link to the server's host. After
`network.connect_machines()`, that host is also a router between the machines. A link can have a
rate, and the paths between machines can have a delay and lose packets.

Needs root and iproute2. All processes end with this one, and their networks with them.
"""

import contextlib
import ctypes
import dataclasses
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from harness import BUILD, ROOT, SUPPORT, die_with_the_tests
from server import SCALE, wait_until

SERVER = "10.9.0.1"
SECONDS = 60 * SCALE  # the longest wait; a start imports PyTorch several times

_SEGMENT_BYTES = 1514  # of a full TCP segment, with its headers
_SEGMENTS_MAX = 44  # in a packet of 64 kB
_DELAY_TABLE = 100  # the routing table that leads to the delay line


@dataclasses.dataclass(frozen=True)
class Paths:
    """The properties of all paths between two machines.

    Attributes:
        round_trip_ms: The delay of both directions together, without queues.
        loss_percent: The share of TCP segments that each direction loses.
        congestion_control: Of all connections, whatever a program asks for. Most Linux
            distributions use CUBIC.
    """

    round_trip_ms: float = 0
    loss_percent: float = 0
    congestion_control: str = "cubic"

    @staticmethod
    def add_options(parser):
        add = parser.add_argument
        add("--round-trip", type=float, default=0, metavar="MS", help="between two machines")
        add("--loss", type=float, default=0, metavar="PERCENT", help="of the TCP segments")
        add("--congestion-control", default="cubic", metavar="NAME", help="default: cubic")

    @classmethod
    def from_options(cls, options):
        return cls(options.round_trip, options.loss, options.congestion_control)


NEAR = Paths()


def address(machine_number):
    return f"10.9.{machine_number + 1}.2"


def can_make_networks():
    command = "unshare --net --uts ip link add type veth"
    return subprocess.run(command, shell=True, check=False, capture_output=True).returncode == 0


def environment(home):
    """The variables of a user who has activated the Python of the tests."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != "VIRTUAL_ENV"
        and (name == "GRADFOLD_LIBRARY" or not name.startswith(("GRADFOLD", "XDG_")))
    }
    paths = [os.path.join(ROOT, "client/python"), SUPPORT, os.environ.get("PYTHONPATH")]
    programs = [f"{BUILD}/bin", os.path.dirname(sys.executable), os.environ["PATH"]]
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

    def move_in(self):
        """Moves this process to the host's network."""
        with open(f"/proc/{self.keeper.pid}/ns/net", "rb") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0) != 0:
                raise PermissionError(f"cannot enter the network of '{self.name}'")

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
        self.number, self.address = number, address(number)
        self._router, self._cable, self._paths = network.server, f"cable{number}", network.paths
        self._gateway = f"10.9.{number + 1}.1"
        self._router.shell(
            f"ip link add {self._cable} type veth peer name eth0 netns {self.keeper.pid}\n"
            f"ip address add {self._gateway}/24 dev {self._cable}; ip link set {self._cable} up\n"
            f"ip rule add iif {self._cable} table {_DELAY_TABLE}"
        )
        self.shell(f"ip address add {self.address}/24 dev eth0; ip link set eth0 up")
        self._add_route(SERVER)  # and no route to the other machines

    def _add_route(self, destination):
        control = self._paths.congestion_control
        self.shell(f"ip route replace {destination} via {self._gateway} congctl lock {control}")

    def connect(self):
        """Adds a route to the other machines. A default route would make name lookups slow."""
        self._add_route("10.9.0.0/16")

    def limit_link(self, mbit, queue_ms=50):
        """Sets the rate of the link in both directions.

        TCP usually passes packets of 64 kB to the shaper, which then needs a large burst. A real
        link has no burst, and BBR would take it for the link's rate. So a packet is limited to
        about 1 ms of the link, and the burst to 2 ms.
        """
        segments = min(max(int(mbit / 12), 2), _SEGMENTS_MAX)
        burst_bytes = max(2 * (segments + 1) * _SEGMENT_BYTES, int(250 * mbit))
        shaper = f"root tbf rate {mbit}mbit burst {burst_bytes} latency {queue_ms}ms"
        for host, device in ((self, "eth0"), (self._router, self._cable)):
            host.shell(
                f"ip link set {device} gso_max_segs {segments}\n"
                f"tc qdisc replace dev {device} {shaper}"
            )

    def link_bytes(self):
        """Returns the bytes that the machine has received, and those that it has sent."""
        table = Path(f"/proc/{self.keeper.pid}/net/dev").read_text("ascii")
        counts = re.search("eth0:(.*)", table)[1].split()
        return int(counts[0]), int(counts[8])


class Network:
    def __init__(self, folder, machines, start_server=True, paths=NEAR):
        if not can_make_networks():
            pytest.skip("needs root and iproute2 to make networks")
        self.folder, self.paths = folder, paths
        with contextlib.ExitStack() as stack:
            self.server = stack.enter_context(contextlib.closing(Host(folder, "server")))
            self.server.shell(f"ip address add {SERVER}/32 dev lo")
            if paths.round_trip_ms or paths.loss_percent:
                self._start_delay_line(stack)
            self.machines = [
                stack.enter_context(contextlib.closing(Machine(self, number)))
                for number in range(machines)
            ]
            if start_server:
                self.start_server()
            self._stack = stack.pop_all()

    def _start_delay_line(self, stack):
        """The router sends what it gets from a machine to delay_line.c, and forwards the echo."""
        self.server.shell(
            "ip link add delay0 up type veth peer name delay1; ip link set delay1 up\n"
            "echo 0 | tee /proc/sys/net/ipv4/conf/{all,delay0}/rp_filter\n"
            "ip neighbour add 192.0.2.1 lladdr 02:00:00:00:00:01 dev delay0\n"
            f"ip route add default via 192.0.2.1 dev delay0 onlink table {_DELAY_TABLE}"
        )
        delay_us, losses = 500 * self.paths.round_trip_ms, 10_000 * self.paths.loss_percent
        command = [f"{BUILD}/bin/tests/delay_line", "delay1", f"{delay_us:.0f}", f"{losses:.0f}"]
        line = subprocess.Popen(
            [*self.server.enter, *command], stdout=subprocess.PIPE, preexec_fn=die_with_the_tests
        )
        stack.enter_context(line)
        stack.callback(line.kill)
        assert line.stdout.readline(), f"cannot start delay_line: build that target in {BUILD}"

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
        """The server's host becomes a router."""
        self.server.shell("echo 1 > /proc/sys/net/ipv4/ip_forward")
        for machine in self.machines:
            machine.connect()


@contextlib.contextmanager
def connected_machines(mbits, paths=NEAR):
    """For benchmarks: yields a Machine for each rate in Mbit/s. The rate 0 is no limit."""
    if not can_make_networks():
        sys.exit("cannot make network namespaces: install iproute2, and run this as root")
    with (
        tempfile.TemporaryDirectory(prefix="gradfold-network-") as folder,
        Network(Path(folder), len(mbits), start_server=False, paths=paths) as network,
    ):
        network.connect_machines()
        for machine, mbit in zip(network.machines, mbits):
            if mbit:
                machine.limit_link(mbit)
        yield network.machines


def joining_words(machine):
    """Follows what `gradfold worker --listen` has told a log about adding a machine."""
    command = machine.wait_for(r"to add a machine, run `(gradfold join-command .*?)`")[1]
    return shlex.split(machine.shell(f"{command} --show-secret"))
