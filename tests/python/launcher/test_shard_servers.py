"""The servers that `gradfold run` starts on its machines. At first, threads play the launchers."""

import contextlib
import json
import os
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from network import SECONDS, Command, Network, environment
from server import wait_until
from test_fault_tolerance import is_running

import gradfold
from gradfold._launcher.core.records import Attempt
from gradfold._launcher.errors import AttemptAborted
from gradfold._launcher.network import link_rates
from gradfold._launcher.network.addresses import Route, host_of, route_to, servers_of
from gradfold._launcher.network.join import ServerKeys
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.network.rendezvous import Rendezvous
from gradfold._launcher.network.shard_servers import ShardServers


class Launcher:
    def __init__(self, stack, client, job, directory, listen, rank, machines):
        self._client, self._job, self._rank, self._number = client, job, rank, 0
        self._hosts = [f"host{rank}" for rank in range(machines)]
        host = listen if listen.startswith("127.") else "127.0.0.1"
        self.server = MachineServer(directory, ServerKeys.random(), job, host, [0])
        stack.callback(self.server.close)
        self.servers = ShardServers(listen, self.server)
        stack.callback(self.servers.stop_probing)

    def meet(self):
        """Returns the meeting of the next attempt."""
        self._number += 1
        attempt = Attempt(f"{self._number}-x", self._number, self._hosts, self._hosts)
        return Rendezvous(self._client, self._job, attempt, self._rank, threading.Event())

    def start(self):
        self.entries = json.loads(self.servers.negotiate(self.meet()))


@pytest.fixture
def launch(client, name, caplog, tmp_path_factory, monkeypatch):
    """Makes a launcher for each of these values of --listen."""
    caplog.set_level("INFO")
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"], prepend=os.pathsep)
    client.create_keys(name)
    with contextlib.ExitStack() as stack:
        yield lambda *values: [
            Launcher(stack, client, name, tmp_path_factory.mktemp("host"), *pair, len(values))
            for pair in zip(values, range(len(values)))
        ]


def together(*calls):
    with ThreadPoolExecutor(len(calls)) as pool:
        for future in [pool.submit(call) for call in calls]:
            future.result(SECONDS)


def connect(entry, **options):
    return gradfold.connect(entry["address"], **{"token": entry["token"], **options})


def test_a_token_is_for_one_job_and_one_server(launch, caplog, name, monkeypatch):
    monkeypatch.setenv("GRADFOLDD_INSECURE", "1")  # meant for the main server
    a, b = launch("", "")
    together(a.start, b.start)
    first, second = b.entries[0], a.entries[1]  # as the other machine sees them
    assert (first["machine"], second["machine"]) == (0, 1)
    assert [one["token"] for one in a.entries] == [one["token"] for one in b.entries]
    assert f"a server at {second['address']}" in caplog.text
    with connect(a.entries[0]) as near:
        assert near.parts(name) and near.ping().shared_memory
        with pytest.raises(gradfold.PermissionDenied):
            near.create_keys("other")
    for token in (second["token"], None):
        with pytest.raises(gradfold.Unauthenticated), connect(first, token=token) as stranger:
            stranger.jobs()


def test_a_problem_on_one_machine_holds_for_all(launch, caplog, address):
    a, b = launch("", "off")
    together(a.start, b.start)
    assert a.entries == b.entries == []
    assert (
        len(re.findall(f"gradients go through {address}, because .* --listen off", caplog.text))
        == 2
    )


def test_a_server_listens_only_at_its_own_address(launch):
    server = launch("127.0.0.2")[0].server
    assert server.listens_at(f"127.0.0.2:{server.port}")
    assert not server.listens_at(f"127.0.0.3:{server.port}")
    assert not server.listens_at(f"127.0.0.2:{server.port - 1}")


def test_the_end_of_the_attempt_ends_the_wait_for_the_others(launch):
    a, _ = launch("", "")
    meeting = a.meet()
    meeting.stop.set()
    with pytest.raises(AttemptAborted):
        a.servers.negotiate(meeting)


HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


def shares_of(launchers):
    """Starts an attempt, and returns the shares on which all launchers agree."""
    together(*(launcher.start for launcher in launchers))
    [shares] = {tuple(entry["share"] for entry in launcher.entries) for launcher in launchers}
    return shares


@pytest.mark.parametrize("hosts", [HOSTS[:2], HOSTS[:1] * 3])
def test_links_are_not_measured_where_they_cannot_matter(launch, monkeypatch, hosts):
    monkeypatch.delattr(link_rates, "measure")
    assert shares_of(launch(*hosts)) == (1,) * len(hosts)


def test_a_slow_machine_sums_less_and_a_restart_does_not_measure_again(launch, monkeypatch, caplog):
    def read_rate(client, job):
        return 5e6 if client.address.startswith(HOSTS[1]) else 100e6

    monkeypatch.setattr(link_rates, "_read_rate", read_rate)
    launchers = launch(*HOSTS)
    shares = shares_of(launchers)
    assert shares == (1, 0, 1)
    assert "host1 sums 0 % of the gradients, because its link is slow: 10 " in caplog.text

    monkeypatch.delattr(link_rates, "measure")
    assert shares_of(launchers) == shares


