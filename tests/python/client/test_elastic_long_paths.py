# Tests keep_alive.c.
"""An elastic job whose workers are far from the server. A proxy adds the delay.

tests/simulation/elastic counts the round trips of a step, and adds faults. A test whose
outcome a busy host could change is marked slow.
"""

import concurrent.futures
import contextlib
import logging
import os
import re
import time
from unittest import mock

import numpy as np
import pytest
import wire
from harness import BUILD, checked_server
from proxy import Proxy
from server import parse_address, wait_until

import gradfold

MICROBATCHES = 8
ELEMENTS = 80_000  # enough for more than 8 chunks


def new_loop(address, **options):
    client = gradfold.connect(address, shared_memory=False)
    state = {"weights": np.zeros(ELEMENTS, np.float32)}
    options = {"checkpoint_every": 1000, "check_determinism": False} | options
    return state, gradfold.ElasticLoop(
        client, "job", state, state["weights"], MICROBATCHES, **options
    )


def train(state, loop, steps):
    for step in loop.steps(steps):
        for index in loop.microbatches():
            loop.push(index, np.full(ELEMENTS, step + index, np.float32))
        state["weights"] += loop.mean()
    return state["weights"]


def expected(steps):
    return sum(step + (MICROBATCHES - 1) / 2 for step in range(steps))


def requests_in(recording):
    """Returns the whole requests of one connection."""
    data, position, requests = bytes(recording), 0, []
    while position + wire.PREFIX.size <= len(data):
        _, header_bytes, body_bytes = wire.PREFIX.unpack_from(data, position)
        begin = position + wire.PREFIX.size
        position = begin + header_bytes + body_bytes
        if position <= len(data):
            requests.append(wire.decode("Request", data[begin : begin + header_bytes]))
    return requests


def sent(proxy, kind):
    """Returns for each connection its messages of one kind."""
    return [
        [getattr(request, kind) for request in requests_in(recording) if getattr(request, kind)]
        for recording in proxy.recordings
    ]


def count_keep_alives(proxy):
    return sum(map(len, sent(proxy, "keep_alive")))


def recording_proxy(server, round_trip_ms):
    proxy = Proxy(parse_address(server.address), delay_seconds=round_trip_ms / 2000)
    proxy.recordings = []
    return proxy


@pytest.fixture(autouse=True)
def pushes_alone(monkeypatch):
    monkeypatch.setenv("GRADFOLD_PUSH_ALONE", "1")


@pytest.mark.parametrize(
    "round_trip_ms, fewest, most",
    [
        pytest.param(30, 3, 6, marks=pytest.mark.slow),
        (120, 8, 8),  # the delay alone reaches the limit, so a busy host changes nothing
    ],
)
def test_a_long_path_gets_a_connection_for_each_10_ms(round_trip_ms, fewest, most):
    with checked_server() as server, recording_proxy(server, round_trip_ms) as proxy:
        assert np.all(train(*new_loop(proxy.address), steps=2) == expected(2))
        pulls = sent(proxy, "pull")
    assert fewest <= sum(any(pull.round == 1 for pull in own) for own in pulls) <= most


@pytest.mark.slow
def test_an_ordinary_step_begins_without_a_claim_and_has_one_assignment():
    with checked_server() as server, recording_proxy(server, 100) as proxy:
        weights = train(*new_loop(proxy.address, checkpoint_every=5), steps=10)
        claims = sum(sent(proxy, "claim"), [])
    assert np.all(weights == expected(10))
    asked_steps = {claim.step for claim in claims if claim.want == wire.WANT_STEP}
    # Step 5 has a checkpoint. A busy machine can lengthen a pause, after which the worker asks.
    assert 5 in asked_steps and len(asked_steps) <= 6
    sizes = {own.microbatches for claim in claims if claim.step > 0 for own in claim.assignments}
    assert sizes == {MICROBATCHES}


@pytest.mark.slow
def test_a_worker_asks_for_its_step_after_an_unusual_pause():
    with checked_server() as server, recording_proxy(server, 20) as proxy:
        state, loop = new_loop(proxy.address)
        for step in loop.steps(6):
            for index in loop.microbatches():
                loop.push(index, state["weights"])
            loop.mean()
            time.sleep(0.5 if step == 3 else 0)
        claims = sum(sent(proxy, "claim"), [])
    assert 4 in {claim.step for claim in claims if claim.want == wire.WANT_STEP}


