"""Starts gradfold on the machines of ethernet.py."""

import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import ethernet
from process import Failed

TOP = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("GRADFOLD_BUILD", TOP / "build/release")).resolve()
JOB = "benchmark"
_MAX_SECONDS = 3600
_READ_METRICS = """import urllib.request
print(urllib.request.urlopen("http://127.0.0.1:7434/metrics").read().decode())"""


def environment(build, home, checkout=TOP):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != "VIRTUAL_ENV" and not name.startswith("XDG_")
    }
    programs = [str(build / "bin"), os.path.dirname(sys.executable), os.environ["PATH"]]
    return {
        **inherited,
        "HOME": home,
        "TMPDIR": home,
        "PATH": os.pathsep.join(programs),
        "PYTHONPATH": f"{checkout}/client/python:{build}/python",
        "GLOO_SOCKET_IFNAME": "eth0",
        "GRADFOLD_LIBRARY": str(build / "client/libgradfold.so.0"),
        "GRADFOLDD_IDENTITY": f"{home}/identity",
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
    }


def new_token(variables):
    """Makes the secrets that all servers share, and returns a worker's token."""
    for words in (["init", variables["GRADFOLDD_IDENTITY"]], ["new", "--quiet", "--job", JOB]):
        done = subprocess.run(
            ["gradfold", "token", *words], env=variables, check=True, capture_output=True, text=True
        )
    return done.stdout.strip()


def wait_for_all(processes, seconds):
    """Returns the exit statuses when all processes have ended, one has failed, or at a timeout."""
    deadline = time.monotonic() + seconds
    while True:
        statuses = [process.poll() for process in processes]
        if None not in statuses or any(statuses) or time.monotonic() > deadline:
            return statuses
        time.sleep(0.2)


def through_one_server(hosts, build, words):
    """Runs `gradfold run WORDS` on all hosts, with a server on the first.

    Returns the JSON that one rank prints after "result", and the server's traffic in both
    directions as "server_mb".
    """
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-bench-"))
        log = stack.enter_context(open(f"{home}/log", "ab"))
        variables = environment(build, home)
        variables["GRADFOLD_TOKEN"] = new_token(variables)

        def start(host, *command):
            return ethernet.start(
                stack, [*host.enter, *command], cwd=home, stdout=log, stderr=log, env=variables
            )

        start(hosts[0], "gradfoldd", "--listen=0.0.0.0:7433", "--state-dir=off", "--unix=off")
        command = ["gradfold", "run", "--server", ethernet.address(0), "--job", JOB]
        command += ["--listen", "off", "--nnodes", str(len(hosts)), *words]
        launchers = [start(host, *command) for host in hosts]
        deadline = time.monotonic() + _MAX_SECONDS
        statuses = [launcher.wait(deadline - time.monotonic()) for launcher in launchers]
        output = Path(log.name).read_text(errors="replace")
        if any(statuses):
            raise Failed(f"the exit statuses are {statuses}\n{output[-6000:]}")
        metrics = subprocess.check_output(
            [*hosts[0].enter, sys.executable, "-c", _READ_METRICS], text=True
        )
    counters = re.findall(r"^gradfoldd_(?:received|sent)_bytes_total (\S+)$", metrics, re.M)
    result = json.loads(re.search(r"result (\{.*\})", output)[1])
    return {**result, "server_mb": sum(map(float, counters)) / 1e6}
