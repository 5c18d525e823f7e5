"""A job on two servers, before and after an upgrade. Never change it: recordings have its shares.

usage: spread_job.py before|after ADDRESSES

Its requests contain the random ids of the servers, so unlike cases.py it is never replayed.
"""

import sys

from cases import LARGE, SMALL, expect, ramp, refused

import gradfold
from gradfold import errors


def model(factor):
    return {"large": ramp(LARGE, factor), "small": ramp(SMALL, factor, "f8")}


def push(client, round, worker, factor):
    return client.push("spread", round, worker, 7, model(factor), final=True)


def expect_sums(client, round, factor):
    sums = client.pull("spread", round)
    for name, tensor in model(factor).items():
        expect(sums[name], tensor)


def before(client):
    assert client.create_job("spread", model(0), 2, spread=True).created
    push(client, 0, 0, 1)
    push(client, 0, 1, 2)
    expect_sums(client, 0, 3)
    push(client, 1, 0, 4)


def after(client):
    assert not client.create_job("spread", model(0), 2, spread=True).created
    expect_sums(client, 0, 3)
    assert push(client, 1, 0, 4).duplicate
    refused(errors.Conflict, push, client, 1, 0, 5)
    assert not push(client, 1, 1, 8).duplicate
    expect_sums(client, 1, 12)


if __name__ == "__main__":
    with gradfold.connect(sys.argv[2], connect_timeout=60, call_timeout=120) as connected:
        {"before": before, "after": after}[sys.argv[1]](connected)