@pytest.mark.slow
def test_no_step_is_assigned_ahead_while_a_worker_is_about_to_leave():
    """Otherwise the other workers would not vote on the checkpoint of the one that leaves."""

    def work(address, leaves):
        state, loop = new_loop(address)
        for step in loop.steps(12):
            for index in loop.microbatches():
                if leaves and step >= 6 and loop.info.workers == 2:
                    loop.leave()
                time.sleep(0.02)
                loop.push(index, state["weights"])
            loop.mean()
        return step

    with (
        checked_server() as server,
        recording_proxy(server, 40) as proxy,
        recording_proxy(server, 40) as leavers_proxy,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):
        _, last_step = pool.map(work, [proxy.address, leavers_proxy.address], [False, True])
        claims = sum(sent(proxy, "claim"), [])
    assert last_step + 1 in {claim.step for claim in claims if claim.want == wire.WANT_STEP}


@pytest.mark.slow
@pytest.mark.ci
def test_connections_are_kept_alive_from_their_first_chunk_until_the_end_of_the_job():
    def wait_for_keep_alives():
        goal = count_keep_alives(proxy) + 10
        wait_until(lambda: count_keep_alives(proxy) >= goal, "keep-alives", pause=0.1)

    with checked_server() as server, recording_proxy(server, 30) as proxy:
        state, loop = new_loop(proxy.address)
        for step in loop.steps(2):
            for index in loop.microbatches():
                if (step, index) == (0, 0):
                    time.sleep(0.5)
                    assert count_keep_alives(proxy) == 0
                if (step, index) == (1, 0):
                    wait_for_keep_alives()
                loop.push(index, state["weights"])
            loop.mean()
            wait_for_keep_alives()  # in the update
        at_the_end = count_keep_alives(proxy)
        time.sleep(0.5)
        assert count_keep_alives(proxy) == at_the_end


@pytest.mark.slow
def test_keep_alives_do_not_hide_a_hanging_disk(tmp_path, caplog):
    def new_server(number):
        disk = {
            "LD_PRELOAD": f"{BUILD}/bin/tests/libhanging_disk.so",
            "ASAN_OPTIONS": os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0",
            "GRADFOLD_TEST_DISK_HANGS": str(tmp_path / f"hangs{number}"),
        }
        with mock.patch.dict(os.environ, disk):
            server = stack.enter_context(checked_server(state_dir=tmp_path / f"state{number}"))
        stack.callback((tmp_path / f"hangs{number}").unlink, missing_ok=True)
        return stack.enter_context(recording_proxy(server, 30)).address

    with contextlib.ExitStack() as stack, caplog.at_level(logging.INFO):
        addresses = [new_server(number) for number in range(2)]
        state, loop = new_loop(",".join(addresses), checkpoint_every=4)
        for step in loop.steps(10):
            if step == 3:
                coordinator = re.search(r"(\S+) \(the coordinator\)", caplog.text)[1]
                (tmp_path / f"hangs{addresses.index(coordinator)}").touch()
            for index in loop.microbatches():
                loop.push(index, np.full(ELEMENTS, step + index, np.float32))
            state["weights"] += loop.mean()
    assert np.all(state["weights"] == expected(10))
    assert f"a server is excluded until it works again: {coordinator}" in caplog.text


def test_work_after_the_push_counts_as_time_of_the_microbatch():
    """With a shorter time, the scheduler would take each worker for a straggler."""
    sleep_us = 20_000
    with checked_server() as server, recording_proxy(server, 0) as proxy:
        state, loop = new_loop(proxy.address)
        for _ in loop.steps(3):
            for index in loop.microbatches():
                loop.push(index, state["weights"])
                time.sleep(sleep_us / 1e6)
            loop.mean()
        claims = sum(sent(proxy, "claim"), [])
    assert min(claim.microbatch_us for claim in claims if claim.step == 2) >= sleep_us
