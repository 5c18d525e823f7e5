"""Runs the tests for backends that come with PyTorch, on three ranks.

usage: pytorch_suite.py [PATTERN]

GRADFOLD_SERVER must be set. The tests choose by the name of the backend, so gradfold takes the name
"gloo". With RANKS_OF_A_MACHINE=2, the first two ranks are one machine. Prints a line for each test
that does not skip itself, and the counts.
"""

import collections
import os
import re
import signal
import sys
import tempfile
import unittest
from pathlib import Path

RANKS = 3
SECONDS = 60 * int(os.environ.get("GRADFOLD_TEST_SCALE", "1"))
os.environ.update(
    BACKEND="gloo",
    WORLD_SIZE=str(RANKS),
    MASTER_ADDR="127.0.0.1",
    GRADFOLD_JOB=f"suite-{os.getpid()}",
    GLOO_SOCKET_IFNAME="lo",
)

import processes  # noqa: E402
import torch  # noqa: E402
from torch.testing._internal.common_distributed import TEST_SKIPS  # noqa: E402
from torch.testing._internal.distributed import distributed_test  # noqa: E402

import gradfold.distributed  # noqa: E402
import gradfold.distributed._backend  # noqa: E402
from gradfold._torch_utils import internals  # noqa: E402


class Tests(distributed_test.TestDistBackend, distributed_test.DistributedTest._DistTestBase):
    def run_test(self, name, _):
        getattr(self, name)()


def as_rank(name, rank, folder):
    signal.alarm(SECONDS)
    os.environ["GROUP_RANK"] = str(rank // int(os.environ.get("RANKS_OF_A_MACHINE", "1")))
    try:
        Tests._run(rank, name, f"{folder}/store", None)
    except unittest.SkipTest:
        (folder / "skipped").touch()
    except SystemExit as end:
        if end.code in {skip.exit_code for skip in TEST_SKIPS.values()}:
            (folder / "skipped").touch()
        elif end.code:
            raise


def verdict_of(name):
    """Returns "passed", "skipped" or "failed", and the last line of an error."""
    test = getattr(Tests, name)
    if getattr(test, "_skipped_reason", None) or getattr(test, "__unittest_skip__", False):
        return "skipped", ""
    with tempfile.TemporaryDirectory() as os.environ["TEMP_DIR"]:
        folder = Path(os.environ["TEMP_DIR"])
        (folder / "barrier").mkdir()
        (folder / "test_dir").mkdir()
        os.environ["INIT_METHOD"] = f"file://{folder}/shared_init_file"
        children = [
            processes.fork(lambda: as_rank(name, rank, folder), folder / f"log{rank}")
            for rank in range(RANKS)
        ]
        failed = [rank for rank, child in enumerate(children) if os.waitpid(child, 0)[1]]
        if (folder / "skipped").exists():
            return "skipped", ""
        errors = [
            line
            for rank in failed
            for line in re.findall(
                r"(?m)^[\w.]*(?:Error|Failure)\b.*", (folder / f"log{rank}").read_text()
            )[-1:]
        ]
        return "failed" if failed else "passed", " | ".join(line[:200] for line in errors)


def main():
    torch.set_num_threads(1)
    gradfold.distributed.register()
    gradfold.distributed._backend._EVENT_PREFIX = "gloo"
    internals.redirect_new_groups(lambda name, _: ("gradfold", "") if name == "gloo" else None)
    counts = collections.Counter()
    for name in unittest.defaultTestLoader.getTestCaseNames(Tests):
        if re.search("".join(sys.argv[1:2]), name):
            verdict, error = verdict_of(name)
            counts[verdict] += 1
            if verdict != "skipped":
                print(verdict, name, error, flush=True)
    print(f"{counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")


if __name__ == "__main__":
    main()
