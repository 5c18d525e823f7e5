"""The dashboard says only what is true, and can be used: in a real browser."""

import contextlib
import math
import re
import socket
import subprocess
import threading
import time
import urllib.parse

import numpy as np
import pytest
from browser import Browser
from server import BIN, SCALE, Server, wait_until
from test_tls import SecureServer
from test_tokens import narrow

import gradfold

pytestmark = pytest.mark.slow

LIKE = {"w": np.zeros(2, np.float32)}
ONES = {"w": np.ones(2, np.float32)}


class Page:
    def __init__(self, browser, server):
        self.browser, self.server = browser, server
        self.address = "{}:{}".format(*server.address)
        self.text, self.run = browser.text, browser.run

    def open(self, job="", text="live"):
        self.browser.open(f"http://{self.address}/#{job}")
        self.until(text)

    def until(self, text, selector="body"):
        with contextlib.suppress(AssertionError):
            wait_until(lambda: text in self.text(selector), text, 20 * SCALE, 0.1)
        assert text in self.text(selector)

    def all(self, selector, attribute="innerText"):
        script = "return [...document.querySelectorAll(arguments[0])].map((e) => e[arguments[1]])"
        return self.run(script, selector, attribute)


@pytest.fixture(scope="module")
def browser():
    with Browser() as started:
        started.devtools("Security.setIgnoreCertificateErrors", ignore=True)
        yield started


@pytest.fixture
def page(browser):
    with Server("--state-dir", "off") as server:
        browser.look(1280)
        yield Page(browser, server)
        browser.open("about:blank")
    assert [entry for entry in browser.log("browser") if entry["source"] != "network"] == []


@pytest.fixture
def client(page):
    with gradfold.connect(page.address) as connected:
        yield connected


def run_rounds(client, name, scalars, tensors=ONES, pause=0):
    client.create_job(name, tensors, 1)
    for number, values in enumerate(scalars):
        time.sleep(pause)
        client.push_pull(name, number, 0, 0, tensors, scalars=values)


def test_a_frozen_server_greys_the_jobs(page, client):
    run_rounds(client, "job", [{}])
    page.open()
    grey = "return getComputedStyle(document.getElementById('view')).filter"
    with page.server.paused():
        page.until("no answer within", "header")
        assert page.run(grey) == "grayscale(1)" and "What follows is old" in page.text()
    page.until("live", "header")
    assert page.run(grey) == "none"


def test_a_new_job_with_an_old_name_gets_a_fresh_page(page, client):
    run_rounds(client, "job", [{"old": 1}] * 3)
    page.open("job", "old")
    client.delete_job("job")
    run_rounds(client, "job", [{"new": 2}] * 2)
    page.until("new", "[data-is=scalars]")
    assert page.all("[data-is=scalars] h2") == ["new"]


def test_of_two_workers_the_slow_one_with_large_gradients_is_marked(page, client):
    client.create_job("job", LIKE, 2)
    for number in range(3):
        client.push("job", number, 0, 0, ONES, final=True)
        time.sleep(0.5)
        client.push("job", number, 1, 0, {"w": 100 * ONES["w"]}, final=True)
    page.open("job", "worker 1 141.4")
    assert "worker 0" not in page.text("[data-is=health]")
    lanes = page.all("tbody canvas", "ariaLabel")
    assert "0 late" in lanes[0] and "3 late" in lanes[1]


def test_a_nan_is_a_warning_in_the_list_and_on_the_page(page, client):
    run_rounds(client, "job", [{"loss": 1}, {"loss": math.nan}])
    page.open("", "'loss' of worker 0 was NaN or infinite in round 1")
    page.open("job", "mean NaN")
    assert "was NaN" in page.text(".problems")


