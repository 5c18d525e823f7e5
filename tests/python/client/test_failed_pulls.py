# Tests lib/pull.c, lib/spread_op.c.
"""The error of a failed pull says if the pull has written to `into`."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from harness import list_of
from proxy import Proxy
from server import wait_until

import gradfold

WRITTEN = "has begun to write into its arrays"


def full(value):
    return {"w": np.full(500_000, value, np.float32)}


def test_a_pull_that_got_no_sums_does_not_claim_it(client, name):
    job, into = client.create_job(name, full(0), 1), full(7)
    with pytest.raises(gradfold.DeadlineExceeded) as raised:
        client.pull(job, 0, into, wait=False)
    assert WRITTEN not in str(raised.value)
    assert (into["w"] == 7).all()


@pytest.mark.parametrize("n_servers", [1, 2], ids=["plain", "spread"])
def test_a_pull_that_ends_halfway_says_it(servers, name, n_servers):
    with gradfold.connect(list_of(servers[:n_servers])) as client:
        job = client.create_job(name, full(0), 1, spread=n_servers > 1)
        noise = np.random.default_rng(0).random(500_000, np.float32)  # is not compressed
        client.push(job, 0, 0, 0, {"w": noise}, final=True)
        into = full(7)
        with Proxy(servers[0].address, forgets=300_000) as proxy:
            addresses = ",".join([proxy.address, list_of(servers[1:2])][:n_servers])
            with gradfold.connect(addresses, shared_memory=False) as reader:
                pull = reader.pull_async(name, 0, into)
                wait_until(lambda: (into["w"] != 7).any(), "the first sums")
    with pytest.raises(gradfold.Cancelled, match=WRITTEN):
        pull.wait()
    assert (into["w"] == 7).any()


def test_the_error_of_an_earlier_push_says_it_too(running, name):
    ones, into = {"w": np.ones(2, np.float32)}, {"w": np.zeros(2, np.float32)}
    with (
        Proxy(running.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as client,
        ThreadPoolExecutor() as pool,
    ):
        job = client.create_job(name, ones, 1)
        client.push(job, 0, 0, 0, ones, final=True)
        with running.paused():
            before = proxy.bytes
            client.push_async(job, 1, 0, 0, {"w": ones["w"] * np.nan})
            wait_until(lambda: proxy.bytes > before, "the push")
            before = proxy.bytes
            pull = pool.submit(client.pull, job, 0, into)
            wait_until(lambda: proxy.bytes > before, "the pull")
        with pytest.raises(gradfold.NonFinite, match="an earlier push.*written to `into`"):
            pull.result()
    assert (into["w"] == 1).all()
