# Tests strangers.c, socket_owner.c.
"""Without a token, only the server's user, root and the group of its Unix socket get in."""

import contextlib
import gc
import os
import shutil
import socket
import subprocess
import tempfile
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import wire
from network import SERVER, Host, can_make_networks
from server import Server, binary
from wire import F32, OK, PERMISSION_DENIED

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be several users")

ROOT, SERVICE, ALICE, BOB, NOBODY = 0, 743, 2001, 2002, 65534
TEAM = 2100
KEY = "5" * 32
FIELDS = {"hello": {"protocol": 1}, "list_jobs": {}}


class Machine:
    """Programs that all users can run, and a folder in which new files have the group TEAM."""

    def __init__(self, folder):
        self.folder, self.socket = folder, f"{folder}/socket"
        for name in "gradfoldd", "gradfoldctl":
            shutil.copy(Path(binary()).with_name(name), folder)
        os.chown(folder, ROOT, TEAM)
        folder.chmod(0o2777)

    def server(self, user, *options, listen="127.0.0.1:0"):
        def become_user():
            os.setgroups([TEAM])
            os.setgid(user)
            os.setuid(user)

        options = f"--unix={self.socket}", f"--identity={self.folder}/identity", *options
        server = Server(
            *options,
            listen=[listen],
            program=f"{self.folder}/gradfoldd",
            preexec=become_user,
            environment={"LSAN_OPTIONS": "detect_leaks=0"},
        )
        os.chown(server.folder.name, user, user)
        return server

    def ctl(self, user, server, *words, groups=(), **variables):
        """Returns the status and all output of gradfoldctl."""
        host, port = ("", 0) if isinstance(server, str) else server.address
        address = server if not host else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        done = subprocess.run(
            [self.folder / "gradfoldctl", *words, f"--server={address}"],
            user=user,
            group=user,
            extra_groups=list(groups),
            env={"LSAN_OPTIONS": "detect_leaks=0", **variables},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=wire.DEADLINE,
        )
        return done.returncode, done.stdout

    def admits(self, *arguments, **keywords):
        """Asks through the library and through HTTP, which must agree."""
        answers = [self.ctl(*arguments, word, **keywords) for word in ("jobs", "status")]
        assert (answers[0][0] == 0) == (answers[1][0] == 0), answers
        self.said = [said for _, said in answers]
        return answers[0][0] == 0


@pytest.fixture
def machine():
    with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
        yield Machine(Path(folder))


@contextlib.contextmanager
def acting_as(user):
    """Sockets belong to the effective user who makes them."""
    gc.disable()  # the collector deletes the folders of killed servers, which needs root
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(ROOT)
        gc.enable()


def connect_as(user, server):
    with acting_as(user):
        return contextlib.closing(server.connect())


def http_status(user, address, path):
    "localhost".encode("idna")  # loads that codec while its file is readable
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with acting_as(user), opener.open("http://{}:{}".format(*address) + path) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def http_status_through(client, address):
    with client:
        client.settimeout(wire.DEADLINE)
        client.connect(address)
        client.sendall(b"GET /v1/jobs HTTP/1.0\r\n\r\n")
        with client.makefile("rb") as answer:
            return int(answer.readline().split()[1])


def socket_of(user, device=b""):
    with acting_as(user):
        made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
    return made


def spec_of(name):
    return wire.new("JobSpec", name=name, nodes=[wire.node(F32, [2])], world_size=1)


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "[::1]:0"])
def test_the_own_user_root_and_the_group_get_in(machine, listen):
    if listen.startswith("[") and not Path("/proc/net/if_inet6").exists():
        pytest.skip("needs IPv6")
    with machine.server(SERVICE, listen=listen) as server:
        assert machine.admits(SERVICE, server) and machine.admits(ROOT, server)
        assert machine.admits(ALICE, server, groups=[TEAM])
        assert machine.admits(NOBODY, server, groups=[TEAM])
        for stranger in BOB, NOBODY:
            assert not machine.admits(stranger, server)
            for said in machine.said:
                assert all(remedy in said for remedy in ("group", "token", "--local open")), said


