# Tests _client/interrupt.py.
"""Signals during calls: Ctrl-C interrupts each call, and nothing else shortens or repeats one."""

import contextlib
import math
import signal
import socket
import sys
import threading

import numpy as np
import pytest
from proxy import Proxy
from server import wait_until

import gradfold
from gradfold.distributed._communicator import Communicator

W = {"weight": np.arange(6, dtype=np.float32)}
WAITING_FUNCTIONS = ("_run_signal_handlers", "_wait_for_first")


@contextlib.contextmanager
def while_a_call_waits(action):
    """Runs action() in a signal handler whenever a call waits, until it does not return False."""
    is_over = False

    def handler(_number, frame):
        nonlocal is_over
        if is_over:
            return
        functions = (frame.f_code.co_name, frame.f_back.f_code.co_name)
        if any(function in WAITING_FUNCTIONS for function in functions):
            is_over = True  # no further signal acts during the action, or after its exception
            is_over = action() is not False

    previous = signal.signal(signal.SIGUSR1, handler)
    is_stopped = threading.Event()

    def send_signals():
        while not is_stopped.wait(0.02):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    sender = threading.Thread(target=send_signals)
    sender.start()
    try:
        yield
    finally:
        is_stopped.set()
        sender.join()
        signal.signal(signal.SIGUSR1, previous)


def press_ctrl_c():
    raise KeyboardInterrupt


@pytest.fixture
def proxy(running):
    with Proxy(running.address) as started:
        yield started


@pytest.fixture
def proxied(proxy):
    """A client whose calls never time out."""
    with gradfold.connect(proxy.address, call_timeout=math.inf, shared_memory=False) as client:
        yield client


CALLS = {
    "ping": lambda client, job: client.ping(),
    "create_job": lambda client, job: client.create_job(job.name, W, 2),
    "describe": lambda client, job: client.describe(job),
    "jobs": lambda client, job: client.jobs(),
    "end_job": lambda client, job: client.end_job(job.name),
    "push": lambda client, job: client.push(job, 0, 0, 0, W),
    "pull": lambda client, job: client.pull(job, 0),
    "push_pull": lambda client, job: client.push_pull(job, 0, 0, 0, W),
    "put": lambda client, job: client._put(job, "key", ""),
}


@pytest.mark.parametrize("call", CALLS)
def test_ctrl_c_interrupts_a_call_and_the_client_continues(proxy, proxied, name, call):
    job = proxied.create_job(name, W, 2)
    proxy.is_deaf = True
    with pytest.raises(KeyboardInterrupt), while_a_call_waits(press_ctrl_c):
        CALLS[call](proxied, job)
    proxy.is_deaf = False
    proxy.cut_all()
    assert proxied.describe(job).name == name


@pytest.mark.parametrize("what", ["client", "communicator"])
def test_ctrl_c_interrupts_connecting(what):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = "%s:%d" % silent.getsockname()
        with pytest.raises(KeyboardInterrupt), while_a_call_waits(press_ctrl_c):
            if what == "client":
                gradfold.connect(address, connect_timeout=math.inf)
            else:
                Communicator("job", "run", 0, 2, address=address)


def test_ctrl_c_in_a_wait_cancels_no_operation(client, name):
    job = client.create_job(name, W, 1)
    operation = client.pull_async(job, 0)
    with pytest.raises(KeyboardInterrupt), while_a_call_waits(press_ctrl_c):
        operation.wait()
    client.push(job, 0, 0, 0, W, final=True)
    assert np.array_equal(operation.wait()["weight"], W["weight"])


def test_a_call_that_waits_for_long_sends_its_request_once(running, proxy, proxied, name):
    """The server is stopped until the call has looked for signals 15 times, 100 ms apart."""
    nodes = {f"a-long-name-of-a-layer-{i}": W["weight"] for i in range(1000)}
    bytes_at_first = proxy.bytes
    proxied.create_job(f"{name}-a", nodes, 1)
    bytes_before = proxy.bytes
    looks = []

    def continue_later():
        looks.append(None)
        if len(looks) == 15:
            running.process.send_signal(signal.SIGCONT)
        return len(looks) == 15

    running.process.send_signal(signal.SIGSTOP)
    try:
        with while_a_call_waits(continue_later):
            assert proxied.create_job(f"{name}-b", nodes, 1).created
    finally:
        running.process.send_signal(signal.SIGCONT)
    assert proxy.bytes - bytes_before < 1.5 * (bytes_before - bytes_at_first)


def test_a_signal_handler_may_use_the_client(client, name):
    job = client.create_job(name, W, 1)
    with while_a_call_waits(lambda: client.push(job, 0, 0, 0, W, final=True)):
        assert np.array_equal(client.pull(job, 0)["weight"], W["weight"])


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_signal_handler_may_close_the_client(proxy, proxied, name, is_blocking, caplog):
    job = proxied.create_job(name, W, 2)
    with pytest.raises(gradfold.Cancelled, match="closed"), while_a_call_waits(proxied.close):
        if is_blocking:
            proxied.push_pull(job, 0, 0, 0, W)
        else:
            proxied.push_pull_async(job, 0, 0, 0, W).wait()
    wait_until(lambda: not proxy._living, "the end of the connection")
    assert not caplog.records  # the push was accepted, and only its pull was cancelled


def test_a_signal_handler_may_close_the_client_and_exit(client, name):
    def leave():
        client.close()
        sys.exit(7)

    job = client.create_job(name, W, 2)
    with pytest.raises(SystemExit, match="7"), while_a_call_waits(leave):
        client.pull(job, 0)


def test_closing_ends_the_blocking_call_of_another_thread(client, proxied, name):
    job = proxied.create_job(name, W, 2)
    failures = []

    def work():
        try:
            proxied.push_pull(job, 0, 0, 0, W)
        except gradfold.Cancelled as failure:
            failures.append(failure)

    thread = threading.Thread(target=work)
    thread.start()
    wait_until(lambda: client.describe(job).rounds[0].pushes, "the push")
    proxied.close()
    thread.join()
    assert len(failures) == 1
