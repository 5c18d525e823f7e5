"""Three machines without a dedicated server suffer random faults at random moments.

In every step, every rank must have the weights of an undisturbed run. GRADFOLD_TEST_SEED repeats
the faults of a printed seed, though not their exact moments.
"""

import collections
import os
import random
import shutil
import signal
import time
from pathlib import Path

import pytest
import warm_workers
from harness import SUPPORT
from network import Network

STEPS_PER_FAULT = 8
Line = collections.namedtuple("Line", "attempt rank step weights")


class Chaos:
    def __init__(self, network, workers, kind, rng):
        self.workers = workers
        self.network, self.machines, self.kind, self.rng = network, network.machines, kind, rng

    def start(self, job, total, limit):
        (self.network.held / "steps").write_text("")
        self.allow(limit)
        options = ["--job", job, "--max-restarts", "999", "--checkpoint-interval", "1s"]
        self.network.join(warm_workers.STAND_IN, self.kind, str(total), options=options)

    def allow(self, step):
        (self.network.held / "limit").write_text(str(step))

    def lines(self):
        rows = (self.network.held / "steps").read_text().split("\n")[:-1]
        return [Line(attempt, *map(int, rest)) for attempt, *rest in map(str.split, rows)]

    def wait_for_new_attempt(self, known):
        """Returns the first line of the attempt, once all ranks have made two steps in it."""

        def lines():
            return [line for line in self.lines() if line.attempt not in known]

        self.network.wait(lambda: len(lines()) >= 2 * len(self.machines), "a new attempt")
        return lines()[0]

    def coordinator(self):
        for machine in self.machines:
            variables = Path(f"/proc/{machine.workers()[0]}/environ").read_bytes()
            if b"GRADFOLD_SERVER=unix:" in variables or b"GRADFOLD_SERVER=127." in variables:
                return machine
        raise AssertionError("no machine coordinates")

    def replace(self, *machines):
        for machine in machines:
            machine.vanish()
        for machine in machines:
            machine.set_address(self.rng.randint(2, 4))
            self.network.list_all_hosts()
            machine.start(self.rng.choice(["twin", "other", machine.name]))

    # -- Faults that repeat at most one update ----------------------------------------------------

    def machine_is_lost(self, victim):
        self.replace(victim)

    def machine_is_lost_during_recovery(self, victim):
        self.replace(victim)
        attempts = len(victim.starts())
        self.network.wait(lambda: len(victim.starts()) > attempts, "the rendezvous")
        self.network.wait(victim.workers, "a worker")
        time.sleep(self.rng.uniform(0.3, 3))
        self.replace(victim if self.kind == "fsdp2" else self.rng.choice(self.machines))

    def two_machines_are_lost(self, victim):
        self.replace(victim, self.rng.choice([m for m in self.machines if m is not victim]))

    def worker_is_killed(self, victim):
        victim.kill_worker()

    def worker_hangs(self, victim):
        os.kill(self.workers[victim.workers()[0]], signal.SIGSTOP)

    def server_is_killed(self, victim):
        os.kill(*victim.servers(), signal.SIGKILL)

    def all_get_sigterm(self, _):
        for machine in self.machines:
            machine.process.terminate()
        assert [machine.status() for machine in self.machines] == [130] * 3
        for machine in self.machines:
            machine.start()

    # -- Faults after which the files serve -------------------------------------------------------

    def power_cut(self, _, harm=lambda: None):
        self.network.wait(lambda: all(map(_files, self.machines)), "a file on each machine")
        for machine in self.machines:
            machine.kill()
        harm()
        for machine in self.machines:
            machine.start()

    def power_cut_loses_a_disk(self, victim):
        self.power_cut(victim, lambda: shutil.rmtree(victim.folder, ignore_errors=True))

    def power_cut_damages_a_disk(self, victim):
        def damage():
            for path in _files(victim):
                with open(path, "r+b") as file:
                    file.seek(self.rng.randrange(path.stat().st_size))
                    file.write(b"damaged")

        self.power_cut(victim, damage)


def _files(machine):
    return list(machine.folder.glob(".local/state/gradfold-checkpoints/chaos/*/*/*.ckpt"))


ONE_MACHINE = {
    Chaos.machine_is_lost: 12,
    Chaos.machine_is_lost_during_recovery: 3,
    Chaos.worker_is_killed: 3,
    Chaos.server_is_killed: 2,
    Chaos.worker_hangs: 1,
}
POWER_CUTS = {
    Chaos.power_cut: 1,
    Chaos.power_cut_loses_a_disk: 2,
    Chaos.power_cut_damages_a_disk: 2,
}


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("kind, faults", [("ddp", 40), ("fsdp2", 39), ("trainer", 21)])
def test_random_faults_change_no_bit(tmp_path, kind, faults):
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.SystemRandom().randrange(10**6))
    print(f"GRADFOLD_TEST_SEED={seed}")
    rng, total = random.Random(seed), STEPS_PER_FAULT * (faults + 2)
    every_fault = ONE_MACHINE | POWER_CUTS | {Chaos.all_get_sigterm: 2}
    if kind != "fsdp2":
        every_fault[Chaos.two_machines_are_lost] = 3
    with (
        Network(tmp_path, machines=3, start_server=False) as network,
        warm_workers.serving(network.held, f"{SUPPORT}/chaos_script.py") as workers,
    ):
        chaos = Chaos(network, workers, kind, rng)
        chaos.start("undisturbed", total, limit=total)
        network.finish()
        expected = {line[1:] for line in chaos.lines()}

        chaos.start("chaos", total, limit=STEPS_PER_FAULT)
        chaos.wait_for_new_attempt(set())
        for number in range(faults):
            coordinator = chaos.coordinator()
            if number % 3 == 0:
                victim, weights = coordinator, ONE_MACHINE
            else:
                others = [machine for machine in network.machines if machine is not coordinator]
                victim, weights = rng.choice(others), every_fault
            [fault] = rng.choices(list(weights), list(weights.values()))
            time.sleep(rng.uniform(0, 0.3))
            fault(chaos, victim)
            known = {line.attempt for line in chaos.lines()}
            chaos.allow(STEPS_PER_FAULT * (number + 2))
            resumed = chaos.wait_for_new_attempt(known).step
            before = [line for line in chaos.lines() if line.attempt in known]
            repeated = before[-1].step + 1 - resumed
            print(
                kind,
                number,
                fault.__name__,
                f"resumed at {resumed}, repeats {repeated}",
                flush=True,
            )
            assert resumed > 0 and (repeated <= 1 or fault in POWER_CUTS), network.outputs()
            assert {line[1:] for line in chaos.lines()} <= expected
        chaos.allow(total)
        network.finish()
        seen = {line[1:] for line in chaos.lines()}
        assert seen <= expected and sum(step == total - 1 for _, step, _ in seen) == 3
