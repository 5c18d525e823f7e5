"""Runs client/examples/worker.c twice in a row: two workers and one server.

One worker is linked with the shared library and connects to the Unix socket. The other is linked
with the static library and connects by TCP.

usage: test_example.py GRADFOLDD PROGRAM PROGRAM_STATIC"""

import re
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "support"))

from server import Server

SECONDS = 120


def train(*commands):
    """Returns the accuracy and the hash of the weights of each worker."""
    data = Path(__file__).resolve().parents[2] / "support/data/digits.csv"
    workers = [
        subprocess.Popen([program, address, str(i), "2", data], stdout=subprocess.PIPE, text=True)
        for i, (program, address) in enumerate(commands)
    ]
    printed = "".join(worker.communicate(timeout=SECONDS)[0] for worker in workers)
    assert [worker.returncode for worker in workers] == [0, 0], printed
    return re.findall(r"accuracy (\S+) %, weights (\w+)", printed)


def main():
    gradfoldd, shared, static = sys.argv[1:]
    with Server(unix=True, program=gradfoldd) as server:
        commands = (shared, f"unix:{server.unix}"), (static, "%s:%d" % server.address)
        results = train(*commands) + train(*commands)
    assert results == 4 * results[:1] and float(results[0][0]) > 85, results


if __name__ == "__main__":
    main()
