"""What must hold at every moment. These checks use no rule of the supervisor."""

import collections

from gradfold._launcher.core import events
from gradfold._launcher.core.records import LEASE_SECONDS
from gradfold._monitoring.history import CauseKind

DEFAULT_INTERVAL_SECONDS = 60.0  # between two files of the snapshot
WRITE_SECONDS = 5.0  # the longest write on a healthy disk
HOUR = 3600.0


class Checks:
    """
    Attributes:
        failures: The attempt and the host of each worker that has failed by itself.
        idlers: The same for each worker that has been idle.
        absences: When each launcher has last ended, left its server, or failed to reach it.
        cuts: The pairs of hosts whose cable has been cut, and when that has last been fixed.
        faults: The kind of each other fault so far, with its host or with None.
        witnesses: The launchers that had a lease when the end of the job was written.
        finished: The ids of the attempts that are marked as finished.
        ended_runs: The generations whose end was written.
        completed: The ids of the checkpoints that have been on the disks with all their parts.
    """

    def __init__(self, world):
        self._world = world
        self.failures, self.idlers, self.completed = set(), set(), set()
        self.absences, self.cuts, self.faults = {}, {}, set()
        self.witnesses, self.finished, self.ended_runs = set(), set(), set()
        self._leases_at_end = set()  # the id of an attempt that has ended the job, and of a lease
        self._snapshots_at_risk = collections.Counter()  # since the last file, by the launcher
        self._end_times = {}  # when each launcher has decided to end
        self._ranks = {}  # the launcher of each attempt and rank
        self._attempts = {}  # by the id: the attempt, the time of its key, and its server
        self._forgetful = set()  # the ids of attempts that belong to no run of their members
        self._parents, self._parts = {}, {}  # by the id of a checkpoint
        self._newest = {}  # the newest complete checkpoint on the disks, by generation and loop
        self._furthest = collections.Counter()  # the step, by the generation
        self._final_steps = {}  # the step of each attempt's newest final checkpoint
        self._ever_filed = set()  # the generation, loop and step of complete checkpoints on disks
        self.advance_time = None  # when a run has last passed its furthest step
        self.notification_time = 0.0  # of the last one
        self._causes = {}  # the last one checked, by the launcher

    # -- Ranks are unique -------------------------------------------------------------------------

    def on_attempt(self, attempt, before, address):
        self._attempts.setdefault(attempt.id, (attempt, self._world.now, address))
        members = [machine for machine in before.leases if machine.id in attempt.slots]
        if "times without progress" in attempt.fatal_error and self._has_reported_steps(before):
            assert self._world.now > self.advance_time + HOUR - 60, "the job gives up early"
        if attempt.is_finished:
            self.finished.add(attempt.id)
        if attempt.has_ended:
            self.ended_runs.add(attempt.generation)
            self.witnesses |= {machine.command.launcher for machine in before.leases}
            self._leases_at_end |= {(attempt.id, machine.id) for machine in before.leases}
        elif len(members) == len(attempt.members):
            self._check_members(attempt, members, before)
            commands = [machine.command for machine in members]
            assert all(c.min_nodes <= len(attempt.members) <= c.max_nodes for c in commands)
            assert len(set(attempt.members)) == len(attempt.members), "a machine has two ranks"
            saved = {machine.last.generation for machine in members} - {0}
            if not (attempt.fresh or not saved or attempt.generation in saved):
                # A delayed write can put such an attempt on a restarted server. That is harmless
                # as long as no worker starts in it, which on_start() checks.
                self._forgetful.add(attempt.id)

    def _check_members(self, attempt, members, before):
        launchers = [
            launcher
            for launcher in self._world.launchers
            if launcher.state.command.launcher in attempt.launchers
        ]
        last_start = max(launcher.start_time for launcher in launchers)
        for launcher in launchers:
            assert launcher.exit_time >= last_start, "a dead launcher gets a rank"
        if any(machine.last.is_sharded for machine in members if not machine.last.is_spare):
            spares = [m for m in members if m.last.is_spare and m.id not in before.attempt.slots]
            assert len(spares) <= 1, "several spares replace shards at once"

    def on_start(self, launcher, order):
        attempt, name = order.attempt, launcher.state.command.launcher
        assert not (launcher.workers and launcher.workers.is_running), "workers run twice"
        assert self._attempts[attempt.id][0] == attempt, "one attempt has two sets of ranks"
        assert (attempt.id, order.rank) not in self._ranks, "a rank is given twice"
        assert attempt.launchers[order.rank] == name
        assert attempt.id not in self._forgetful, "a run is forgotten"
        self._ranks[attempt.id, order.rank] = name
        record = launcher.record_at_start
        if record.saved_steps and len(launcher.starts) == 0 and not attempt.fresh:
            is_new_run = attempt.generation > max(record.generation, launcher.start_time * 1e6)
            members = [one for one in self._world.launchers if one.is_in(attempt)]
            is_first_of_all = all(len(one.starts) <= (one is not launcher) for one in members)
            is_joining = attempt.number > 1 or not is_first_of_all
            assert is_joining or not is_new_run, "a start passes over saved steps"

    # -- One clock measures trouble, and a stop leaves the script its time -------------------------

    def on_step(self, attempt, step):
        if step > self._furthest[attempt.generation]:
            self._furthest[attempt.generation], self.advance_time = step, self._world.now

    def on_notification(self):
        self.notification_time = self._world.now

    def _has_reported_steps(self, view):
        launchers = {machine.command.launcher for machine in view.members}
        return any(
            workers.launcher.state.command.launcher in launchers and training.has_made_step
            for training in self._world.trainings.values()
            for workers in training.workers
            if workers.launcher.script.is_checkpointing
        )

    def on_stop(self, launcher, action):
        end, reason = launcher.state.end, launcher.state.me.last.reason
        if end and end.signal:
            assert action.is_from_outside, "a signal from outside leaves the script no time"
        elif not end and reason.kind is CauseKind.HANG:
            training = launcher.workers.training
            assert launcher.state.command.max_restarts != 0, "a restart that the user has forbidden"
            assert training.has_checkpoint and not training.has_ended, "a costly restart of a wait"

    def on_keys_read(self, launcher, view):
        if (
            view.attempt.has_ended
            and (view.attempt.id, launcher.state.me.id) in self._leases_at_end
        ):
            assert launcher.state.end, "a machine goes on after the end of its job"

    # -- Work at risk is bounded ------------------------------------------------------------------

    def on_snapshot(self, launcher):
        """A step takes at least a second, so the number of snapshots is a bound of the time."""
        host = launcher.host
        if self._world.now < max(host.slow_until, host.full_until) + WRITE_SECONDS:
            self._snapshots_at_risk[launcher] = 0
        self._snapshots_at_risk[launcher] += 1
        limit = (launcher.script.file_interval or DEFAULT_INTERVAL_SECONDS) + WRITE_SECONDS
        assert self._snapshots_at_risk[launcher] <= limit, "no file for more than one interval"

    def on_file_written(self, launcher):
        self._snapshots_at_risk[launcher] = 0

    def on_orderly_exit(self, launcher):
        snapshot, host = launcher.snapshot, launcher.host
        end, attempt = launcher.state.end, launcher.state.attempt
        if launcher.ending == "finished" and attempt.id in self._final_steps:
            loop, step = self._final_steps[attempt.id]
            assert (attempt.generation, loop, step) in self._ever_filed, "success without a result"
        if snapshot is None or launcher.state.last_copy.is_lost:
            return
        if host.full_until > self._end_times[launcher]:
            is_last_copy = end.is_of_job or launcher.state.command.max_nodes == 1
            is_filed = any(
                generation == snapshot.generation and (loop, step) >= (snapshot.loop, snapshot.step)
                for generation, loop, step in self._ever_filed
            )
            is_spare = launcher.state.me.last.is_spare
            assert is_filed or is_spare or not is_last_copy, "the last copy is dropped silently"
            return
        is_written = any(
            (file.generation, file.loop) == (snapshot.generation, snapshot.loop)
            and (file.rank_steps, file.step) >= (snapshot.rank_steps, snapshot.step)
            for file in host.files.values()
        )
        # After a split, the result is that of the attempt that has finished, even with fewer ranks.
        is_superseded = snapshot.is_final and any(
            (file.generation, file.loop, file.step, file.is_final)
            == (snapshot.generation, snapshot.loop, snapshot.step, True)
            and file.id.partition(".")[0] in self.finished
            for file in host.files.values()
        )
        assert is_written or is_superseded, f"{host.name} has ended without a file of its snapshot"

    # -- The newest checkpoint stays --------------------------------------------------------------

    def on_checkpoint(self, checkpoint, parent, parts):
        self._parents[checkpoint.id], self._parts[checkpoint.id] = parent, parts
        if checkpoint.is_final and checkpoint.step >= self._world.script.steps:
            attempt_id = checkpoint.id.partition(".")[0]
            self._final_steps[attempt_id] = checkpoint.loop, checkpoint.step

    def on_disk_action(self, launcher, action):
        if isinstance(action, events.CommitFiles):
            assert action.checkpoint.id != "orphan", "a worker commits after its attempt"

    def on_files_changed(self, successor=None, is_disk_lost=False):
        """successor: for which files were deleted"""
        holders = collections.defaultdict(set)
        for host in self._world.hosts.values():
            for checkpoint in host.files.values():
                holders[checkpoint].add(host.name)
        newest = {}
        for checkpoint in sorted(holders, key=lambda one: one.step):
            if len(holders[checkpoint]) >= self._parts.get(checkpoint.id, 1):
                self.completed.add(checkpoint.id)
                self._ever_filed.add((checkpoint.generation, checkpoint.loop, checkpoint.step))
                newest[checkpoint.generation, checkpoint.loop] = checkpoint
        for loop, before in self._newest.items():
            is_kept = loop in newest and newest[loop].step >= before.step
            is_excused = is_disk_lost or (successor and self._is_merge(before, successor))
            assert is_kept or is_excused, f"{before} is lost, and {newest.get(loop)} is left"
        self._newest = newest

    def _is_merge(self, lost, successor):
        """The run has split, and the other branch has done at least as much work."""
        ancestor = lost
        while ancestor and ancestor != successor:
            ancestor = self._parents.get(ancestor.id)
        is_same_loop = (successor.generation, successor.loop) == (lost.generation, lost.loop)
        is_branch = ancestor is None and is_same_loop
        return (
            is_branch and successor.id in self.completed and successor.rank_steps >= lost.rank_steps
        )

    # -- Each interruption has a fitting cause ----------------------------------------------------

    def after_event(self, launcher):
        if launcher.state.end:
            self._end_times.setdefault(launcher, self._world.now)
        interruptions = launcher.interruptions
        if interruptions and self._causes.get(launcher) is not interruptions[-1].cause:
            self._causes[launcher] = interruptions[-1].cause
            assert self._fits(interruptions[-1]), f"a wrong cause: {interruptions[-1]}"

    def on_absence(self, launcher):
        self.absences[launcher.state.command.launcher] = self._world.now

    def _fits(self, interruption):
        kind, hosts = interruption.cause.kind, interruption.cause.hosts
        if kind is CauseKind.WORKER:
            return (interruption.attempt, *hosts) in self.failures
        if kind is CauseKind.HANG:
            return all((interruption.attempt, host) in self.idlers for host in hosts)
        if kind is CauseKind.TIMEOUT:
            return any(one.state.settings.hang_timeout for one in self._world.launchers)
        if kind in (CauseKind.SIGNAL, CauseKind.KILLED, CauseKind.OUTPUT):
            return bool({(kind, *hosts), (kind, None)} & self.faults)
        if kind is CauseKind.EMPTY_SERVER:
            return (kind, None) in self.faults
        if kind is CauseKind.REFUSAL:
            sources = {str(self._world.hosts[host].sources) for host in hosts}
            is_by_worker = (interruption.attempt, *hosts) in self.failures
            return is_by_worker or len(sources) > 1 or not hosts  # the last is the end of the job

        attempt, time, address = self._attempts[interruption.attempt]
        # A dead launcher can get a rank until the others have read that its lease has expired.
        lease_time = time - 2 * LEASE_SECONDS
        # The write of an attempt can also wait for a stopped server, long after such a death.
        living = {launcher.state.command.launcher for launcher in self._world.living}
        absent = {
            host
            for host, launcher in zip(attempt.member_hosts, attempt.launchers, strict=True)
            if self.absences.get(launcher, 0) > lease_time or launcher not in living
        }
        cuts = {cable for cable, mend_time in self.cuts.items() if mend_time > lease_time}
        if kind is CauseKind.LINK:
            return tuple(hosts) in cuts
        if kind is CauseKind.NEWCOMER:
            return hosts[0] in absent or hosts[0] not in attempt.member_hosts
        if kind is CauseKind.MACHINE:  # who is cut off has lost the others
            behind_cuts = set()
            observer = interruption.cause.text.split()[0]
            if (observer, address) in cuts:  # the others may stay with the coordinator
                behind_cuts = set(attempt.member_hosts) - {observer}
            return bool(absent) and set(hosts) <= absent | behind_cuts | {address}
        return bool(absent or self.failures or self.idlers or cuts or self.faults)  # a symptom
