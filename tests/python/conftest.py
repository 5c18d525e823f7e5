"""Fixtures: one or several servers per module, and a new job name for each test."""

import contextlib
import itertools

import pytest
import server
from harness import die_with_the_tests, list_of

numbers = itertools.count(1)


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


@pytest.fixture
def address(running):
    return "{}:{}".format(*running.address)


@pytest.fixture
def client(address):
    import gradfold  # after pytest_configure() has chosen the C library

    with gradfold.connect(address, call_timeout=20 * server.SCALE) as connected:
        yield connected


@pytest.fixture
def pushes_alone(monkeypatch):
    """The server gets the means of a job's only worker, so that the next worker replays them."""
    monkeypatch.setenv("GRADFOLD_PUSH_ALONE", "1")


@pytest.fixture
def name():
    return f"job-{next(numbers)}"
