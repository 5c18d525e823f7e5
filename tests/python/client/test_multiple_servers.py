"""Clients with several servers."""

import os
import re

import numpy as np
import pytest
import server
from harness import ROOT, list_of
from proxy import Proxy

import gradfold

ZEROS = {"a": np.zeros(1, "f4")}


def documented_rule():
    """The function in docs/reference/protocol.md."""
    with open(os.path.join(ROOT, "docs/reference/protocol.md"), encoding="utf-8") as file:
        code = re.search(r"^```python\n(def server_of_part.*?)^```$", file.read(), re.S | re.M)
    found = {}
    exec(code.group(1), found)  # pylint: disable=exec-used
    return found["server_of_part"]


def test_parts_are_where_the_documented_rule_says(servers, name):
    jobs = [f"{name}{end}" for end in ("", ".0", ".1", "-b", ".start")]
    parts = [gradfold.Part(job, f"p{i}", i) for job in jobs for i in range(5)]
    rule = documented_rule()
    for n in (1, 3, 4):
        with gradfold.connect(list_of(servers[:n])) as client:
            for part in parts:
                assert client.create_job(part, [], 1).part == client.describe(part).part == part
            assert client.jobs() == jobs
            for i, running in enumerate(servers[:n]):
                here = [part for part in parts if rule(part.job, part.number, n) == i]
                with gradfold.connect(list_of([running])) as one:
                    for job in one.jobs():
                        assert one.parts(job) == [part.name for part in here if part.job == job]
                for part in here:
                    assert client.parts(part) == [p.name for p in here if p.job == part.job]
            for job in jobs:
                assert client.describe(job).part == gradfold.Part(job, "p0")
                client.delete_job(job)
            assert client.jobs() == []


def test_a_client_with_another_list_is_told(servers, name):
    rule = documented_rule()
    job = next(
        job for job in (f"{name}.{i}" for i in range(9)) if rule(job, 0, 4) != rule(job, 0, 3)
    )
    with (
        gradfold.connect(list_of(servers)) as client,
        gradfold.connect(list_of(servers[:3])) as other,
    ):
        client.create_job(job, {"a": np.zeros(1, "f4")}, 1)
        with pytest.raises(gradfold.NotFound, match="need the same list of servers"):
            other.push(job, 0, 0, 0, {"a": np.zeros(1, "f4")})


def job_on(name, **servers_by_count):
    """A job's name that lists of two and three servers put on the given servers."""
    rule, counts = documented_rule(), {"of_two": 2, "of_three": 3}
    names = (f"{name}.{number}" for number in range(100))
    return next(
        job
        for job in names
        if all(rule(job, 0, counts[count]) == index for count, index in servers_by_count.items())
    )


def test_a_worker_with_another_list_cannot_create_a_second_job(servers, name):
    job = job_on(name, of_two=0, of_three=1)
    with (
        gradfold.connect(list_of(servers[:2])) as first,
        gradfold.connect(list_of(servers[:3])) as second,
    ):
        first.create_job(job, ZEROS, 2)
        second.ping()  # so that even a slow machine answers in time
        with pytest.raises(gradfold.AlreadyExists, match="different lists of servers"):
            second.create_job(job, ZEROS, 2)
            second.jobs()
            second.push(job, 0, 1, 0, ZEROS)


def test_an_unresponsive_server_stops_no_other_job_and_its_late_answer_counts(servers, name):
    alone, twice = job_on(name, of_two=0), job_on(f"{name}-twice", of_two=0)
    with gradfold.connect(list_of(servers[1:2])) as other:
        other.create_job(twice, ZEROS, 2)
    with gradfold.connect(list_of(servers[:2])) as client:
        with servers[1].paused():
            for job in alone, twice:
                client.create_job(job, ZEROS, 2)
                client.push(job, 0, 0, 0, ZEROS)
        client.jobs()  # its answer follows the late ones
        client.push(alone, 0, 0, 1, ZEROS)
        with pytest.raises(gradfold.AlreadyExists, match="different lists of servers"):
            client.push(twice, 0, 0, 1, ZEROS)


@pytest.mark.slow
def test_an_address_that_leads_to_another_server_of_the_list_is_no_connection(
    servers, name, tmp_path
):
    job, state = job_on(name, of_two=0), ("--state-dir", str(tmp_path / "state"))
    second = server.Server(*state).start()
    with Proxy(servers[0].address) as to_first, Proxy(second.address) as to_second:
        with gradfold.connect(f"{to_first.address},{to_second.address}") as client:
            client.ping()
            client.create_job(job, ZEROS, 2)
            second.stop()
            with server.Server(*state) as restarted:
                to_first.target = restarted.address
                to_first.cut_all()
                with pytest.raises(
                    gradfold.DeadlineExceeded, match="a different server of the list"
                ):
                    client.push(job, 0, 0, 0, ZEROS, timeout=server.SCALE / 2)
            to_first.target = servers[0].address
            client.push(job, 0, 0, 0, ZEROS)
            to_first.target = servers[2].address  # as a server that has lost its state
            to_first.cut_all()
            with pytest.raises(gradfold.NotFound):
                client.push(job, 0, 0, 1, ZEROS)
