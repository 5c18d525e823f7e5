"""Starts of a program with the variables of `gradfold run`. The ranks are forks, and use gloo."""

import contextlib
import os
import tempfile
import time
import types

import numpy as np
from machines import Machine
from server import SCALE


def start(address, job, size, work, **options):
    """Calls work(again=RESTARTED, **options) on `size` ranks, and again after die(). Returns the
    `results` of the ranks and all that they have `said`. job: None for no `gradfold run`"""
    variables = {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": job, "GRADFOLD_START": 1}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-"))
        machine = Machine(folder, size, variables if job else {}, work, options)
        stack.callback(machine.stop)
        end = time.monotonic() + 120 * SCALE
        while not machine.is_done():
            assert time.monotonic() < end, machine.output()
            time.sleep(0.02)
        with open(os.path.join(folder, "0.log"), encoding="utf-8") as log:
            return types.SimpleNamespace(results=machine.results(), said=log.read())


def assert_same(found, right):
    """The results of each rank are equal to the last bit."""
    np.testing.assert_equal(found.results, right.results)
