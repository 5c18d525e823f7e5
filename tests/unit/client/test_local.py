"""Buffers and views with a real server. The results must have the same bits as over TCP, also after
a worker was killed or the server restarted.

usage: test_local.py GRADFOLDD WORKER
"""

import os
import signal
import subprocess
import sys
import tempfile

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../support"))

from server import Server

SECONDS = 60
ROUNDS = 4
SIZES = (4096, 256 << 10)  # below and above what a server keeps in segments


def start(gradfoldd, listen, socket):
    server = Server("--state-dir", "off", "--unix", socket, listen=[listen], program=gradfoldd)
    server.start()
    server.tcp = "%s:%d" % server.address
    return server


def worker(program, address, job, number, world_size, size, mode):
    command = [program, address, job, number, world_size, size, ROUNDS, mode]
    return subprocess.Popen(
        [str(word) for word in command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def output(process):
    text = process.communicate(timeout=SECONDS)[0]
    if process.returncode != 0:
        sys.exit(f"a worker ended with {process.returncode}")
    return text


def bits(processes):
    """What all of them print."""
    results = {output(p) for p in processes}
    if len(results) != 1:
        sys.exit(f"workers got different results: {results}")
    return results.pop()


def same_bits_on_every_way(program, server):
    """Over TCP, changed over from TCP, on the socket, and mixed."""
    expected = {}
    for size in SIZES:
        ways = {
            "tcp": [(server.tcp, "tcp")] * 3,
            "changed": [(server.tcp, "shared")] * 3,
            "socket": [(f"unix:{server.unix}", "shared")] * 3,
            "mixed": [
                (server.tcp, "tcp"),
                (server.tcp, "shared"),
                (f"unix:{server.unix}", "shared"),
            ],
        }
        for way, workers in ways.items():
            got = bits(
                [
                    worker(program, address, f"{way}-{size}", i, len(workers), size, mode)
                    for i, (address, mode) in enumerate(workers)
                ]
            )
            if expected.setdefault(size, got) != got:
                sys.exit(f"{way}, {size} bytes: {got!r} instead of {expected[size]!r}")
    return expected


def a_killed_worker_harms_nobody(program, server, expected):
    for size in SIZES:
        job = f"killed-{size}"
        others = [worker(program, server.tcp, job, i, 3, size, "shared") for i in (0, 1)]
        victim = worker(program, server.tcp, job, 2, 3, size, "dies")
        victim.communicate(timeout=SECONDS)
        if victim.returncode != -signal.SIGKILL:
            sys.exit(f"the victim ended with {victim.returncode}")
        got = bits(others + [worker(program, server.tcp, job, 2, 3, size, "shared")])
        if got != expected[size]:
            sys.exit(f"after a kill, {size} bytes: {got!r} instead of {expected[size]!r}")


def a_restarted_server_finds_views_and_buffers(program, server, restart):
    waiting = [
        worker(program, server.tcp, f"restart-{size}", 0, 1, size, "waits") for size in SIZES
    ]
    for process in waiting:
        if process.stdout.readline() != "ready\n":
            sys.exit("a worker did not get through its first round")
    restart()
    for process in waiting:
        if process.communicate("go\n", timeout=SECONDS)[0] != "same\n":
            sys.exit("what a view showed has changed")


def main():
    gradfoldd, program = sys.argv[1:]
    with tempfile.TemporaryDirectory() as folder:
        server = start(gradfoldd, "127.0.0.1:0", os.path.join(folder, "socket"))

        def restart():
            nonlocal server
            server.stop()
            server = start(gradfoldd, server.tcp, server.unix)

        try:
            expected = same_bits_on_every_way(program, server)
            a_killed_worker_harms_nobody(program, server, expected)
            a_restarted_server_finds_views_and_buffers(program, server, restart)
        finally:
            server.stop()


if __name__ == "__main__":
    main()