def test_asynchronous_sgd_is_healthy_until_a_worker_is_killed(page, client):
    client.create_job("job", LIKE, 4, quorum=1, initial=LIKE)
    killed = page.server.connect()
    for number in range(1, 13):
        if number % 4 == 3:
            killed.call("push", job="job", round=number, worker=3, sequence=number, final=True)
        else:
            client.push("job", number, number % 4, number, ONES, final=True)
    page.open("job", "computes")
    assert re.match(r"version\s+12\s", page.text(".figures"))
    assert "missing" not in page.text()
    assert page.text(".events") == ""
    killed.close()
    page.until("lost", "tbody tr:nth-child(4)")
    assert page.text("tbody").count("lost") == 1
    page.open("", "version 12")
    client.create_job("other", LIKE, 1)
    page.until("other")
    page.run("document.querySelector('input').focus()")
    page.browser.type("lost")
    assert page.all(".jobs strong") == ["job"]


def test_a_worker_with_a_norm_of_only_one_share_is_not_marked_as_odd(page, client):
    client.create_job("job", LIKE, 2)
    for worker in range(2):
        client.push("job", 0, worker, 0, ONES, final=True)
    page.open("job", "grey: each worker")
    page.run("""
        const other = {round: 0, number: 1, workers: [{worker: 0, norm: 1}]};
        view.joinNorms([other, ...view.rounds], 2);
        view.drawCharts();""")
    assert "worker 1" not in page.text("[data-is=health]")


def worker_rows(page):
    return [row.split("\t") for row in page.all(".workers tbody tr")]


def test_each_worker_of_an_asynchronous_job_has_its_state_rate_and_age(page, client):
    client.create_job("job", LIKE, 1000, quorum=1, initial=LIKE, optimizer=gradfold.optim.SGD(0.5))
    with gradfold.connect(page.address) as leaving:
        leaving.describe("job")
        leaving.pull("job")
        client.push("job", None, 3, None, ONES, final=True)
        leaving.push("job", None, 700, None, ONES, final=True)
    page.open("job", "has left")
    client.push_pull("job", None, 3, None, ONES)
    client.push_pull("job", None, 3, None, ONES, lr=0.25)
    page.until("0.25", ".figures")
    [worker, rate, age, state], left = worker_rows(page)
    assert (worker, age, state) == ("3", "0", "computes") and float(rate) > 0
    assert left == ["700", "–", "1", "has left"]
    client.delete_job("job")
    page.until("there is no such job")
    assert "computes" not in page.text()


def test_a_restarted_server_has_no_workers_yet(browser, tmp_path):
    with Server("--state-dir", str(tmp_path / "state")) as server:
        page = Page(browser, server)
        with gradfold.connect(page.address) as client:
            run_rounds(client, "job", [{}], {"dense/kernel:0": ONES["w"]})
        server.stop()
    with Server("--state-dir", str(tmp_path / "state")) as server:
        page = Page(browser, server)
        page.open("", "no workers yet")
        page.open("job", "not seen since the restart")
        page.until("dense/kernel:0", "[data-is=health]")
        browser.open("about:blank")


def test_a_nearly_full_table_needs_attention(page, client):
    nodes = [gradfold.Node("users", (None, 2), rows=100, capacity=100)]
    client.create_job("job", nodes, 1, initial={})
    rows = gradfold.Rows(np.arange(91), np.ones((91, 2), np.float32))
    client.push("job", 1, 0, 0, {"users": rows}, final=True)
    page.open("", "the table 'users' is at least 90% full")
    assert page.all(".jobs h2") == ["Need attention"]
    page.open("job", "no export yet")
    page.until("users\t91\t100\t91%", ".tables")


@pytest.mark.parametrize("name", ["%", "a b", "%25"])
def test_a_wrong_address_is_no_failure_of_the_server(page, name):
    page.open(name, "no job can have this name")
    assert page.text("#server") == "live"


