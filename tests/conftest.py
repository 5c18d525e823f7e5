"""Makes the tests and their subprocesses use the Python sources of this tree, and one C build."""

import collections
import gc
import multiprocessing
import os
import resource
import signal
import sys

import pytest
import server
from harness import BUILD, ROOT

MIN_OPEN_FILES = 4096  # a test opens 1,000 connections
# All tests in these directories have the marker `ci`.
DIRECTORIES_IN_CI = ("tests/integration/upgrade/", "tests/lint/")
SAMPLE_STRIDE = 5  # shares no factor with the usual lengths of parameter lists, so each one varies


def prepend(variable, *directories):
    os.environ[variable] = os.pathsep.join(filter(None, [*directories, os.environ.get(variable)]))


def pytest_configure():
    server.BIN[0] = os.environ["GRADFOLD_BIN"] = f"{BUILD}/bin"
    os.environ["GRADFOLD_LIBRARY"] = f"{BUILD}/client/libgradfold.so.0"
    sys.path.append(f"{BUILD}/python")  # has the entry points
    prepend("PYTHONPATH", f"{ROOT}/client/python", f"{BUILD}/python")
    prepend("PATH", f"{BUILD}/bin", os.path.dirname(sys.executable))
    os.environ["OPENBLAS_THREAD_TIMEOUT"] = "4"  # or a thread spins after each import of NumPy
    # A script's fork server has the script's imports. That of pytest would lack PyTorch, so each
    # process of a DataLoader would import it. Tests of the other methods name them.
    multiprocessing.set_start_method("fork", force=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores Ctrl-C
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(MIN_OPEN_FILES, hard)), hard))
    if not os.path.exists(server.binary()):
        raise pytest.UsageError(
            f"cannot find '{server.binary()}': run `pip install -e .`, or set GRADFOLD_BUILD"
        )


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Hides the objects of the imported libraries from the garbage collector. To visit them would
    slow down the imports, the tests and the exit."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_unconfigure():
    gc.unfreeze()  # or nanobind would report the objects of Triton as leaks


@pytest.hookimpl(tryfirst=True)  # before -m selects
def pytest_collection_modifyitems(items: list) -> None:
    cases = collections.Counter()  # of each sampled test, so far
    for item in items:
        if item.get_closest_marker("sampled"):
            if cases[item.function] % SAMPLE_STRIDE != 0:
                item.add_marker(pytest.mark.exhaustive)
            cases[item.function] += 1
        if item.nodeid.startswith(DIRECTORIES_IN_CI):
            item.add_marker(pytest.mark.ci)


def pytest_report_header():
    return f"C build: {BUILD}"
