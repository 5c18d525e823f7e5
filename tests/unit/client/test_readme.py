"""Runs the program in docs/c-client.md: two workers and one server.

One worker is linked with the shared library and connects to the Unix socket. The other is linked
with the static library and connects by TCP.

usage: test_readme.py GRADFOLDD PROGRAM PROGRAM_STATIC"""

import os
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../support"))

from server import Server

SECONDS = 30
EXPECTED = "round 0: 1\nround 1: 3\nround 2: 5\n"


def run(job, *commands):
    """What the workers of a job print."""
    workers = [
        subprocess.Popen([program, address, job, str(i)], stdout=subprocess.PIPE, text=True)
        for i, (program, address) in enumerate(commands)
    ]
    return [worker.communicate(timeout=SECONDS)[0] for worker in workers]


def main():
    gradfoldd, shared, static = sys.argv[1:]
    with Server(unix=True, program=gradfoldd) as server:
        printed = run("readme", (shared, f"unix:{server.unix}"), (static, "%s:%d" % server.address))
    if printed != [EXPECTED, EXPECTED]:
        sys.exit(f"printed {printed!r}, expected {EXPECTED!r} twice")


if __name__ == "__main__":
    main()
