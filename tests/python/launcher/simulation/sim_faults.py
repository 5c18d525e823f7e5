"""A random job with random faults. `python sim_faults.py FIRST [LAST]` runs such seeds."""

import functools
import math
import random
import re
import sys

from sim_training import Script
from sim_world import DEDICATED, World

from _gradfold_startup import messages
from gradfold._launcher.core.records import LEASE_SECONDS
from gradfold._launcher.core.state import Phase

STORM_SECONDS = 25.0  # in which faults begin
LONGEST_FAULT_SECONDS = 25.0
SILENT_SECONDS = 450.0  # five minutes beyond the longest evaluation, and some slack
PATIENCE_SECONDS = 1000.0  # from the end of the last fault to the end of the run


class Storm:
    """The faults, and a user who gives the command again wherever it has ended too early."""

    def __init__(self, seed):
        rng = self._rng = random.Random(seed)
        count = rng.choice([2, 2, 2, 2, 3, 3, 3, 3, 4, 4, 5, rng.randint(6, 8)])
        self.names = [f"host{number}" for number in range(count + rng.choice([0, 0, 0, 1, 1, 2]))]
        self._nodes = rng.choice([count, count, rng.randint(1, count)]), count
        self._grace = rng.choice([3.0, 10.0])
        self._is_detached = rng.random() < 0.3  # launchers start again without the user
        is_long = count <= 3 and rng.random() < 0.08  # longer than the interval between two files
        script = Script(
            steps=90 if is_long else rng.randint(8, 20),
            first_loop_steps=rng.choice([math.inf, math.inf, rng.randint(2, 6)]),
            is_sharded=rng.random() < 0.25,
            file_chance=rng.choice([0, 0.3]),
            panic_chance=rng.choice([0, 0, 0.5]),
            file_interval=rng.choice([None, 3.0]),
        )
        self.world = World(seed, rng.random() < 0.7, script)
        self.calm_time = self.end_time = None  # of the last repair, and of the job's end
        self._answered = set()  # launchers whose end the user has seen

    def run(self):
        world, rng = self.world, self._rng
        for name in self.names:
            world.after(2 * rng.random(), self._launch, name)
        world.run(2)
        self.calm_time = world.now + STORM_SECONDS + LONGEST_FAULT_SECONDS
        for _ in range(rng.choice([1, 2, 3, 4, 6, 9])):
            world.after(STORM_SECONDS * rng.random(), self._strike)
        while self.end_time is None:
            assert world.now < self.calm_time + PATIENCE_SECONDS, "the run does not end"
            world.run(1)
            self._look()
            self._check_clock()
        disks = [max(host.slow_until, host.full_until) for host in world.hosts.values()]
        seconds = max(LONGEST_FAULT_SECONDS, max(disks) - world.now) + 4 * LEASE_SECONDS
        world.run(seconds, until=lambda: not world.living)
        self._check_end()

    def _launch(self, name, fresh=False, is_restart=False):
        if self.end_time is None and all(one.host.name != name for one in self.world.living):
            options = {"fresh": fresh, "is_restart": is_restart, "can_notify": True}
            self.world.launch(name, self._nodes, grace=self._grace, **options)

    def _look(self):
        for launcher in self.world.launchers:
            end = launcher.state.end
            if end and end.is_of_job:
                self.end_time = self.end_time or self.world.now
            elif not launcher.is_alive and launcher not in self._answered:
                self._answered.add(launcher)
                reason = end.reason if end and end.phase is Phase.FAILED else ""
                assert not reason or "--fresh" in reason or self._has_failed(launcher), reason
                fresh = "Add --fresh" in reason or "this machine has no --fresh" in reason
                is_restart = self._is_detached and not (fresh or launcher.has_final_end)
                launch = functools.partial(self._launch, launcher.host.name, fresh, is_restart)
                self.world.after(self._seconds(), launch)

    def _check_clock(self):
        """The owner hears of a long time without a new step, if the launchers have seen it all."""
        world, checks = self.world, self.world.checks
        since = checks.advance_time
        if since and world.now > since + SILENT_SECONDS and not self.end_time:
            witnesses = [one for one in world.living if one.start_time < since and one.starts]
            is_known = checks.notification_time > since
            assert is_known or len(witnesses) < len(self.names), "nobody tells the owner"

    def _has_failed(self, launcher):
        """The workers of a new launcher must reach their loop, or else it gives up."""
        is_untried = not launcher.state.me.last.is_checkpointing
        return is_untried and self.world.checks.failures

    def _check_end(self):
        world = self.world
        for launcher in world.launchers:
            end = launcher.state.end
            if (
                end
                and end.is_of_job
                and end.phase is Phase.FAILED
                and not re.search("different runs|its files are gone|is lost: disk", end.reason)
            ):
                is_earned = len(world.checks.failures) >= 3 or self._has_failed(launcher)
                assert is_earned, f"without a reason: {end.reason}"
            # A spare and a machine that was waiting for a rank end with the job, too.
            is_member = launcher.state.me.id in launcher.state.attempt.slots
            is_outsider = (
                world.checks.finished and launcher.state.attempt.id not in world.checks.finished
            )
            if end and end.phase is Phase.FINISHED and is_member and not is_outsider:
                training = launcher.workers.training
                assert len(training.workers) == len(launcher.state.attempt.members)
                assert all(workers.has_succeeded for workers in training.workers)
        ends = [text for text in world.notifications if re.search("' has (fin|giv|sto)", text)]
        is_whole = not (world.checks.cuts or world.checks.faults)
        has_loss = any("is lost: " in text for text in ends)  # each machine tells of its own
        # With a range of machines, one that arrives just after the end can begin a second run.
        runs = len(world.checks.ended_runs) if self._nodes[0] < self._nodes[1] else 1
        is_once = 1 <= len(ends) <= max(1, runs)
        assert is_once or has_loss or not is_whole, f"the end is reported {len(ends)} times"
        # Who was away at the end cannot tell that from a lost machine, and waits for it.
        for launcher in world.living:
            absence = world.checks.absences.get(launcher.state.command.launcher, 0)
            cuts = [
                time for (host, _), time in world.checks.cuts.items() if host == launcher.host.name
            ]
            was_away = max(absence, launcher.start_time, *cuts) > self.end_time - 2 * LEASE_SECONDS
            assert was_away, f"{launcher.host.name} still waits"

    # -- The faults -------------------------------------------------------------------------------

    def _strike(self):
        if self.end_time is None and self.world.living:
            fault = self._rng.choice(self.FAULTS)
            fault(self, self._rng.choice(self.world.living))

    def _seconds(self):
        return self._rng.choice([2, 8, LONGEST_FAULT_SECONDS]) * self._rng.random()

    def fail_worker(self, launcher):
        if launcher.workers:
            launcher.workers.fail(self._rng.choice([None, messages.Raised("out of memory")]))

    def kill(self, launcher):
        launcher.kill()

    def interrupt(self, launcher):
        launcher.interrupt()

    def stop_job(self, launcher):
        """The stop reaches the other machines only from a member or a spare that has a server."""
        launcher.stop_job()
        self.world.after(3 * LEASE_SECONDS, self._stop_where_unheard)

    def _stop_where_unheard(self):
        for launcher in self.world.living:
            if launcher.state.command.launcher not in self.world.checks.witnesses:
                launcher.stop_job()

    def lose_disk(self, launcher):
        self.kill(launcher)
        self.world.note(launcher.host.name, "* loses its disk")
        self.world.hosts[launcher.host.name] = type(launcher.host)(launcher.host.name)
        self.world.checks.on_files_changed(is_disk_lost=True)

    def slow_disk(self, launcher):
        self.world.note(launcher.host.name, "* the disk stalls")
        # A write that waits for an earlier, longer stall cannot be made to end sooner.
        launcher.host.slow_until = max(launcher.host.slow_until, self.world.now + self._seconds())

    def fill_disk(self, launcher):
        launcher.host.full_until = self.world.now + self._seconds()

    def fill_all_disks(self, _):
        """Mostly beyond the end of the script."""
        until = self.world.now + self._rng.choice([30, 100])
        for host in self.world.hosts.values():
            host.full_until = until

    def silence_disk(self, launcher):
        self.world.note(launcher.host.name, "* the disk does not answer")
        launcher.host.slow_until = self.world.now + 400

    def break_gpu(self, launcher):
        self.world.note(launcher.host.name, "* the GPU breaks")
        launcher.host.broken_until = self.world.now + self._rng.choice([20, 400])

    def lose_checkpoints(self, launcher):
        """The record stays, as that of the daemon does when a scratch disk is wiped."""
        self.kill(launcher)
        self.world.note(launcher.host.name, "* loses its checkpoint files")
        launcher.host.files.clear()
        self.world.checks.on_files_changed(is_disk_lost=True)

    def pull_cable(self, launcher):
        self.world.after(self._seconds(), self.world.cut(launcher.host.name))

    def split(self, _):
        side = self._rng.sample(self.names, self._rng.randint(1, len(self.names) - 1))
        others = sorted(set(self.names) - set(side))
        others, seconds = self._rng.choice([others, others[:1]]), self._seconds()
        for name in side:
            self.world.after(seconds, self.world.cut(name, others))

    def stop_server(self, launcher):
        world = self.world
        address = launcher.host.name if world.has_peers else DEDICATED
        if address in world.servers:
            is_empty = world.has_peers or self._rng.random() < 0.5
            seconds = 1.0 if world.has_peers else self._seconds()  # a launcher restarts its own
            world.after(seconds, world.stop_server(address, is_empty))

    def hang(self, launcher):
        everybody = self.world.living if self._rng.random() < 0.3 else [launcher]
        for workers in (one.workers for one in everybody if one.workers):
            training = workers.training
            if training.has_checkpoint and not training.has_ended:  # nothing ends other hangs
                workers.stay_away(math.inf, is_working=False)

    def evaluate(self, launcher):
        if launcher.workers:
            launcher.workers.stay_away(110, is_working=True)

    def lose_data(self, _):
        self.world.outage_until = self.world.now + self._seconds()

    def close_terminal(self, launcher):
        launcher.close_terminal()

    def start_from_scratch(self, _):
        for launcher in self.world.living:
            launcher.kill()
        for name in self.names:
            self._launch(name, fresh=True)

    FAULTS = (fail_worker, kill, pull_cable, split, stop_server, slow_disk) * 3
    FAULTS += (interrupt, lose_disk, fill_disk) * 2
    FAULTS += (start_from_scratch, hang, evaluate, lose_data, close_terminal, stop_job)
    FAULTS += (fill_all_disks, silence_disk, break_gpu, lose_checkpoints)


def run_seed(seed):
    """Raises AssertionError with the whole story."""
    storm = Storm(seed)
    try:
        storm.run()
    except AssertionError as error:
        story = f"seed {seed}, {storm.world.script}\n{storm.world.story()}"
        raise AssertionError(f"{error}\n{story}") from error
    return storm


if __name__ == "__main__":
    seeds = range(int(sys.argv[1]), int(sys.argv[-1]) + 1)
    for seed in seeds:
        story = run_seed(seed).world.story()
    print(story if len(seeds) == 1 else f"{len(seeds)} seeds have passed")
