"""Fixtures: one or several servers per module, and a new job name for each test."""

import contextlib
import ctypes
import importlib.metadata
import itertools
import os
import re
import signal
import socket
import sys

import pytest

HERE = os.path.dirname(os.path.abspath(__file__))
sys.dont_write_bytecode = True
sys.path[:0] = [os.path.join(HERE, "../../client/python"), os.path.join(HERE, "../integration")]

import server  # noqa: E402  (tests/integration's: starts, watches and stops a gradfoldd)

import gradfold.distributed  # noqa: E402

server.BIN[0] = os.environ["GRADFOLD_BIN"]
numbers = itertools.count(1)
PR_SET_PDEATHSIG = 1


def die_with_the_tests():
    """Runs in a new process. The kernel kills the process if the tests crash."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Restartable(server.Server):
    """A server without a state directory that comes back on the same port."""

    def __init__(self, *options):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.where = "{}:{}".format(*probe.getsockname())
        super().__init__(
            "--state-dir", "off", *options, listen=[self.where], preexec=die_with_the_tests
        )

    def restart(self, meanwhile=lambda: None):
        self.kill()
        os.unlink(self.port_file)
        meanwhile()
        self.start()


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """A server on TCP and on a Unix socket. Its exit status is checked at the end."""
    path = tmp_path_factory.mktemp("socket") / "s"
    with server.Server("--unix", str(path), preexec=die_with_the_tests) as started:
        started.unix = f"unix:{path}"
        yield started


@pytest.fixture(scope="module")
def far():
    """A server that shares no memory, like one on another machine."""
    with server.Server(preexec=die_with_the_tests) as started:
        started.where = list_of([started])
        yield started


@pytest.fixture(scope="module")
def servers():
    """Four servers."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(server.Server(preexec=die_with_the_tests)) for _ in range(4)]


def list_of(some):
    """The addresses of servers, as one text."""
    return ",".join("{}:{}".format(*one.address) for one in some)


@pytest.fixture
def address(running):
    return "{}:{}".format(*running.address)


@pytest.fixture
def client(address):
    with gradfold.connect(address, call_timeout=20 * server.SCALE) as connected:
        yield connected


@pytest.fixture
def name():
    return f"job-{next(numbers)}"


def hide_unsupported_pytorch():
    """Debian's Python may have an old PyTorch. Tests then skip themselves, as without PyTorch."""
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        major, minor = importlib.metadata.version("torch").split(".")[:2]
        if (int(major), int(minor)) < gradfold.distributed.OLDEST_PYTORCH:
            sys.modules["torch"] = None


def pytest_configure(config):
    hide_unsupported_pytorch()
    config.addinivalue_line("markers", "training: takes longer than a few seconds")
    config.addinivalue_line("markers", "distributed: tests what only a current PyTorch can run")


def pytest_itemcollected(item):
    text = item.path.read_text("utf-8")
    if re.search(r"^(from|import) (network|ranks|simulated|starts)\b", text, re.M):
        item.add_marker("distributed")
