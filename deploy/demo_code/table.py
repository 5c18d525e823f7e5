"""The second part of deploy/demo: the server trains a table, and a kill changes no bit of it.

usage: table.py BUILD/bin
"""

import sys
from pathlib import Path

from processes import DATA, LOOPBACK, Cluster, Process, check_identical, reserve_port, run_demo

WORKERS = 2  # as in table.c
KILL_STEP = 40  # of the 100 steps of table.c
PAUSE_MS = 20  # in each step, so that the kill comes before the end


def train(cluster: Cluster, programs: Path, kills_server: bool) -> list[Process]:
    """Returns the workers, which have ended."""
    address = f"{LOOPBACK}:{reserve_port()}"
    directory = cluster.directory / ("killed" if kills_server else "undisturbed")
    directory.mkdir()
    server = cluster.start_server(programs, address, directory)
    program, pause_ms = str(programs / "examples/table"), PAUSE_MS if kills_server else 0
    workers = [
        cluster.start(program, str(worker), str(DATA), str(pause_ms), GRADFOLD_SERVER=address)
        for worker in range(WORKERS)
    ]
    if kills_server:
        cluster.wait_until(lambda: f"step {KILL_STEP}\n" in workers[0].output(), "the workers")
        cluster.kill(server)
        step = workers[0].output().count("step")
        print(f"    kill -9 the server in step {step}, and start it again")
        cluster.start_server(programs, address, directory)
    cluster.join(workers)
    return workers


def show_table(cluster: Cluster, programs: Path) -> None:
    print("  Each pixel of a handwritten digit gives a 64-bit id, whose row is made on first use.")
    workers = train(cluster, programs, kills_server=True)
    finished = {f"worker {number}": worker for number, worker in enumerate(workers)}
    finished["an undisturbed run"] = train(cluster, programs, kills_server=False)[0]
    results = {who: worker.output().splitlines()[-1] for who, worker in finished.items()}
    check_identical(results)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    run_demo(lambda cluster: show_table(cluster, Path(sys.argv[1])))
