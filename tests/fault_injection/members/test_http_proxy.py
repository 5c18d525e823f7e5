# Tests http_proxy.c, proxy_login.c, routes.c.
"""A machine whose only way out is Debian's tinyproxy, on the router of a cluster."""

import contextlib
import shutil
import sys

import network
import pytest
from members import Cluster, expect_status_0
from server import wait_until

PASSWORD = "pass-word.7"  # tinyproxy allows no other characters
PROXY = f"{network.SERVER}:3128"
NAME = "server.invalid"  # only the proxy knows this name
DIRECT_ROUTES = {
    "refuses": "reject with tcp reset",
    "is_unreachable": "reject with icmp type host-unreachable",
    "drops": "drop",
}

pytestmark = pytest.mark.skipif(not shutil.which("tinyproxy"), reason="needs tinyproxy")


def proxy_url(password=PASSWORD, address=PROXY):
    return f"http://alice:{password}@{address}/"


@contextlib.contextmanager
def tinyproxy(host, hosts=""):
    """Runs the proxy on a host, with `hosts` as its /etc/hosts."""
    (host.folder / "hosts").write_text(hosts)
    (host.folder / "proxy.conf").write_text(f"Port 3128\nBasicAuth alice {PASSWORD}\n")
    script = "mount --bind hosts /etc/hosts && exec tinyproxy -d -c proxy.conf"
    proxy = network.Command(host.folder / "proxy.log")
    words = [*host.enter, "unshare", "--mount", "sh", "-c", script]
    proxy.execute(words, host.folder, network.environment(host.folder))
    try:
        wait_until(lambda: host.shell("ss -Hltn sport = :3128"), "the start of tinyproxy")
        yield proxy
    finally:
        proxy.kill()


def block_direct_route(machine, action):
    machine.shell(
        "nft 'table ip firewall { chain out { type filter hook output priority 0; "
        f'oif != "lo" tcp dport 7433 {action}; }}; }}\''
    )


class Pinger:
    """A machine that pings the dedicated server on its router."""

    def __init__(self, cluster):
        cluster.start_server()
        self.machine = cluster.add()
        self.token = cluster.server.shell("gradfoldctl token new --quiet --job '*'").strip()

    def ping(self, url, *variables, host=network.SERVER, verb="ping"):
        """Returns whether the server has answered, and the output with the trace."""
        variables = [f"GRADFOLD_TOKEN={self.token}", "GRADFOLD_TRACE=1", *variables]
        command = ["gradfoldctl", verb, "--server", f"{host}:7433"]
        self.machine.run([f"https_proxy={url}", *variables, *command], in_terminal=False)
        return self.machine.status() == 0, self.machine.output()


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, steps=100) as started:
        yield started


@pytest.fixture
def proxy(cluster):
    with tinyproxy(cluster.server, f"{network.SERVER} {NAME}\n") as started:
        yield started


@pytest.fixture
def pinger(cluster):
    return Pinger(cluster)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("route", DIRECT_ROUTES)
def test_the_proxy_is_used_if_the_direct_route_fails(pinger, proxy, route):
    block_direct_route(pinger.machine, DIRECT_ROUTES[route])
    has_answer, output = pinger.ping(proxy_url())
    assert has_answer and "through the proxy" in output and "with TLS" in output
    assert PASSWORD not in output


def test_the_proxy_gets_a_name_that_only_it_knows_and_a_decoded_password(pinger, proxy):
    password = PASSWORD.replace("-", "%2d").replace(".", "%2E")
    has_answer, output = pinger.ping(proxy_url(password), host=NAME)
    assert has_answer, output


def test_the_direct_route_comes_first(pinger, proxy):
    has_answer, output = pinger.ping(proxy_url())
    assert has_answer and "through the proxy" not in output