def test_a_long_curve_is_thinned_evenly_and_keeps_its_beginning(page, client):
    run_rounds(client, "job", [{"loss": 1}])
    page.open("job", "loss")
    kept = page.run("""
        for (let i = 0; i < 50; i++) {
          const next = view.rounds.at(-1).round + 1;
          const copy = (_, k) => ({...view.rounds[0], round: next + k});
          const rounds = Array.from({length: 1000}, copy);
          view.take({rounds, events: [], last: view.last});
        }
        return view.rounds.map((round) => round.round)""")
    assert (kept[0], kept[-1]) == (0, 50_000) and 500 < len(kept) <= 2000
    assert max(np.diff(kept)) < 200


def test_the_time_of_a_round_and_the_rate_agree_after_a_stall(page, client):
    run_rounds(client, "job", [{}] * 10)
    time.sleep(2)
    client.push_pull("job", 10, 0, 0, ONES)
    page.open("job", "running")
    wait_until(lambda: page.text("[data-is=rate]") != "–", "the rate")
    seconds = float(page.text("[data-is=seconds]").removesuffix(" s"))
    assert seconds * float(page.text("[data-is=rate]")) == pytest.approx(60, rel=0.12)


def test_the_list_keeps_focus_place_and_filter(page, client):
    for number in range(40):
        client.create_job(f"job-{number}", LIKE, 1)
    client.create_job("other", LIKE, 1)
    page.open("", "other")
    page.run("document.querySelector('input').focus()")
    page.browser.type("job")
    assert len(page.all(".jobs a")) == 40
    page.run("document.querySelector('a[href=\"#job-30\"]').focus()")
    client.push_pull("job-39", 0, 0, 0, ONES)
    page.until("Running")
    assert page.all(".jobs h2") == ["Running", "Not begun"]
    place = page.run("return scrollY")
    page.browser.press("Enter")
    page.until("job-30", "h1")
    page.run("history.back()")
    page.until("Jobs", "h1")
    assert place > 0 and page.run("return scrollY") == place
    assert page.run("return document.activeElement.hash") == "#job-30"
    assert len(page.all(".jobs a")) == 40


@pytest.mark.parametrize("width", [320, 390, 1280])
def test_long_names_fit_and_show_as_written(page, client, width):
    lora = "base_model.model.model.layers.10.self_attn.q_proj.lora_A.default.weight" * 2
    tensors = {lora: ONES["w"], "权重.größe": ONES["w"]}
    run_rounds(client, "a-long-name-of-a-job", [{"loss": 1}] * 2, tensors)
    page.browser.look(width)
    page.open("", "a-long")
    assert page.all(".jobs strong", "offsetHeight")[0] < 30
    page.open("a-long-name-of-a-job", "权重.größe")
    assert lora in page.text()
    assert page.run("return document.documentElement.scrollWidth") <= width


@pytest.mark.parametrize("name", [".", ".."])
def test_a_job_of_dots_opens(page, client, name):
    run_rounds(client, name, [{"loss": 5}])
    page.open(name, "mean 5")


def test_an_elastic_jobs_metrics_are_charts_that_can_be_read(page, client):
    loop = gradfold.ElasticLoop(client, "job", {}, LIKE, 1, metrics=True, check_determinism=False)
    with loop:
        for step in loop.steps(31):
            for index in loop.microbatches():
                loop.push(index, ONES, 1, metrics={"rate": 2e-4 - step * 1e-6})
            loop.mean()
    page.open("job", "mean 0.00017")
    labels = page.all(".chart:nth-child(2) .dygraph-axis-label-y")
    assert len(set(labels)) == len(labels) >= 3
    page.browser.hover(".chart:nth-child(2) .plot")
    pointed = page.text(".chart:nth-child(2) p")
    step, value = re.fullmatch(r"step (\d+)\s*mean (\S+)", pointed).groups()
    assert float(value) == pytest.approx(2e-4 - int(step) * 1e-6)
    page.run("view.drawCharts()")
    assert page.text(".chart:nth-child(2) p") == pointed


def test_the_lines_of_an_empty_page_create_a_job(page):
    page.open("", f"Workers connect to {page.address}")
    exec(page.text("pre"), {})
    page.until("first\nfinished", ".jobs")


