"""Machines on which a user runs `gradfold worker --listen`, and their join commands.

The machines are those of network.py, and the folder of each is its disk. A router connects them.
It drops what it cannot deliver, so a lost machine causes timeouts and no errors, as on the
internet. Needs root, iproute2 and nftables.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tty

import network
import pytest
import sleeping_loop
from harness import die_with_the_tests
from server import wait_until
from sleeping_loop import JOB

PORT = 7433
_FIRST_MAPPED_PORT = 40000

_ROUTER_RULES = """
table ip router {
    set island { type ipv4_addr; }
    set behind_nat { type ipv4_addr; }
    chain forward {
        type filter hook forward priority 0;
        ip saddr @island ip daddr != @island drop
        ip saddr != @island ip daddr @island drop
        ct status dnat accept
        ip daddr @behind_nat tcp flags & (syn | ack) == syn drop
    }
    chain mapped_ports { type nat hook prerouting priority -100; }
    chain outgoing { type nat hook postrouting priority 100; ip saddr @behind_nat masquerade; }
}
"""


class Machine(network.Machine):
    """Runs one command after the other. output() has only the output of the last one."""

    def __init__(self, cluster, number):
        super().__init__(cluster, number)
        self.endpoint = f"{self.address}:{PORT}"
        self._variables = network.environment(self.folder) | cluster.variables
        self._copier, self._commands = None, 0
        self.connect()

    def put_behind_nat(self):
        self._router.shell(f"nft add element ip router behind_nat {{ {self.address} }}")

    def map_port(self):
        """Others reach the machine only at the new `endpoint`. The machine itself does not."""
        self.put_behind_nat()
        port = _FIRST_MAPPED_PORT + self.number
        rule = f"tcp dport {port} dnat to {self.endpoint}"
        self._router.shell(f"nft add rule ip router mapped_ports {rule}")
        self.endpoint = f"{network.SERVER}:{port}"

    def remove_address(self):
        self.shell("ip -4 address flush dev eth0")

    def give_new_address(self):
        """As DHCP does after remove_address()."""
        network_part = f"10.9.{self.number + 1}"
        self.address = f"{network_part}.77"
        self.endpoint = f"{self.address}:{PORT}"
        self.shell(f"ip address add {self.address}/24 dev eth0")
        self.connect()

    def change_to_ipv6(self):
        network_part = f"fd09:{self.number + 1}:"
        self.address = f"{network_part}:2"
        self.endpoint = f"[{self.address}]:{PORT}"
        self.remove_address()
        self._router.shell(
            "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding\n"
            f"ip address add {network_part}:1/64 dev {self._cable} nodad"
        )
        self.shell(
            f"ip address add {self.address}/64 dev eth0 nodad\n"
            f"ip route add fd09::/16 via {network_part}:1"
        )

    def run(self, words, in_terminal=True):
        """Starts a command, which may begin with variables. Returns the machine."""
        self._router.shell(f"ip link set {self._cable} up")
        self._commands += 1
        self.log = self.log.with_name(f"{self.name}-{self._commands}.log")
        self.clear()
        self.words = words
        command = [*self.enter, "env", *map(str, words)]
        self._copier = None
        if not in_terminal:
            self.execute(command, self.folder, self._variables)
            return self
        reader, terminal = os.openpty()
        tty.setraw(terminal)
        with open(self.log, "ab") as log:
            self._copier = subprocess.Popen(
                ["cat"], stdin=reader, stdout=log, stderr=subprocess.DEVNULL
            )
        self.process = subprocess.Popen(
            command,
            cwd=self.folder,
            env=self._variables,
            stdin=subprocess.DEVNULL,
            stdout=terminal,
            stderr=terminal,
            preexec_fn=die_with_the_tests,
        )
        os.close(reader)
        os.close(terminal)
        return self

    def has_ended(self):
        has_all_output = self._copier is None or self._copier.poll() is not None
        return super().has_ended() and has_all_output

    def wait_until(self, condition, what):
        """Like wait_until() of server.py, but an error has the end of the machine's output."""

        def holds():
            has_ended = self.has_ended()
            value = condition()
            assert value or not has_ended, f"the command has ended before: {what}"
            return value

        try:
            return wait_until(holds, what, network.SECONDS, 0.1)
        except AssertionError as error:
            lines = [line for line in self.output().splitlines() if not line.startswith("step ")]
            raise AssertionError("\n".join([str(error), f"{self.log}:", *lines[-30:]])) from None

    def status(self):
        self.wait_until(self.has_ended, "the end of the command")
        return self.process.returncode

    def join_command(self):
        """Does what the output tells the user about adding a machine, in the command's home."""
        hint = re.compile(r"to add a machine, run `(gradfold join-command .*?)`")
        command = self.wait_until(lambda: hint.search(self.output()), "how to add a machine")[1]
        variables = [word for word in self.words if re.match("(HOME|LD_PRELOAD)=", str(word))]
        return shlex.split(self.shell(f"{shlex.join(['env', *variables])} {command} --show-secret"))

    def wait_for_members(self, machines):
        """Waits until the messages say that each other machine has joined, and is still there."""

        def has_joined(machine):
            events = re.findall(f"the machine at {re.escape(machine.endpoint)} (.*)", self.output())
            arrivals = events.count("has joined") + events.count("is a member of the job")
            return machine is self or 2 * arrivals > len(events)

        names = [machine.endpoint for machine in machines]
        self.wait_until(lambda: all(map(has_joined, machines)), f"the members {names}")

    def step_times(self):
        """Returns the number and the time of each step that sleeping_loop.py has reported."""
        reports = re.findall(r"^step (\d+) ([\d.]+)\n", self.output(), re.M)
        return [(int(step), float(time)) for step, time in reports]

    def train(self, steps=1):
        """Waits for further steps of sleeping_loop.py. Returns the machine."""
        goal = len(self.step_times()) + steps
        self.wait_until(lambda: len(self.step_times()) >= goal, f"{steps} further steps")
        return self

    def result(self):
        """Waits for the result of sleeping_loop.py, and returns its hash."""
        pattern = re.compile(r"^result (\w+) ", re.M)
        return self.wait_until(lambda: pattern.search(self.output()), "the result")[1]

    def placement(self):
        """Returns the endpoints of the servers that the job uses. The first is the coordinator."""
        lists = re.findall(r"uses \d+ of \d+ servers: (.*)\n", self.output())
        endpoints = re.findall(r"[\d.]+:\d+", lists[-1]) if lists else []
        return [self.endpoint if name.startswith("127.") else name for name in endpoints]

    def carried_bytes(self):
        """Returns the bytes that the link has carried in both directions."""
        return sum(self.link_bytes())

    def processes(self):
        """Returns the ids of all processes on the machine."""
        own_network = os.readlink(f"/proc/{self.keeper.pid}/ns/net")
        process_ids = []
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{name}/ns/net") == own_network:
                    process_ids.append(int(name))
        process_ids.remove(self.keeper.pid)
        return process_ids

    def signal_all(self, number):
        """Returns whether the machine has a process."""
        process_ids = self.processes()
        for process_id in process_ids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process_id, number)
        return bool(process_ids)

    def kill(self):
        """Kills all processes. The kernel closes their connections."""
        self.signal_all(signal.SIGSTOP)  # no process may react to the end of a different one
        wait_until(lambda: not self.signal_all(signal.SIGKILL), "the end of all processes")
        super().kill()
        if self._copier:
            self._copier.wait()

    def vanish(self):
        """Like a power cut: no packet tells the others. run() connects the machine again."""
        self._router.shell(f"ip link set {self._cable} down")
        self.kill()

    def erase_disk(self):
        shutil.rmtree(self.folder)
        self.folder.mkdir()


