"""Whatever happens to the machines of `gradfold worker`, all end with the oracle's bits.

Each round spares one machine, so that the state is never lost. Some of the others get one fault
each, at nearly the same time. After a while the faults end, and all machines must train again.

GRADFOLD_TEST_SEED repeats the plans, but not their timing. GRADFOLD_TEST_FAULTS sets their number.
The jobs mostly sleep, so several can run at once:

    GRADFOLD_TEST_FAULTS=500 pytest -m exhaustive -n 6 tests/fault_injection/members
"""

import collections
import os
import random
import signal
import time

import pytest
from members import Cluster, expect_status_0
from network import NEAR, Paths

FAULTS = int(os.environ.get("GRADFOLD_TEST_FAULTS") or 60)
FAULTS_IN_JOB = 20
KINDS = ["kill", "vanish", "sigterm", "lose disk", "replace", "freeze", "partition"]
DISTANT = Paths(round_trip_ms=80, loss_percent=0.1)
FAULT_SECONDS = [0, 0.5, 2, 4, 8, 14]  # on both sides of the timeouts


def signal_workers(machine, number):
    for process_id in set(machine.workers()) - set(machine.servers()):
        os.kill(process_id, number)


def begin_fault(cluster, machine, kind):
    if kind in ("kill", "lose disk"):
        machine.kill()
    elif kind in ("vanish", "replace"):
        machine.vanish()
    elif kind == "sigterm":
        machine.process.terminate()
    elif kind == "freeze":
        signal_workers(machine, signal.SIGSTOP)
    else:
        cluster.partition([machine])  # all victims of a round are on one island


def end_fault(cluster, machine, kind, spared):
    """Returns the machine, or its replacement."""
    if kind == "freeze":
        signal_workers(machine, signal.SIGCONT)
    elif kind == "partition":
        cluster.heal()
    elif kind == "replace":
        return cluster.add().run(spared.join_command())
    elif kind == "lose disk":
        machine.erase_disk()
        machine.run(spared.join_command())
    else:
        if kind == "sigterm":
            assert machine.status() == 143, machine.log
        machine.run(machine.words)
    return machine


def play_round(cluster, machines, plan, faults_max):
    """Returns the kinds of the faults. Replaces machines in the list."""
    count = plan.randint(1, min(len(machines) - 1, faults_max))
    spared, *victims = plan.sample(machines, count + 1)
    faults = [(victim, plan.choice(KINDS)) for victim in victims]
    for machine, kind in faults:
        print(f"{time.monotonic():.3f}: {kind} of {machine.name}")
        begin_fault(cluster, machine, kind)
        time.sleep(plan.random())
    time.sleep(plan.choice(FAULT_SECONDS))
    plan.shuffle(faults)
    faults.sort(key=lambda fault: fault[1] == "sigterm")  # a last step may need the other repairs
    for machine, kind in faults:
        print(f"{time.monotonic():.3f}: end of {kind} of {machine.name}")
        machines[machines.index(machine)] = end_fault(cluster, machine, kind, spared)
        time.sleep(plan.random())
    for machine in machines:
        machine.wait_for_members(machines)
        machine.train(2)
    return [kind for _, kind in faults]


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "first_fault, paths",
    [
        *(
            pytest.param(first, NEAR, id=f"near-{first}")
            for first in range(0, FAULTS, FAULTS_IN_JOB)
        ),
        pytest.param(0, DISTANT, id="distant"),
    ],
)
def test_random_faults_of_machines_give_the_oracles_bits(tmp_path, first_fault, paths):
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.randrange(10**9))
    print(f"GRADFOLD_TEST_SEED={seed}, the logs are in {tmp_path}")
    plan = random.Random(f"{seed} {first_fault}")
    faults, kinds = min(FAULTS_IN_JOB, FAULTS - first_fault), []
    steps = 50 * FAULTS_IN_JOB if paths == NEAR else 20 * FAULTS_IN_JOB  # each costs round trips
    with Cluster(tmp_path, steps, elements=2**15, seconds=0.08, paths=paths) as cluster:
        machines = cluster.start([cluster.add() for _ in range(plan.randint(3, 5))])
        for machine in machines:
            machine.wait_for_members(machines)
        while len(kinds) < faults:
            kinds += play_round(cluster, machines, plan, faults - len(kinds))
        cluster.expect_oracle(machines)
        expect_status_0(machines)
    print(f"result: {faults} faults of machines: {dict(collections.Counter(kinds))}")
