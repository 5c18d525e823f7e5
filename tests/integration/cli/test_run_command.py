# Tests server/run_command.c.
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


class Started:
    """A shell script under --run, which has printed its first line."""

    def __init__(self, process):
        self.process = process
        command_pid, server_pid, token_file = process.stdout.readline().split()
        assert int(command_pid) == process.pid
        self.server_pid, self.folder = int(server_pid), Path(token_file).parent

    def await_cleanup(self):
        wait_until(lambda: has_ended(self.server_pid), "the end of the server")
        wait_until(lambda: not self.folder.exists(), "the removal of the folder")


@contextlib.contextmanager
def started_script(before="", then="exec sleep 600", **options):
    script = f"{before}\necho $$ $GRADFOLD_SERVER_PID $GRADFOLD_TOKEN_FILE\n{then}"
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
            yield Started(process)
        finally:
            process.kill()


@pytest.mark.parametrize(
    "options",
    [
        [],
        ["--local=token"],
        ["--listen=0.0.0.0:0"],
        ["--listen=off"],
        ["--listen=off", "--local=token"],
        ["--unix=off"],
        ["--admin=off"],
    ],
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
    assert seen.keys() & USER_VARIABLES.keys() == {"GRADFOLD_SERVER", "GRADFOLD_SERVER_PID"}
    assert seen["GRADFOLD_SERVER"].startswith("127.0.0.1:") and seen["GRADFOLD_TRACE"] == "1"


def test_two_servers_run_at_once():
    assert run("--run", binary(), "--run", "gradfoldctl", "status").returncode == 0


@pytest.mark.parametrize(
    "command, status, words",
    [
        (["sh", "-c", "exit 7"], 7, ""),
        (["sh", "-c", "kill -KILL $$"], -signal.SIGKILL, ""),
        (["sh", "-c", "ulimit -c 0; kill -ABRT $$"], -signal.SIGABRT, ""),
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


@pytest.mark.parametrize("on_child", [signal.SIG_IGN, signal.SIG_DFL], ids=str)
def test_the_command_inherits_input_signal_settings_and_limits(on_child):
    def prepare():
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.signal(signal.SIGCHLD, on_child)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGCHLD])
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (200, hard))

    pattern = "^(SigBlk|SigIgn|ShdPnd)|open files|input"
    command = ["grep", "-hE", pattern, "/proc/self/status", "/proc/self/limits", "-"]
    options = {"preexec_fn": prepare, "input": "input\n"}
    done = run("--run", *command, **options)
    assert done.returncode == 0
    assert done.stdout == subprocess.check_output(command, text=True, **options)
    descriptors = ["ls", "/proc/self/fd"]
    assert run("--run", *descriptors).stdout == subprocess.check_output(descriptors, text=True)


def test_the_command_has_no_children():
    done = run("--run", sys.executable, "-c", "import os; os.wait()")
    assert "ChildProcessError" in done.stderr


@pytest.mark.parametrize("name", ["TERM", "INT", "HUP", "USR1"])
def test_the_server_outlives_a_signal_to_the_group_and_then_nothing_stays(name):
    number = signal.Signals[f"SIG{name}"]
    with started_script(
        f"trap 'gradfoldctl ping && exit 9' {name}",
        "while :; do sleep 0.02; done",
        preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),
    ) as started:
        os.killpg(started.process.pid, number)
        assert started.process.wait(SECONDS) == 9
        started.await_cleanup()


@pytest.mark.parametrize("to_server", [0, signal.SIGSTOP, signal.SIGKILL], ids=str)
def test_nothing_outlives_a_killed_command(to_server):
    with started_script() as started:
        os.kill(started.server_pid, to_server)
        os.killpg(started.process.pid, signal.SIGKILL)
        started.await_cleanup()  # although nobody has waited for the command yet


def test_a_test_can_kill_its_server_and_keeps_its_own_status():
    script = """kill -KILL $GRADFOLD_SERVER_PID
        while kill -0 $GRADFOLD_SERVER_PID; do sleep 0.02; done
        test -e $GRADFOLD_TOKEN_FILE && exit 5"""
    with started_script(then=script) as started:
        _, errors = started.process.communicate(timeout=SECONDS)
        assert started.process.returncode == 5 and "failed with status 137" in errors
        started.await_cleanup()


# Real-time signals are queued, so a second delivery would not merge with the first.
COUNT_SIGNALS = """
import os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGRTMIN])
print("ready", flush=True)
signal.sigwait([signal.SIGINT])
os.killpg(0, signal.SIGRTMIN)
signal.sigwait([signal.SIGRTMIN])
status = subprocess.call(["gradfoldctl", "ping"])
assert not signal.sigpending()
sys.exit(status)
"""


def test_ctrl_c_and_a_signal_to_the_group_reach_the_command_once_and_the_server_never():
    controller, terminal = pty.openpty()
    command = ["setsid", "--ctty", binary(), "--run", sys.executable, "-c", COUNT_SIGNALS]
    with subprocess.Popen(command, stdin=terminal, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            os.write(controller, b"\x03")
            assert process.wait(SECONDS) == 0
        finally:
            process.kill()
            os.close(controller)
            os.close(terminal)
