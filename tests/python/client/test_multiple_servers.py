"""Clients with several servers."""

import os
import re

import numpy as np
import pytest
from harness import ROOT, list_of

import gradfold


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
            for i, server in enumerate(servers[:n]):
                here = [part for part in parts if rule(part.job, part.number, n) == i]
                with gradfold.connect(list_of([server])) as one:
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
