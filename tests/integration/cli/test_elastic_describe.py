# Tests job_commands.c.
"""How `gradfoldctl describe` shows the arrays of an elastic job.

Under AddressSanitizer, tests/run turns off leak detection for each file that loads the C library.
These tests load it, and have their own file so that test_elastic_status.py keeps leak detection.
"""

import contextlib

import numpy as np
from server import Server
from tool import Case, numbers

import gradfold


def array_rows(description):
    table = description.split("\n\n")[1]
    return [" ".join(row.split()) for row in table.splitlines()[1:]]


class ElasticArrays(Case):
    def describe_new_job(self, *servers):
        """Begins a job on the servers. Returns what each of them describes."""
        job = f"elastic-{next(numbers)}"
        like = {
            "bias": np.zeros(3, np.float64),
            "large": np.zeros((500, 400), np.float32),
            "small": np.zeros((2, 5), np.float32),
        }
        addresses = ["{}:{}".format(*server.address) for server in servers]
        with (
            gradfold.connect(",".join(addresses)) as client,
            gradfold.ElasticLoop(client, job, like, like, 1) as loop,
            contextlib.closing(loop.steps(2)) as steps,
        ):
            next(steps)
            return [self.output("describe", job, "--server", address) for address in addresses]

    def test_describe_shows_whole_arrays_and_no_internal_nodes(self):
        (text,) = self.describe_new_job(self.server)
        self.assertEqual(
            array_rows(text), ["bias f64 [3]", "large f32 200000 elements", "small f32 [2,5]"]
        )

    def test_describe_takes_no_slice_of_a_spread_array_for_the_whole(self):
        with Server() as second:
            texts = self.describe_new_job(self.server, second)
        coordinator, shard = sorted(texts, key=lambda text: "coordinates no steps" in text)
        self.assertIn("coordinates no steps", shard)
        self.assertIn("spread over 2 servers", coordinator)
        unknown = "unknown to this server"
        self.assertEqual(
            array_rows(coordinator),
            [f"bias f64 {unknown}", f"large f32 {unknown}", "small f32 [2,5]"],
        )