class Cluster(network.Network):
    """Machines that train one job with sleeping_loop.py. `server` is the router.

    Args:
        seconds: The time of a micro-batch, until hurry().
        variables: For all commands, such as a PATH with a different version.
        paths: The delay and the losses between the machines.
    """

    def __init__(
        self, folder, steps=400, elements=2**15, seconds=0.03, variables=None, paths=network.NEAR
    ):
        if not shutil.which("nft"):
            pytest.skip("needs nftables")
        super().__init__(folder, machines=0, start_server=False, paths=paths)
        self.steps, self.elements, self.variables = steps, elements, variables or {}
        self.program = [sys.executable, sleeping_loop.__file__, steps, elements, seconds]
        self.program.append(folder / "hurry")
        self.server.shell(
            "echo 1 > /proc/sys/net/ipv4/ip_forward\n"
            "ip route add blackhole 10.9.0.0/16\n"
            f"nft {shlex.quote(_ROUTER_RULES)}"
        )

    def add(self):
        """Returns a new machine with a new address."""
        machine = Machine(self, len(self.machines))
        self._stack.callback(machine.close)
        self.machines.append(machine)
        return machine

    def first_command(self, *options):
        listen = ["--listen", f"0.0.0.0:{PORT}"]
        return ["gradfold", "worker", "--job", JOB, *listen, *options, *self.program]

    def start(self, machines, *options):
        """Runs the first command on the first machine, and its join command on the others.
        Returns the machines when all train."""
        first, *others = machines
        line = first.run(self.first_command(*options)).train().join_command()
        for machine in others:
            machine.run(line)
        return [machine.train() for machine in machines]

    def partition(self, island):
        """The machines of the island reach only each other."""
        addresses = ",".join(machine.address for machine in island)
        self.server.shell(f"nft add element ip router island '{{ {addresses} }}'")

    def heal(self):
        self.server.shell("nft flush set ip router island")

    def hurry(self):
        """From now on, the micro-batches do not sleep."""
        (self.folder / "hurry").touch()

    def expect_oracle(self, machines):
        """Lets the job finish. Each of the machines must get the oracle's bits."""
        self.hurry()
        expected = sleeping_loop.oracle(self.steps, self.elements)
        assert [machine.result() for machine in machines] == [expected] * len(machines)


def expect_status_0(machines):
    for machine in machines:
        assert machine.status() == 0, f"{machine.log}:\n{machine.output()[-3000:]}"


def with_options(words, *options):
    """Returns a command of `gradfold worker` with further options."""
    position = words.index("worker") + 1
    return [*words[:position], *options, *words[position:]]