def test_a_stranger_that_stays_on_tcp_gets_nothing_but_the_greeting(machine):
    with machine.server(SERVICE, "--max-connections=1") as server:
        for requests in ["list_jobs"], ["hello", "list_jobs"], ["hello", "hello"]:
            with connect_as(BOB, server) as conn:
                *greetings, last = [conn.call(name, **FIELDS[name]) for name in requests]
            assert all("--local open" in greeting.result.refusal for greeting in greetings)
            assert last.code == PERMISSION_DENIED
        with connect_as(BOB, server) as waiting, connect_as(ROOT, server) as own:
            assert waiting.call("hello", protocol=1).code == OK
            assert own.call("list_jobs").code == OK  # a stranger takes no place of a worker


def test_a_peer_that_has_closed_its_socket_is_not_taken_for_root(machine):
    with machine.server(SERVICE) as server, connect_as(ROOT, server) as own:
        assert own.call("create_job", spec=spec_of("model")).code == OK
        with server.paused(), connect_as(BOB, server) as conn:
            conn.send("delete_job", job="model")
        with connect_as(ROOT, server) as later:  # is accepted after the stranger
            for _ in range(20):
                assert later.call("list_jobs").result.jobs == ["model"]


def test_users_that_the_namespace_of_the_server_hides_are_not_its_own(machine):
    """The server itself then has the overflow uid, too."""
    server = machine.server(ROOT)
    server.command[:0] = "unshare", "--user"
    with server:
        assert not machine.admits(BOB, server)
        assert all("names no user" in said for said in machine.said)


def test_a_socket_for_everybody_admits_only_the_group_without_a_token(machine):
    with machine.server(SERVICE, "--unix-mode=666") as server:
        for address in server, f"unix:{machine.socket}":
            assert machine.admits(ALICE, address, groups=[TEAM])
            assert not machine.admits(BOB, address)


@pytest.mark.parametrize("option", ["--local=open", "--insecure"])
def test_an_open_server_admits_everybody(machine, option):
    with machine.server(SERVICE, option) as server:
        assert machine.admits(BOB, server) and machine.admits(NOBODY, server)
        assert http_status(BOB, server.admin, "/v1/jobs") == 200


@pytest.mark.parametrize("listen, refusal", [("127.0.0.1:0", 403), ("0.0.0.0:0", 401)])
def test_a_stranger_gets_only_health_and_metrics_on_the_extra_address(machine, listen, refusal):
    with machine.server(SERVICE, listen=listen) as server:
        for path in "/healthz", "/readyz", "/metrics":
            assert http_status(BOB, server.admin, path) == 200
        for path in "/", "/v1/jobs", "/v1/jobs/model":
            assert http_status(BOB, server.admin, path) == refusal
        assert http_status(SERVICE, server.admin, "/v1/jobs") == 200


def test_the_source_address_of_a_client_does_not_hide_its_user(machine, tmp_path):
    if not can_make_networks():
        pytest.skip("needs iproute2")

    def ask_from_another_address(host):  # only this thread and its children change their network
        host.move_in()
        with machine.server(SERVICE) as server:
            clients = [socket_of(BOB), socket_of(SERVICE)]
            for client in clients:
                client.bind((SERVER, 0))
            return [http_status_through(client, server.admin) for client in clients]

    with contextlib.closing(Host(tmp_path, "host")) as host, ThreadPoolExecutor(1) as thread:
        host.shell(f"ip address add {SERVER}/32 dev lo")
        assert thread.submit(ask_from_another_address, host).result() == [403, 200]


