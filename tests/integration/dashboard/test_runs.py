# Tests run.c.
"""What the dashboard, `gradfold status` and /metrics tell about runs whose truth is known."""

import contextlib
import json
import os
import re
import subprocess
import urllib.request

import pytest
from browser import Browser
from harness import BUILD
from network import SECONDS, Command, Network, environment, needs_launcher
from server import Server, wait_until

import gradfold

PARAMETERS = 500 * 500
PROGRAM = """
import os, socket, time, torch, gradfold.torch, held

def is_asked(word):
    return socket.gethostname() == "host1" and os.path.exists(f"{os.environ['HELD_FOLDER']}/{word}")

torch.distributed.init_process_group()
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(500, 500, bias=False))
opt = torch.optim.AdamW(model.parameters(), lr=0.005)
for step in gradfold.torch.steps(5000, model, opt):
    held.before("always")
    time.sleep(1.1 if is_asked("sleep") else 0.1)
    if is_asked("crash") or is_asked("bug"):
        os.system("rm -f $HELD_FOLDER/crash")
        raise MemoryError("out of memory")
    x = torch.randn(64, 500)
    opt.zero_grad()
    loss = (model(x) - x.flip(1)).square().mean()
    loss.backward()
    opt.step()
    gradfold.torch.log(loss=loss)
"""
# It has neither steps() nor an integration.
PLAIN_PROGRAM = """
import sys, time, torch
torch.distributed.init_process_group()
opt = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
for step in range(7):
    opt.step()
print("trained", flush=True)
exec(sys.argv[1])
"""


def fetch(url):
    with urllib.request.urlopen(url, timeout=SECONDS) as answer:
        return answer.read().decode()


class Page:
    """The dashboard of one machine, through the address that its launcher prints."""

    def __init__(self, browser, machine):
        port, path = machine.wait_for(r"dashboard is at http://127.0.0.1:(\d+)(/\w+/)#").groups()
        self.url = f"http://127.0.0.1:{machine.forward(int(port))}{path}"
        self._browser = browser
        browser.open(f"{self.url}#training")

    def shows(self, pattern, picture=None):
        def search():
            return re.search(pattern, self._browser.text())

        with contextlib.suppress(AssertionError):
            wait_until(search, pattern, SECONDS, 0.2)
        assert (match := search()), self._browser.text()
        if picture:
            os.makedirs(f"{BUILD}/screenshots", exist_ok=True)
            self._browser.picture(f"{BUILD}/screenshots/run-{picture}.png")
        return match

    def samples(self, name):
        pattern = rf'^gradfoldd_run_{name}{{job="training"(?:,\w+="(.*)")?}} (.*)'
        samples = re.findall(pattern, fetch(f"{self.url}metrics"), re.M)
        return {label: float(value) for label, value in samples}


@pytest.mark.exhaustive
def test_a_slow_link_a_straggler_a_crash_and_a_lost_machine(tmp_path):
    with Network(tmp_path, machines=3, start_server=False) as network, Browser() as browser:
        first, second, third = network.machines
        for machine in network.machines:
            machine.shell("tc qdisc add dev eth0 root tbf rate 10mbit burst 32kb latency 100ms")
        browser.look(1100)
        network.variables["GRADFOLD_LOSSLESS"] = "off"
        network.join(PROGRAM, options=["--max-restarts", "1"])
        page = Page(browser, third)

        third.wait_for(r"the network is the limit.* --compression int8.* --sync-every N")
        page.shows(r"running at step \d+ of 5,000, .* left(?s:.*)network is the limit", "slow-link")
        ring_bytes = 2 * (3 - 1) * 4 * PARAMETERS  # of all machines together
        assert 0.9 < sum(page.samples("sent_bytes").values()) / ring_bytes < 1.3
        for name in ("host0", "host1", "host2"):
            assert page.samples("network_seconds")[name] > page.samples("compute_seconds")[name]

        (network.held / "sleep").touch()
        for machine in network.machines:
            machine.shell("tc qdisc del dev eth0 root")
        wait_until(lambda: page.samples("straggler_seconds")["host0"] > 0.7, "a wait", 2 * SECONDS)
        page.shows("host1 straggler", "straggler")
        assert not re.search("host[02] straggler", browser.text())
        assert re.search(r"(?m)^  host1 .* straggler$", first.shell("gradfold status"))
        (network.held / "sleep").unlink()

        network.hold("always")
        page.shows(r"waiting at step \d+ of 5,000: host0 has waited .* for rank 2 on host2", "hung")
        assert "none so far" in browser.text()
        assert page.samples("steps_at_risk")["one_machine"] < page.samples("step")[""]
        (network.held / "crash").touch()
        network.release("always")
        crash = "rank 1 on host1 has failed: MemoryError: out of memory"
        page.shows(f"restarting at step .*{crash}")
        page.shows(f"running at(?s:.*){crash}. After .*, the run resumed from step")

        first.vanish()
        page.shows(r"waiting at step \d+ of 5,000: host2 has lost contact with host0", "lost")
        first.clear()
        (network.held / "sleep").touch()
        first.start("spare")
        page = Page(browser, first)
        history = f"(?s:.*)lost contact with host0. After .* on spare, host1, host2(?s:.*){crash}"
        # This picture is docs/images/dashboard.png.
        page.shows(f"running at(?s:.*)\nspare\t.*\nhost1 straggler{history}", "replaced")
        assert page.samples("interruptions_total") == {"": 2}
        assert 0 < page.samples("goodput_ratio")[""] < 1
        report = json.loads(fetch(f"{page.url}v1/jobs/training/run"))
        assert report["curves"]["loss"][0][0] < report["interruptions"][-1]["step"]
        assert third.output().count("the network is the limit") == 1

        (network.held / "bug").touch()
        page.shows(f"failed at step .*{crash}", "failed")
        assert "has destroyed" not in browser.text()  # which is only a consequence
        assert [machine.status() for machine in network.machines] == [1, 1, 1]
        assert re.match(rf"train-\w+  failed at step .*{crash}", second.shell("gradfold status"))


