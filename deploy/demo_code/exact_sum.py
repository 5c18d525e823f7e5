"""The first part of deploy/demo: workers push, the server is killed, and all pull the exact sum.

usage: exact_sum.py BUILD/bin
"""

import sys
from pathlib import Path

from processes import LOOPBACK, Cluster, DemoError, Process, reserve_port, run_demo

NUMBERS = (100_000_000, 1, -100_000_000)  # float32 can hold each, but not the first two's sum


def show_exact_sum(cluster: Cluster, programs: Path) -> None:
    address = f"{LOOPBACK}:{reserve_port()}"

    def push(worker: int) -> Process:
        command = [str(programs / "examples/sum"), str(worker), str(NUMBERS[worker])]
        process = cluster.start(*command, GRADFOLD_SERVER=address)
        cluster.wait_until(lambda: "pushed" in process.output(), f"worker {worker}")
        print(f"  worker {worker} pushes {NUMBERS[worker]:,}")
        return process

    server = cluster.start_server(programs, address, cluster.directory)
    workers = [push(0), push(1)]
    cluster.kill(server)
    print("    kill -9 the server, and start it again")
    cluster.start_server(programs, address, cluster.directory)
    workers.append(push(2))
    cluster.join(workers)
    sums = [float(worker.output().splitlines()[-1]) for worker in workers]
    print(f"  the workers pull {', '.join(f'{total:g}' for total in sums)}")
    if sums != [sum(NUMBERS)] * len(workers):
        raise DemoError("a sum is wrong. This is a bug: please report it")
    print("  That is the exact sum. Adding in this order with float32 would give 0.")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    run_demo(lambda cluster: show_exact_sum(cluster, Path(sys.argv[1])))
