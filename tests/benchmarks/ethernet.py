"""Machines on one switch, made of network namespaces. Needs root.

All processes end with this process, and their networks with them."""

import contextlib
import os
import subprocess

from process import end_group, end_with_parent

_SUBNET = "198.18.0.0/24"
_FIRST_PORT = 16  # the index of the switch's interface for machine 0
_BURST_KB = 128  # with less, the kernel splits the large packets of TCP, which takes much CPU time


def address(machine):
    return f"198.18.0.{machine + 1}"


def _hardware_address(machine):
    """slow_switch reads the index of its interface from the last byte."""
    return f"02:00:00:00:00:{_FIRST_PORT + machine:02x}"


def start(stack, command, **options):
    """Starts a process that ends with the ExitStack. options: of Popen"""
    process = subprocess.Popen(
        command,
        start_new_session=True,
        preexec_fn=end_with_parent,
        **{"stdin": subprocess.DEVNULL, **options},
    )
    stack.callback(end_group, process)
    return process


class Host:
    """A network and a host name. A sleeping process keeps them."""

    def __init__(self, stack, name, switch=None):
        self.switch = switch
        keeper = start(
            stack,
            [
                "unshare",
                "--net",
                "--uts",
                "sh",
                "-c",
                f"hostname {name}; ip link set lo up; echo; exec sleep 1d",
            ],
            stdout=subprocess.PIPE,
        )
        with keeper.stdout:
            if not keeper.stdout.readline():
                raise PermissionError("cannot make a network namespace: run this as root")
        self.pid = keeper.pid
        self.enter = ["nsenter", "--target", str(self.pid), "--net", "--uts"]

    def shell(self, *lines):
        subprocess.run([*self.enter, "sh", "-ec", "\n".join(lines)], check=True)


def limit_link(host, number, mbit, burst_kb_min=_BURST_KB, queue_ms=20):
    """Sets the rate of a machine's link in both directions. 0 removes the limit."""
    burst_kb = max(burst_kb_min, int(mbit) // 4)
    for owner, device in ((host.switch, f"port{number}"), (host, "eth0")):
        if mbit:
            limit = f"tbf rate {mbit}mbit burst {burst_kb}kb latency {queue_ms}ms"
            owner.shell(f"tc qdisc replace dev {device} root {limit}")
        else:
            owner.shell(f"tc qdisc del dev {device} root 2>/dev/null || true")


def _lose_packets(host, percent):
    """Drops arriving packets at random. Without gso_max_segs, one packet would hold 64 kB."""
    host.shell(
        "ip link set eth0 gso_max_segs 1",
        "nft add table ip loss",
        "nft add chain ip loss input '{ type filter hook input priority 0; }'",
        "nft add rule ip loss input iifname eth0 "
        f"numgen random mod 1000000 '<' {round(1e4 * percent)} drop",
    )


@contextlib.contextmanager
def machines(mbits, round_trip_ms, binaries, loss_percent=0, congestion_control=None):
    """Yields a Host for each link.

    mbits: the rate of each link in each direction, or 0 for no limit
    loss_percent: of the packets in each direction. Needs nftables.
    congestion_control: of all connections, whatever a program asks for"""
    with contextlib.ExitStack() as stack:
        switch = Host(stack, "switch")
        hosts = [Host(stack, f"host{number}", switch) for number in range(len(mbits))]
        if round_trip_ms:
            start(
                stack,
                [
                    *switch.enter,
                    os.path.join(binaries, "bench", "slow_switch"),
                    f"delay-us={round(500 * round_trip_ms)}",
                ],
            )
        else:
            switch.shell("ip link add name lan up type bridge")
        for number, (host, mbit) in enumerate(zip(hosts, mbits)):
            switch.shell(
                f"ip link add name port{number} index {_FIRST_PORT + number} up "
                f"{'' if round_trip_ms else 'master lan'} type veth peer name eth0 "
                f"address {_hardware_address(number)} netns {host.pid}"
            )
            host.shell(
                f"ip address add {address(number)}/24 dev eth0",
                "ip link set eth0 up",
                *(
                    f"ip neighbour add {address(other)} lladdr {_hardware_address(other)} dev eth0"
                    for other in range(len(hosts))
                    if other != number
                ),
            )
            if mbit:
                limit_link(host, number, mbit)
            if loss_percent:
                _lose_packets(host, loss_percent)
            if congestion_control:
                host.shell(f"ip route replace {_SUBNET} dev eth0 congctl lock {congestion_control}")
        yield hosts
