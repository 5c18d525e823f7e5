"""Runs client/examples/worker.c alone, and then as two workers that replace a killed one.

One worker is linked with the shared library and connects to the Unix socket. The other is linked
with the static library and connects by TCP.

usage: test_example.py GRADFOLDD PROGRAM PROGRAM_STATIC"""

import os
import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "support"))

from server import Server

SECONDS = 120
DATA = Path(__file__).resolve().parents[2] / "support/data/digits.csv"


def start(program, address, *arguments):
    environment = os.environ | {"GRADFOLD_SERVER": address}
    command = [program, DATA, *arguments]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


def results_of(*workers):
    """Returns the accuracy and the hash of the weights of each worker."""
    printed = "".join(worker.communicate(timeout=SECONDS)[0] for worker in workers)
    assert all(worker.returncode == 0 for worker in workers), printed
    return re.findall(r"accuracy (\S+) %, weights (\w+)", printed)


def main():
    gradfoldd, shared, static = sys.argv[1:]
    with Server(unix=True, program=gradfoldd) as server:
        results = results_of(start(shared, f"unix:{server.unix}"))
    with Server(unix=True, program=gradfoldd) as server:
        unix, tcp = f"unix:{server.unix}", "%s:%d" % server.address
        with start(shared, unix, "5", "trace") as victim:
            assert any(line.startswith("step 6: micro-batch") for line in victim.stdout)
            victim.kill()
        results += results_of(start(shared, unix), start(static, tcp))
    assert results == 3 * results[:1] and float(results[0][0]) > 85, results


if __name__ == "__main__":
    main()
