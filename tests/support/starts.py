"""Starts of a program with the variables of `gradfold run`. Each rank is a fork and a machine."""

import contextlib
import os
import tempfile
import time
import types

import numpy as np
import stores
from machines import Machine
from server import SCALE

from _gradfold_startup import integrations
from gradfold import _worker
from gradfold._util.log import log_to_stderr
from gradfold._worker import first_step


def _rank(program, **options):
    if "RANK" in os.environ:
        os.environ.update(
            LOCAL_RANK="0",
            LOCAL_WORLD_SIZE="1",
            GROUP_RANK=os.environ["RANK"],
            GROUP_WORLD_SIZE=os.environ["WORLD_SIZE"],
        )
    if "GRADFOLD_JOB" in os.environ:
        os.environ["GRADFOLD_ATTEMPT_ID"] = os.getenv("MASTER_PORT", "1")
        stores.use(os.environ["GRADFOLD_JOB"])
        log_to_stderr("gradfold")
        first_step.install()
        _worker.register_backend("gloo")
        integrations.install()
    return program(**options)


def start(address, job, size, work, **options):
    """Calls work(again=RESTARTED, **options) on `size` ranks, and again after die(). Returns the
    `results` of the ranks and all that they have `said`. job: None for gloo"""
    variables = {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": job}
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-"))
        machine = Machine(
            folder, size, variables if job else {}, _rank, {"program": work, **options}
        )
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
