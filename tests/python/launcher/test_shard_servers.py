"""The servers that `gradfold run` starts on its machines. At first, threads play the launchers."""

import contextlib
import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from network import SECONDS, Command, Network, environment
from server import wait_until
from test_fault_tolerance import is_running

import gradfold
from gradfold._launcher.addresses import Route, host_of, route_to, servers_of
from gradfold._launcher.coordinator import FixedCoordinator
from gradfold._launcher.errors import AttemptAborted
from gradfold._launcher.identity import Identity
from gradfold._launcher.join import ServerKeys
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.membership import Machine
from gradfold._launcher.rendezvous import Rendezvous
from gradfold._launcher.shard_servers import ShardServers
from gradfold._launcher.worker_reports import WorkerReports


class Launcher:
    def __init__(self, stack, client, job, directory, listen):
        coordinator = FixedCoordinator(client.address, job, timeout=10)
        reports = WorkerReports(directory / "reports", Identity(), lambda _: None)
        self.rendezvous = Rendezvous(
            client, job, Machine(directory.name, 1, 2, 2), 1e6, coordinator, reports
        )
        stack.enter_context(self.rendezvous.joined())
        self.server = MachineServer(directory, ServerKeys.random(), job, "127.0.0.1", [0])
        stack.callback(self.server.close)
        self.servers = ShardServers(self.rendezvous, listen, self.server)
        stack.callback(self.servers.close)

    def meet(self):
        self.rendezvous.next_attempt(saved_steps=0)

    def start(self):
        self.meet()
        self.entries = json.loads(self.servers.negotiate())


@pytest.fixture
def launch(client, name, caplog, tmp_path_factory, monkeypatch):
    """Makes two launchers, with these values of --listen."""
    caplog.set_level("INFO")
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"], prepend=os.pathsep)
    with contextlib.ExitStack() as stack:
        yield lambda *values: [
            Launcher(stack, client, name, tmp_path_factory.mktemp("host"), listen)
            for listen in values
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


def test_a_machine_that_leaves_ends_the_wait_of_the_others(launch):
    a, b = launch("", "")
    together(a.meet, b.meet)
    b.rendezvous.leave("a test")
    with pytest.raises(AttemptAborted):
        a.servers.negotiate()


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