@pytest.mark.slow
def test_a_proxy_that_hangs_does_not_hide_a_server_that_starts(cluster, pinger):
    cluster.server.shell(
        "nft 'table ip hole { chain in { type filter hook input priority 0; "
        "tcp dport 3128 counter drop; }; }'"
    )
    cluster.server.kill()
    program = "import gradfold; gradfold.connect(connect_timeout=9)"  # the proxy gets 10 s
    variables = [f"GRADFOLD_TOKEN={pinger.token}", f"GRADFOLD_SERVER={network.SERVER}"]
    pinger.machine.run([f"https_proxy={proxy_url()}", *variables, "python3", "-c", program])
    wait_until(lambda: "packets 0" not in cluster.server.shell("nft list table hole"), "a packet")
    cluster.start_server()
    expect_status_0([pinger.machine])


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    "url, reason",
    [
        (proxy_url("wrong@secret/x"), f"the proxy {PROXY} of https_proxy: it answers 'HTTP/1.0 40"),
        (f"socks5://alice:secret@{PROXY}", "only proxies with http:// are supported"),
        ("http://alice:secret", "expected http://HOST:PORT"),
    ],
    ids=["password", "scheme", "no_host"],
)
def test_an_error_says_why_the_proxy_fails_and_hides_the_password(pinger, proxy, url, reason):
    block_direct_route(pinger.machine, DIRECT_ROUTES["refuses"])
    has_answer, output = pinger.ping(url)
    assert not has_answer and "Connection refused, and " in output and reason in output
    assert "secret" not in output


def test_a_wrong_password_is_sent_once_and_gets_no_advice_about_the_server(pinger, proxy):
    block_direct_route(pinger.machine, DIRECT_ROUTES["refuses"])
    _, output = pinger.ping(proxy_url("wrong"))
    assert "Check the user and the password" in output and "start gradfoldd" not in output
    assert 1 <= proxy.output().count("CONNECT 10.") <= 2  # a second one may follow after 5 s


def test_python_gives_no_advice_about_the_server_for_a_wrong_password(pinger, proxy):
    block_direct_route(pinger.machine, DIRECT_ROUTES["refuses"])
    variables = [f"https_proxy={proxy_url('wrong')}", f"GRADFOLD_TOKEN={pinger.token}"]
    program = f"import gradfold; gradfold.connect('{network.SERVER}:7433')"
    pinger.machine.run([*variables, sys.executable, "-c", program], in_terminal=False)
    assert pinger.machine.status() != 0
    output = pinger.machine.output()
    assert "Check the user and the password" in output and "Start gradfoldd" not in output


def test_neither_a_plain_connection_nor_one_to_loopback_uses_the_proxy(pinger, proxy):
    block_direct_route(pinger.machine, DIRECT_ROUTES["refuses"])
    assert not pinger.ping(proxy_url(), "GRADFOLD_INSECURE=1")[0]
    assert not pinger.ping(proxy_url(), host="localhost")[0]
    assert "CONNECT " not in proxy.output()


def test_a_proxy_on_loopback_does_not_make_the_server_local(pinger):
    """Without a token, a connection to a server on loopback would be plain."""
    with tinyproxy(pinger.machine, f"{network.SERVER} {NAME}\n"):
        url = proxy_url(address="127.0.0.1:3128")
        _, output = pinger.ping(url, "GRADFOLD_TOKEN=", host=NAME)
    assert "this server wants a token" in output
    assert "the server answers" not in output  # the client has refused the certificate


@pytest.mark.slow
def test_the_join_command_works_through_the_proxy(cluster, proxy):
    first, second = cluster.add(), cluster.add()
    second.put_behind_nat()
    block_direct_route(second, "drop")
    join_command = first.run(cluster.first_command()).train().join_command()
    second.run([f"HTTPS_PROXY={proxy_url()}", *join_command]).train(3)
    cluster.expect_oracle([first, second])
    expect_status_0([first, second])
    assert PASSWORD not in second.output()


@pytest.mark.slow
@pytest.mark.parametrize("action", ["refuses", "drops"])
def test_status_uses_the_proxy_like_a_worker(cluster, proxy, action):
    pinger = Pinger(cluster)
    assert pinger.ping(proxy_url(address="127.0.0.1:1"), verb="status")[0]
    block_direct_route(pinger.machine, DIRECT_ROUTES[action])
    assert pinger.ping(proxy_url(), "no_proxy=*", verb="status")[0]
    if action == "refuses":
        for url in proxy_url("wrong@secret"), "http://alice:wrong@secret@[/":
            has_answer, output = pinger.ping(url, verb="status")
            assert not has_answer and "proxy of https_proxy" in output and "secret" not in output


@pytest.mark.slow
def test_a_machine_with_a_wrong_password_says_so_and_pauses(cluster, proxy):
    members, behind = cluster.start([cluster.add() for _ in range(3)]), cluster.add()
    block_direct_route(behind, DIRECT_ROUTES["refuses"])
    behind.run([f"https_proxy={proxy_url('old')}", *members[0].join_command()])
    behind.wait_for("it answers 'HTTP/1.0 40.*The next login follows after 5 s")
    behind.wait_for("The next login follows after 30 s")
    assert proxy.output().count("CONNECT 10.") <= 3
