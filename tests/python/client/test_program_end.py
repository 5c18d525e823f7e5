# Tests _client/program_end.py.
"""How a program's end decides its exit status, its wait for pushes, and its goodbye."""

import signal
import subprocess
import sys

import numpy as np
import pytest
from server import SCALE

import gradfold

ONES = {"w": np.ones(2)}
START = """
import atexit, contextlib, gc, math, multiprocessing, os, signal, sys
late = []
atexit.register(lambda: [function() for function in late])  # runs after the handler of gradfold
import numpy as np, gradfold
from gradfold._client import async_pushes
async_pushes.FLUSH_SECONDS = 0.1
address, job = sys.argv[1:3]
def connect():
    return gradfold.connect(address, call_timeout=math.inf)
def push(client, value=math.nan, sequence=0, final=False):
    return client.push_async(job, 0, 0, sequence, {"w": np.full(2, value)}, final=final)
def in_child(function, method="fork"):
    child = multiprocessing.get_context(method).Process(target=function)
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""


def run(folder, address, job, lines, *arguments):
    (folder / "program.py").write_text(START + lines)
    command = [sys.executable, "program.py", address, job.name, *map(str, arguments)]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60 * SCALE)


ENDS_WITH_A_REFUSED_PUSH = {
    "kept": ("client = connect(); kept = push(client)", 1),
    "collected": ("push(connect()); gc.collect()", 1),
    "exit 0": ("with connect() as client: push(client); sys.exit(0)", 1),
    "exit 3": ("with connect() as client: push(client); sys.exit(3)", 3),
    "other error": ("with contextlib.suppress(KeyError), connect() as c: push(c); {}[0]", 1),
    "closed at exit": ("client = connect(); atexit.register(client.close); push(client)", 1),
    "pushed at exit": ("client = connect(); late.append(lambda: push(client))", 1),
    "fork": ("in_child(lambda: push(connect()))", 1),
    "fork in except": ("try: {}[0]\nexcept KeyError: in_child(lambda: push(connect()))", 1),
    "fork and exit 3": (
        "def work():\n    with connect() as client: push(client); sys.exit(3)\nin_child(work)",
        3,
    ),
    "forkserver": (
        "def work(): push(connect())\nif __name__ == '__main__': in_child(work, 'forkserver')",
        1,
    ),
    "spawn": (
        "def work(): push(connect())\nif __name__ == '__main__': in_child(work, 'spawn')",
        1,
    ),
    "seen after the collection": (
        "kept = push(connect())\nwith contextlib.suppress(gradfold.NonFinite): kept.wait()",
        0,
    ),
    "cancelled at exit": ("client = connect(); late.append(push(client).cancel)", 0),
    "several seen by close": (
        "with contextlib.suppress(gradfold.NonFinite), connect() as client:\n"
        "    kept = [push(client, sequence=i) for i in range(3)]",
        0,
    ),
    "one of several seen": (
        "with contextlib.suppress(gradfold.NonFinite), connect() as client:\n"
        "    kept = [push(client, sequence=i) for i in range(3)]; kept[0].wait()",
        0,
    ),
}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("end", ENDS_WITH_A_REFUSED_PUSH)
def test_the_status_is_0_only_if_the_program_has_got_the_error(
    tmp_path, client, address, name, end
):
    lines, status = ENDS_WITH_A_REFUSED_PUSH[end]
    done = run(tmp_path, address, client.create_job(name, ONES, 1), lines)
    assert done.returncode == status, done.stderr
    assert status == 0 or "NaN" in done.stderr


def test_a_failing_exit_keeps_other_exit_handlers_and_buffered_files(
    tmp_path, client, address, name
):
    lines = """