def test_a_socket_that_is_bound_to_the_loopback_device_has_its_owner(machine):
    with machine.server(SERVICE) as server:
        assert http_status_through(socket_of(SERVICE, b"lo"), server.admin) == 200
        assert http_status_through(socket_of(BOB, b"lo"), server.admin) == 403
    with socket_of(BOB, b"lo") as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        assert not machine.admits(ALICE, "{}:{}".format(*listener.getsockname()))
        assert all(f"another user (uid {BOB})" in said for said in machine.said)


def test_a_member_whose_ticket_has_ended_gets_a_new_one(machine):
    """A ticket ends with a restart, or if many clients connect at once. Here it is used up."""
    moved = f"{machine.socket}.moved"
    with (
        machine.server(SERVICE) as server,
        socket.socket(socket.AF_UNIX) as relay,
        ThreadPoolExecutor(1) as thread,
    ):
        os.rename(machine.socket, moved)
        relay.settimeout(wire.DEADLINE)
        relay.bind(machine.socket)
        os.chmod(machine.socket, 0o660)
        relay.listen()
        member = thread.submit(machine.ctl, ALICE, server, "jobs", groups=[TEAM])
        with relay.accept()[0] as client, contextlib.closing(wire.Connection(moved)) as conn:
            os.rename(moved, machine.socket)
            hello = client.recv(4096)
            for _ in range(2):
                conn.send_raw(hello)
                answer = conn.sock.recv(4096)
            client.sendall(answer)
            assert member.result()[0] == 0, member.result()


def test_the_admin_key_admits_a_stranger(machine):
    with machine.server(SERVICE, f"--admin-key={KEY}") as server:
        assert http_status(BOB, server.admin, f"/{KEY}/v1/jobs") == 200
        assert http_status(BOB, server.address, f"/{KEY}/v1/jobs") == 404
        assert http_status(BOB, server.address, "/v1/jobs") == 403


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
@pytest.mark.parametrize("owner", [BOB, NOBODY])
def test_a_client_sends_nothing_to_a_program_of_another_ordinary_user(machine, family, owner):
    with acting_as(owner), socket.socket(family) as listener:
        listener.bind(machine.socket if family == socket.AF_UNIX else ("127.0.0.1", 0))
        listener.listen()
        os.seteuid(ROOT)
        if family == socket.AF_UNIX:
            os.chmod(machine.socket, 0o666)
        name = listener.getsockname()
        address = f"unix:{name}" if family == socket.AF_UNIX else "{}:{}".format(*name)
        for user in ALICE, ROOT:
            assert not machine.admits(user, address)
            assert all(f"another user (uid {owner})" in said for said in machine.said)
        listener.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                with listener.accept()[0] as accepted:
                    assert accepted.recv(1) == b""


def test_the_tool_checks_the_listener_that_its_address_leads_to(machine, tmp_path):
    if not can_make_networks():
        pytest.skip("needs iproute2")

    def ask(host, bound, asked):
        host.move_in()
        with socket_of(BOB) as listener:
            listener.bind((bound, 0))
            listener.listen()
            _, said = machine.ctl(ALICE, f"{asked}:{listener.getsockname()[1]}", "status")
        return "another user" in said

    with contextlib.closing(Host(tmp_path, "host")) as host, ThreadPoolExecutor(1) as thread:
        host.shell(f"ip address add {SERVER}/32 dev lo")
        assert not thread.submit(ask, host, "0.0.0.0", "192.0.2.1").result()
        assert thread.submit(ask, host, "0.0.0.0", SERVER).result()
        assert thread.submit(ask, host, "127.0.0.1", "0.0.0.0").result()


def test_a_colleague_uses_a_shared_server_by_its_group_or_by_a_setting(machine):
    with machine.server(ALICE, "--local=open") as server:
        assert machine.admits(ALICE, server) and not machine.admits(BOB, server)
        assert machine.admits(BOB, server, GRADFOLD_INSECURE="1")
        assert machine.admits(BOB, f"unix:{machine.socket}", groups=[TEAM])