def test_links_count_as_equal_if_one_machine_cannot_measure(launch, monkeypatch, caplog):
    errors = [gradfold.Unreachable("a test")]

    def read_rate(client, job):
        with contextlib.suppress(IndexError):
            raise errors.pop()
        return 5e6 if client.address.startswith(HOSTS[1]) else 100e6

    monkeypatch.setattr(link_rates, "_read_rate", read_rate)
    assert shares_of(launch(*HOSTS)) == (1, 1, 1)
    assert caplog.text.count("cannot measure the links") == 1


def test_all_machines_get_the_same_rate_for_each_server(launch, address):
    launchers = launch(*HOSTS)
    shares_of(launchers)

    def measure(launcher):
        servers = [(entry["address"], entry["token"]) for entry in launcher.entries]
        return tuple(link_rates.measure(launcher.meet(), [*servers, (address, None)]))

    with ThreadPoolExecutor(len(launchers)) as pool:
        [rates] = set(pool.map(measure, launchers))
    assert len(rates) == 4 and min(rates) > 0


def test_a_machine_with_the_server_on_loopback_announces_the_address_that_others_use():
    here, far = route_to("localhost:7433"), Route("10.0.0.2", "10.0.0.1")
    assert here == route_to("unix:/socket") == Route(is_here=True)
    assert [host_of([one], [[here], [far]]) for one in (here, far)] == ["10.0.0.1", "10.0.0.2"]
    assert host_of([here], [[here], [here]]) == "127.0.0.1"
    assert servers_of("a:1, n{09..10}-{0..1}") == ["a:1", "n09-0", "n09-1", "n10-0", "n10-1"]


PROGRAM = """
import json, os, gradfold, held
entries = json.loads(os.environ.get("GRADFOLD_SHARD_SERVERS", "[]"))
clients = [gradfold.connect(one["address"], token=one["token"]) for one in entries]
print("has", os.environ["GRADFOLD_COMPRESSION"], *(
    f"{one['machine']}@{'shared' if client.ping().shared_memory else one['address'].split(':')[0]}"
    for one, client in zip(entries, clients)))
held.before("ping")
print("reaches", len([client.jobs() for client in clients]))
held.before("end")
"""


@pytest.mark.slow
def test_machines_use_their_servers_in_each_attempt_in_which_they_reach_them(tmp_path):
    with Network(tmp_path, machines=2) as network:
        machines = first, second = network.machines
        network.connect_machines()
        network.hold("ping", "end")
        network.run("job", PROGRAM, options=["--compression", "int8"])
        first.wait_for("has int8 0@shared 1@10.9.2.2\n")
        second.wait_for("has int8 0@10.9.1.2 1@shared\n")
        network.wait_until_held("ping")
        os.kill(*first.servers(), signal.SIGKILL)
        first.wait_for("has ended, and starts again")
        network.release("ping")
        second.wait_for("reaches 2")
        assert first.starts() == [0]

        [server] = first.servers()
        first.kill()
        wait_until(lambda: not is_running(server), "the end of the server")
        # Only one direction is closed, and no packet says so.
        network.server.shell("ip rule add to 10.9.1.2 ipproto tcp dport 7500 blackhole")
        first.command[2:2] = ["--listen", ":7500"]
        first.start()
        for machine in machines:
            machine.wait_for(
                "all gradients go through 10.9.0.1, because host1 cannot reach "
                "machine 0 at 10.9.1.2:7500: timed out(?s:.*)has int8\n"
            )
        network.release("end")
        network.finish()


@pytest.mark.exhaustive
def test_servers_of_a_list_are_dedicated_unless_they_are_on_a_machine(tmp_path):
    with Network(tmp_path, machines=2) as network:
        first, second = network.machines
        network.connect_machines()
        identity = network.server.folder / ".local/state/gradfold"
        near = Command(tmp_path / "near.log")
        near.execute(
            [
                *first.enter,
                "gradfoldd",
                "--listen",
                "0.0.0.0:7433",
                "--identity",
                identity,
                "--state-dir",
                "off",
            ],
            tmp_path,
            environment(tmp_path),
        )
        try:
            network.run("job", PROGRAM, options=["--server", "10.9.0.1,10.9.1.2"])
            network.finish()
        finally:
            near.kill()
        first.wait_for("has none 0@shared 1@10.9.2.2 None@10.9.0.1\n")
        second.wait_for("has none 0@10.9.1.2 1@shared None@10.9.0.1\n")
        assert not list(first.folder.glob("gradfold-run-*"))


PRINT_SHARES = """
import json, os
print("shares", *(entry["share"] for entry in json.loads(os.environ["GRADFOLD_SHARD_SERVERS"])))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("direction", ["sends", "receives"])
def test_a_machine_with_a_slow_link_sums_nothing(tmp_path, direction):
    limit = "tc qdisc add dev {} root tbf rate {}mbit burst 32kb latency 20ms"
    with Network(tmp_path, machines=3) as network:
        network.connect_machines()
        slow = network.machines[1]
        for number, machine in enumerate(network.machines):
            mbit = {"sends": 50, "receives": 50}
            if machine is slow:
                mbit[direction] = 8
            machine.shell(limit.format("eth0", mbit["sends"]))
            network.server.shell(limit.format(f"cable{number}", mbit["receives"]))
        network.run("job", PRINT_SHARES)
        network.finish()
        shares = ["1", "1", "1"]
        shares[slow.starts()[0]] = "0"
        for machine in network.machines:
            machine.wait_for("host1 sums 0 % of the gradients, because its link is slow")
            machine.wait_for(f"shares {' '.join(shares)}\n")
