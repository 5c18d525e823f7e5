"""Launchers without a dedicated server: their secret, their directories and their coordinator."""

import contextlib
import os
import queue
import shutil
import signal
import socket
import threading
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from server import wait_until

import gradfold
from gradfold._checkpoint.storage.local_store import LocalStore
from gradfold._launcher import threads
from gradfold._launcher.core.coordinator import best_server
from gradfold._launcher.core.events import Server
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.network import addresses, machine_server
from gradfold._launcher.network.join import Join, ServerKeys
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.network.peers import Peers
from gradfold._launcher.options import parse_run_options
from gradfold._launcher.storage import checkpoint_directory
from gradfold._launcher.storage.checkpoint_directory import claim
from gradfold._runs.run_directory import AGENT_VARIABLE

SECRET = "the secret of these tests"


@pytest.fixture
def serve(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"], prepend=os.pathsep)
    with contextlib.ExitStack() as stack:

        def start(secret=SECRET, ports=(0,), **options):
            keys = ServerKeys.from_secret(secret)
            directory = tmp_path_factory.mktemp("s")
            server = MachineServer(directory, keys, "job", "localhost", ports, **options)
            return stack.enter_context(contextlib.closing(server))

        yield start


def test_only_the_same_secret_opens_a_server_in_both_families(serve):
    first = serve()
    second, foreign = serve(ports=[first.port, 0]), serve("another secret of these tests")
    for host in filter(addresses.is_own, ["127.0.0.1", "::1"]):
        address = addresses.joined(host, second.port)
        with gradfold.connect(address, token=first.token) as client:
            client.create_keys("job")
            with pytest.raises(gradfold.PermissionDenied):
                client.create_keys("other")
        for token in (foreign.token, None):
            with (
                pytest.raises(gradfold.Unauthenticated),
                gradfold.connect(address, token=token) as c,
            ):
                c.jobs()


def test_the_dashboard_needs_its_key_and_no_secret_is_an_argument(serve):
    server = serve()
    urllib.request.urlopen(f"{server.dashboard}v1/jobs").close()
    root, key, _ = server.dashboard.rsplit("/", 2)
    with pytest.raises(urllib.error.HTTPError) as refusal:
        urllib.request.urlopen(f"{root}/v1/jobs")
    refusal.value.close()
    arguments = Path(f"/proc/{server._process.pid}/cmdline").read_text()
    assert not any(secret in arguments for secret in (SECRET, key, "gf1"))


@pytest.mark.parametrize("string", [SECRET, f"{SECRET}@", f"{SECRET}@a:b", "hunter2@host"])
def test_a_wrong_variable_is_rejected_without_being_shown(string):
    with pytest.raises(LaunchError) as error:
        Join.parse(string)
    assert string.partition("@")[0] not in str(error.value)


def test_hosts_may_have_ranges_ports_and_ipv6():
    servers = Join.parse(f"{SECRET}@n{{1..2}},[::1]:9").servers
    assert servers == ["n1:7433", "n2:7433", "[::1]:9"]


def test_the_first_machine_keeps_its_secret_for_itself(tmp_path):
    assert Join.of_first_machine(tmp_path / "a") == Join.of_first_machine(tmp_path / "a")
    assert Join.of_first_machine(tmp_path / "b") != Join.of_first_machine(tmp_path / "a")
    assert (tmp_path / "a").stat().st_mode & 0o077 == 0


def test_the_printed_command_has_no_option_of_this_machine_alone():
    words = "--nnodes 2 --node_rank=0 --fresh --listen a:1 -m train --listen x --fresh"
    command = parse_run_options(words.split()).for_other_machines(is_first_attempt=False)
    assert " ".join(command) == "--nnodes 2 -m train --listen x --fresh"


def test_reach_goes_before_votes_and_votes_before_age():
    old, chosen, central = Server("a", 1, 2, 0), Server("b", 2, 2, 2), Server("c", 3, 3, 0)
    assert best_server([old, chosen, central], 3, "b") == central
    assert best_server([old, chosen, central], 2, "a") == chosen
    assert best_server([central, old], 2, "c") == old


def test_launchers_that_know_only_the_first_agree_on_its_successor(serve):
    servers = [serve() for _ in range(3)]
    join = Join(SECRET, [f"127.0.0.1:{servers[0].port}"])
    options = parse_run_options(["--nnodes", "2:3", "train.py"])
    with contextlib.ExitStack() as stack:
        first, *others = (
            stack.enter_context(contextlib.closing(Peers(join, [], server, "job", options)))
            for server in servers
        )

        def agreed():
            for launcher in others:
                launcher.choice = best_server(launcher.reachable(), max_nodes=3).id
            return len({launcher.choice for launcher in others}) == 1

        wait_until(lambda: all(len(launcher.peers()) == 2 for launcher in others), "all addresses")
        first.close()
        servers[0].close()
        wait_until(lambda: all(len(launcher.peers()) == 1 for launcher in others), "the loss")
        wait_until(agreed, "one coordinator")


@pytest.mark.parametrize("is_on_host", [False, True])
def test_a_launcher_of_hosts_prints_no_command_to_paste(
    serve, monkeypatch, caplog, capsys, is_on_host
):
    monkeypatch.setenv(AGENT_VARIABLE, "1" if is_on_host else "")
    server, options = serve(), parse_run_options(["--nnodes", "2", "train.py"])
    join = Join(SECRET, [f"127.0.0.1:{server.port}"])
    with contextlib.closing(Peers(join, [], server, "job", options)) as peers:
        for _ in range(2):
            peers.explain_how_to_join(is_first_attempt=False)
    assert ("GRADFOLD_JOIN=" in capsys.readouterr().err) is not is_on_host
    assert caplog.text.count("`gradfold run --hosts` is attached") == int(is_on_host)


def test_launchers_with_one_home_get_their_own_directories_back(tmp_path, monkeypatch):
    def claim_on(host):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        return claim(tmp_path / "job", is_only_machine=False)

    a, twin, b = map(claim_on, "aab")
    assert len({a.path, twin.path, b.path}) == 3
    with pytest.raises(BlockingIOError):
        claim(tmp_path / "job", is_only_machine=True)
    a.close(), b.close()
    assert [claim_on(host).path for host in ("b", "renamed")] == [b.path, a.path]


def with_run(directory, generation):
    path = directory.path / f"generation{generation}-loop0/step1.ckpt"
    path.parent.mkdir()
    path.write_text(f"weights of run {generation}")


@pytest.mark.parametrize(
    "recorded, last_fresh, chosen", [(5, 0, 5), (9, 0, 7), (0, 0, 7), (9, 9, 0), (5, 7, 7)]
)
def test_the_record_chooses_the_run_and_no_time_of_a_file(tmp_path, recorded, last_fresh, chosen):
    with contextlib.closing(claim(tmp_path / "job", is_only_machine=True)) as directory:
        with_run(directory, 7), with_run(directory, 5)
        (directory.path / "generation9-loop0").mkdir()
        record = MachineRecord(generation=recorded, fresh_generation=last_fresh)
        assert checkpoint_directory.choose_generation(LocalStore(directory.path), record) == chosen


def test_fresh_never_deletes_what_an_earlier_fresh_has_set_aside(tmp_path):
    with contextlib.closing(claim(tmp_path / "job", is_only_machine=True)) as directory:
        for generation in (1, 2, 3):
            with_run(directory, generation)
            directory.set_aside(generation + 1, MachineRecord())
    kept = {path.parts[-4]: path.read_text()[-1] for path in tmp_path.glob("*/*/*/*.ckpt")}
    assert kept == {"job.previous": "1", "job.previous-2": "2", "job.previous-3": "3"}


def test_a_server_that_is_silent_or_has_lost_its_socket_is_replaced(serve, monkeypatch):
    monkeypatch.setattr(machine_server, "PROBE_SECONDS", 0.2)
    server = serve()

    def start_of_server():
        with gradfold.Client(
            server.local_address, token=server.token, connect_timeout=60
        ) as client:
            return client.ping().started_us

    first, frozen = start_of_server(), server._process
    frozen.send_signal(signal.SIGSTOP)
    frozen.wait(60)
    second = start_of_server()
    shutil.rmtree(os.path.dirname(server.local_address.removeprefix("unix:")))
    server.repair()
    assert first < second < start_of_server()


def test_a_task_that_hangs_is_repeated_in_another_thread(monkeypatch):
    monkeypatch.setattr(threads, "SILENCE_SECONDS", 0)
    posted, tries, release = queue.SimpleQueue(), queue.SimpleQueue(), threading.Event()
    answers = iter([lambda: release.wait() and "late", lambda: "first"])
    thread = threads.TaskThread(posted.put, "tests")
    thread.submit(lambda: (answer := next(answers), tries.put(None)) and answer())
    thread.submit(lambda: "second")
    tries.get(timeout=60)
    thread.replace_if_silent()
    assert [posted.get(timeout=60), posted.get(timeout=60)] == ["first", "second"]
    release.set()


def test_a_busy_port_of_the_dashboard_stops_no_training(serve, caplog):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        address = "{}:{}".format(*busy.getsockname())
        server = serve(dashboard=address)
    assert not server.has_had_visitors() and server.has_had_visitors()  # the first question
    assert f"cannot show the dashboard at {address}" in caplog.text
