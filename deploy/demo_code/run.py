"""The training of `deploy/demo --pytorch`, which sets PATH and PYTHONPATH for this script.

usage: run.py PICTURE

Three machines run train.py twice, without a dedicated server. In the second run, the first is
killed, loses its disk, and is replaced. A machine is a `gradfold run` on this computer, with a
directory as its disk. The part fails unless all its workers end with the same weights.
"""

import json
import re
import secrets
import shutil
import signal
import socket
import sys
from pathlib import Path

import draw
from processes import LOOPBACK, Cluster, Process, check_identical, reserve_port, run_part

HERE = Path(__file__).resolve().parent
MACHINES = 3
KILL_AT_STEP = 110


def records_of(machine: Process, key: str) -> list[dict]:
    """Returns the lines of JSON from train.py that have the key."""
    records = map(json.loads, re.findall(r'\{"rank".*?\}', machine.output()))
    return [record for record in records if key in record]


def steps_of(machine: Process) -> list[draw.Step]:
    return [draw.Step(**record) for record in records_of(machine, "loss")]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0


def start_machines(cluster: Cluster, job: str) -> list[Process]:
    ports = [reserve_port() for _ in range(MACHINES)]
    hosts = ",".join(f"{LOOPBACK}:{port}" for port in ports)
    join = f"{secrets.token_hex(16)}@{hosts}"
    print(f"  GRADFOLD_JOIN=SECRET@HOSTS gradfold run --nnodes {MACHINES} train.py")

    def start(rank: int) -> Process:
        options = [f"--nnodes={MACHINES}", f"--node-rank={rank}", f"--listen={LOOPBACK}"]
        command = ["gradfold", "run", *options, str(HERE / "train.py")]
        disk = cluster.directory / f"{job}-{rank}"
        return cluster.start(*command, GRADFOLD_JOIN=join, XDG_STATE_HOME=str(disk))

    first = start(0)  # its server is the oldest, and so it coordinates
    cluster.wait_until(lambda: any(map(is_listening, ports)), "the first machine")
    return [first, *map(start, range(1, MACHINES))]


def finish(cluster: Cluster, machines: list[Process]) -> list[draw.Lane]:
    """Waits for the end of a training run, and returns its machines in the order of the ranks."""
    cluster.join(machines)
    lanes = []
    for machine in sorted(machines, key=lambda machine: steps_of(machine)[0].rank):
        [result] = records_of(machine, "weights")
        print(f"    machine {result['rank']}: weights {result['weights']}")
        lanes.append(draw.Lane(steps_of(machine), result["weights"]))
    return lanes


def show_fault_tolerance(cluster: Cluster, picture: Path) -> None:
    undisturbed = finish(cluster, start_machines(cluster, "undisturbed"))

    machines = start_machines(cluster, "with-failure")
    victim = machines[0]
    cluster.wait_until(lambda: len(steps_of(victim)) > KILL_AT_STEP, f"step {KILL_AT_STEP}")
    victim.stop(signal.SIGKILL)  # the kernel then kills its worker and its server
    shutil.rmtree(victim.variables["XDG_STATE_HOME"])
    killed = steps_of(victim)[-1]
    print(f"    machine {killed.rank} is killed after step {killed.number}, and loses its disk")
    print("    a replacement starts, and fetches the checkpoint from the others")
    victim.start()
    cluster.wait_until(lambda: len(draw.attempts(steps_of(victim))) > 1, "the restart")
    resumed = draw.attempts(steps_of(victim))[1][0]
    print(f"    all machines resume from the checkpoint of step {resumed.number}")
    disturbed = finish(cluster, machines)

    check_identical([lane.weights for lane in undisturbed + disturbed])
    picture.write_text(draw.picture(undisturbed, disturbed, killed, resumed), "utf-8")
    print(f"The picture is in {picture}. Open it in a browser.")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    run_part(lambda cluster: show_fault_tolerance(cluster, Path(sys.argv[1])))