@contextlib.contextmanager
def dashboard_of(pool):
    """Yields the address of the page for several servers."""
    command = [f"{BIN[0]}/gradfoldctl", "dashboard", "--port=0", f"--server={pool}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dashboard:
        try:
            yield dashboard.stdout.readline().split()[0]
        finally:
            dashboard.terminate()


def test_a_curve_has_the_steps_of_all_coordinators(page, client):
    def train(client, steps):
        with gradfold.ElasticLoop(client, "job", {}, LIKE, 1, check_determinism=False) as loop:
            for _ in loop.steps(steps):
                for index in loop.microbatches():
                    loop.push(index, ONES, 1)
                loop.mean()

    with Server() as other:
        address = "{}:{}".format(*other.address)
        pool = f"{address},{page.address}"
        train(client, 3)
        with gradfold.connect(pool) as both:
            train(both, 4)
        with gradfold.connect(address) as later:
            train(later, 7)
        with dashboard_of(pool) as url:
            page.browser.open(f"{url}#job")
            page.until("mean 1")
            rows = page.run("return [...view.charts.values()][0].rows")
    assert [step for step, _ in rows] == list(range(7))


def test_a_spread_job_is_one_job(page):
    with Server("--state-dir", "off") as other:
        pool = "{},{}:{}".format(page.address, *other.address)
        with gradfold.connect(pool) as client, dashboard_of(pool) as url:
            whole = {"dense/kernel:0": np.ones(4 * 2048, np.float32)}
            client.create_job("wide", whole, 1, spread=True)
            client.push_pull("wide", 0, 0, 0, whole)
            page.browser.open(url.removesuffix("/"))
            page.until("spread over 2 servers")
            assert len(page.all(".jobs a")) == 1 and "slowest" not in page.text()
            page.run("location.hash = 'wide'")
            page.until("dense/kernel:0 64", "[data-is=health]")
            assert re.fullmatch(r"32.\d KiB", page.text("[data-is=bytes]"))
            norm = page.run("return view.rounds[0].workers[0].norm")
            assert norm == pytest.approx(np.linalg.norm(whole["dense/kernel:0"]), rel=1e-3)
            address = "{}:{}".format(*other.address)
            other.kill()
            page.until(f"waits for a server: {address} does not answer", ".state")
            other.restart()
            page.until(f"waits for a server: {address} has no share of the job", ".state")
            assert "missing" not in page.text() and "lost" not in page.text()


def test_a_token_is_the_password_over_https(page):
    with SecureServer() as server:
        address = "{}:{}".format(*server.address)
        with gradfold.connect(address, token=server.token()) as client:
            for name in ("mine", "theirs"):
                run_rounds(client, name, [{"loss": 5}])
        password = urllib.parse.quote(narrow(server.token(), "role=reader", "job=mine"), safe="")
        page.browser.open(f"https://me:{password}@{address}/")
        page.until("This token shows only the job mine")
        assert page.all(".jobs strong") == ["mine"]
        page.run("location.hash = 'mine'")
        page.until("mean 5")
        page.run("location.hash = 'theirs'")
        page.until("This token shows only the job mine", ".state")


def relay(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def forward(listener, address, opened):
    with contextlib.suppress(OSError):
        while True:
            near = opened.enter_context(listener.accept()[0])
            far = opened.enter_context(socket.create_connection(address))
            for pair in ((near, far), (far, near)):
                threading.Thread(target=relay, args=pair, daemon=True).start()


def test_the_page_works_behind_a_forwarded_port(page, client):
    run_rounds(client, "job", [{"loss": 5}])
    with contextlib.ExitStack() as opened, socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = (listener, page.server.address, opened)
        threading.Thread(target=forward, args=arguments, daemon=True).start()
        page.browser.open(f"http://127.0.0.1:{listener.getsockname()[1]}/#job")
        page.until("mean 5")
        listener.shutdown(socket.SHUT_RDWR)
