"""Tests server/run_command.c: `gradfoldd --run COMMAND`."""

import contextlib
import json
import os
import pty
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness import USER_VARIABLES, has_ended
from server import SANITIZER_WORDS, SCALE, binary, wait_until

SECONDS = 30 * SCALE
PRINT_ENVIRONMENT = "import json, os; print(json.dumps(dict(os.environ)))"


def run(*arguments, **options):
    done = subprocess.run(
        [binary(), *arguments], capture_output=True, text=True, timeout=SECONDS, **options
    )
    assert not any(word in done.stderr for word in SANITIZER_WORDS), done.stderr
    return done


class Supervised:
    """A shell script under --run, which has printed its first line."""

    def __init__(self, process):
        self.process = process
        command_pid, token_file = process.stdout.readline().split()
        self.command_pid, self.folder = int(command_pid), Path(token_file).parent
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        [self.server_pid] = set(map(int, children)) - {self.command_pid}


@contextlib.contextmanager
def supervised(before="", then="exec sleep 600", **options):
    script = f"{before}\necho $$ $GRADFOLD_TOKEN_FILE\n{then}"
    with subprocess.Popen(
        [binary(), "--local=token", "--run", "sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        **options,
    ) as process:
        try:
            yield Supervised(process)
        finally:
            process.kill()


@pytest.mark.parametrize(
    "options",
    [[], ["--local=token"], ["--listen=0.0.0.0:0"], ["--listen=off"], ["--unix=off"]],
    ids=str,
)
def test_the_command_reaches_the_server_and_the_home_stays_empty(tmp_path, options):
    variables = os.environ | USER_VARIABLES | {"HOME": tmp_path, "XDG_STATE_HOME": tmp_path}
    done = run(
        *options, "--run", "sh", "-ec", "gradfoldctl ping; gradfoldctl status", env=variables
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert not list(tmp_path.iterdir())


def test_the_command_has_none_of_the_users_settings():
    variables = os.environ | USER_VARIABLES | {"GRADFOLD_TRACE": "1"}
    seen = json.loads(run("--run", sys.executable, "-c", PRINT_ENVIRONMENT, env=variables).stdout)
    assert seen.keys() & USER_VARIABLES.keys() == {"GRADFOLD_SERVER", "GRADFOLD_ADMIN"}
    assert seen["GRADFOLD_SERVER"].startswith("127.0.0.1:") and seen["GRADFOLD_TRACE"] == "1"
    assert seen["GRADFOLD_ADMIN"].startswith("127.0.0.1:")


def test_two_servers_run_at_once():
    assert run("--run", binary(), "--run", "gradfoldctl", "status").returncode == 0


@pytest.mark.parametrize(
    "command, status, words",
    [
        (["sh", "-c", "exit 7"], 7, ""),
        (["sh", "-c", "kill -KILL $$"], 128 + signal.SIGKILL, ""),
        (["no-such-program"], 127, "cannot run 'no-such-program'"),
        (["/dev/null"], 126, "cannot run '/dev/null'"),
        ([], 2, "--run needs a value"),
    ],
)
def test_the_exit_status_is_that_of_the_command(command, status, words):
    done = run("--run", *command)
    assert done.returncode == status and words in done.stderr


def test_the_command_does_not_run_without_a_server():
    done = run("--listen=192.0.2.1:0", "--run", "echo", "ran")
    assert (done.returncode, done.stdout) == (1, "") and "cannot listen" in done.stderr


def test_the_command_inherits_input_signal_settings_and_limits():
    def prepare():
        for number in (signal.SIGCHLD, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))

    pattern = "^Sig(Blk|Ign)|open files|input"
    command = ["grep", "-hE", pattern, "/proc/self/status", "/proc/self/limits", "-"]
    options = {"preexec_fn": prepare, "input": "input\n"}
    done = run("--run", *command, **options)
    assert done.returncode == 0
    assert done.stdout == subprocess.check_output(command, text=True, **options)
    descriptors = ["ls", "/proc/self/fd"]
    assert run("--run", *descriptors).stdout == subprocess.check_output(descriptors, text=True)


@pytest.mark.parametrize("name", ["TERM", "INT", "HUP", "USR1"])
def test_a_signal_reaches_the_command_and_nothing_stays(name):
    number = signal.Signals[f"SIG{name}"]
    with supervised(
        f"trap 'gradfoldctl ping && exit 9' {name}",
        "while :; do sleep 0.02; done",
        preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),
    ) as started:
        started.process.send_signal(number)
        assert started.process.wait(SECONDS) == 9
        assert has_ended(started.server_pid) and not started.folder.exists()


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_nothing_outlives_a_killed_supervisor(kill):
    with supervised() as started:
        kill(started.process.pid, signal.SIGKILL)
        wait_until(lambda: has_ended(started.command_pid), "the end of the command")
        wait_until(lambda: has_ended(started.server_pid), "the end of the server")
        assert not started.folder.exists()


def test_a_server_that_has_died_is_reported_and_its_folder_is_removed():
    with supervised(then="read -r line") as started:
        os.kill(started.server_pid, signal.SIGKILL)
        _, errors = started.process.communicate("\n", SECONDS)
        assert started.process.returncode == 0 and "failed with status 137" in errors
        assert not started.folder.exists()


# The supervisor handles pending signals by their number, so a second SIGINT would precede SIGTERM.
COUNT_INTERRUPTS = """
import os, signal, subprocess, sys
awaited = [signal.SIGINT, signal.SIGTERM]
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
os.kill(os.getppid(), signal.SIGSTOP)
print("ready", flush=True)
assert signal.sigwait(awaited) == signal.SIGINT
os.kill(os.getppid(), signal.SIGTERM)
os.kill(os.getppid(), signal.SIGCONT)
assert signal.sigwait(awaited) == signal.SIGTERM
sys.exit(subprocess.call(["gradfoldctl", "ping"]))
"""


def test_ctrl_c_reaches_the_command_once_and_the_server_never():
    controller, terminal = pty.openpty()
    command = ["setsid", "--ctty", binary(), "--run", sys.executable, "-c", COUNT_INTERRUPTS]
    with subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            os.write(controller, b"\x03")
            assert process.wait(SECONDS) == 0
        finally:
            process.kill()
            os.close(controller)
            os.close(terminal)