@pytest.fixture
def launch(tmp_path):
    needs_launcher()
    (tmp_path / "train.py").write_text(PLAIN_PROGRAM)
    commands = []

    def start(job, ending, *options):
        commands.append(Command(tmp_path / f"{job}.log"))
        words = ["gradfold", "run", "--job", job, *options, "train.py", ending]
        commands[-1].execute(words, tmp_path, environment(tmp_path))
        return commands[-1]

    yield start
    for command in commands:
        command.kill()


def status(home, *words):
    command = ["gradfold", "status", *words]
    return subprocess.check_output(command, env=environment(home), text=True, timeout=SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "ending, signal, said",
    [
        ("pass", None, "finished at step 7"),
        ("1 / 0", None, "failed at step 7: .*ZeroDivisionError"),
        pytest.param("time.sleep(600)", 15, "stopped at step 7", marks=pytest.mark.exhaustive),
        pytest.param("time.sleep(600)", 9, "unknown ", marks=pytest.mark.exhaustive),
    ],
)
def test_the_end_is_reported_and_never_guessed(launch, tmp_path, ending, signal, said):
    with Server() as server:
        admin = "--admin={}:{}".format(*server.admin)
        command = launch("job", ending, "--server={}:{}".format(*server.address))
        command.wait_for("trained")
        if signal:
            wait_until(lambda: "running at step 7" in status(tmp_path, admin), "a report", SECONDS)
            assert status(tmp_path, "job").startswith("job  running at step 7")
            command.process.send_signal(signal)
        command.status()
        assert re.match(f"job  {said}", status(tmp_path, "job"))
        with pytest.raises(subprocess.CalledProcessError, match="status 1"):  # not: no server
            status(tmp_path, "another-job")
        wait_until(lambda: re.search(f"\njob  {said}", status(tmp_path, admin)), said, SECONDS)
        assert f'run_state{{job="job",state="{said.split()[0]}"}} 1\n' in server.http("/metrics")


def test_a_wrong_report_reaches_neither_metrics_nor_the_terminal(tmp_path):
    with Server() as server, gradfold.connect("{}:{}".format(*server.address)) as client:
        summary = 'odd"\n\x1b[1mbold\nstep - 3\nlogged a"} 1\nother - 1\nlogged b 2\nlogged c 3'
        for job, report in (("text", b'{"lines": ["\\u001b[1mline"]}'), ("damaged", b"{")):
            client.create_keys(job)
            client.put(job, "status/report", report)
            client.put(job, "status/summary", summary.encode())
        assert re.findall('gradfoldd_run_(.*job="text".*)', server.http("/metrics")) == [
            'state{job="text",state="unknown"} 1',
            'step{job="text"} 3',
            'logged{job="text",name="b"} 2',
        ]
        printed = status(tmp_path, "--admin={}:{}".format(*server.admin))
        assert "\ntext  unknown ?[1mbold\n  ?[1mline\n" in printed
        assert "\ndamaged  unknown" in printed