file = open("log", "w")
file.write("main ")
late.append(lambda: (file.write("handler"), print("output")))
client = connect()
kept = push(client)
late.append(lambda: client.push(job, 0, 0, 1, final=True))
"""
    job = client.create_job(name, ONES, 1)
    done = run(tmp_path, address, job, lines)
    assert (done.returncode, done.stdout) == (1, "output\n")
    assert (tmp_path / "log").read_text() == "main handler"
    assert client.describe(job).open_round == 0


HANDLE = "signal.signal(signal.SIGTERM, lambda *_: {}); signal.raise_signal(signal.SIGTERM)"
HASTY_ENDS = {
    "uncaught": "{}[0]",
    "finally": "try: {}[0]\nfinally: client.close()",
    "close in a handler": HANDLE.format("client.close()"),
    "exit 0 in a handler": "with client: " + HANDLE.format("sys.exit(0)"),
    "exit 3": "with client: sys.exit(3)",
}
INTERRUPT = """
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
signal.setitimer(signal.ITIMER_REAL, 0.3)
"""
HASTY_ENDS["exit 0 in a pull"] = INTERRUPT + "client.pull(job, 0)"
HASTY_ENDS["exit 0 in a wait"] = INTERRUPT + "client.pull_async(job, 0).wait()"


@pytest.mark.sampled
@pytest.mark.parametrize("end", HASTY_ENDS)
def test_a_failure_or_a_signal_does_not_wait_for_a_stalled_push(
    tmp_path, running, client, address, name, end
):
    lines = f"""
client = connect()
client.describe(job)
os.kill(int(sys.argv[3]), signal.SIGSTOP)
push(client, 1.0)
{HASTY_ENDS[end]}
"""
    job = client.create_job(name, ONES, 1)
    try:
        done = run(tmp_path, address, job, lines, running.process.pid)
    finally:
        running.process.send_signal(signal.SIGCONT)
    assert done.returncode > 0 and "drops pushes" in done.stderr, done.stderr


ORDERLY_ENDS = {
    "exit": "",
    "close": "client.close(); os._exit(0)",
    "with": "with client: sys.exit(0)",
    "collection": "del client; os._exit(0)",
}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("end", [*ORDERLY_ENDS, *HASTY_ENDS])
def test_only_an_orderly_end_says_goodbye(tmp_path, client, address, name, end):
    """The round waits for a worker that has vanished during its pull."""
    lines = f"""
client = connect()
push(client, 1.0, final=True).wait()
pull = client.pull_async(job, 0)
client.ping()
{(ORDERLY_ENDS | HASTY_ENDS)[end]}
"""
    job = client.create_job(name, ONES, 2)
    run(tmp_path, address, job, lines)
    client.ping()  # the server has seen the end of the other connection by the next request
    client.push(job, 0, 1, 0, ONES, final=True)
    if end in HASTY_ENDS:
        with pytest.raises(gradfold.DeadlineExceeded):
            client.pull(job, 0, wait=False)
        assert client.push(job, 0, 0, 0, ONES, final=True).duplicate
    assert client.pull(job, 0)["w"].tolist() == [2, 2]


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.parametrize("end, status", [("sys.exit(0)", 0), ("sys.exit(3)", 3), ("{}[0]", 1)])
def test_a_child_process_says_goodbye_unless_it_fails(
    tmp_path, client, address, name, method, end, status
):
    lines = f"""
def work():
    global client, pull
    client = connect()
    push(client, 1.0, final=True).wait()
    pull = client.pull_async(job, 0)
    client.ping()
    {end}
if __name__ == "__main__":
    in_child(work, "{method}")
"""
    job = client.create_job(name, ONES, 2)
    assert run(tmp_path, address, job, lines).returncode == status
    client.ping()
    client.push(job, 0, 1, 0, ONES, final=True)
    assert client.describe(job).open_round == (1 if status == 0 else 0)


@pytest.mark.parametrize("options, expected", [([], "True"), (["-i"], "False")])
def test_an_uncaught_exception_fails_a_script_but_no_interactive_interpreter(options, expected):
    script = """import atexit
from gradfold._client import program_end
atexit.register(lambda: print(program_end.has_failed(None)))
1 / 0"""
    command = [sys.executable, *options, "-c", script]
    done = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    assert done.stdout.strip() == expected
