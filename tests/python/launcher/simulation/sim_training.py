"""The workers of an attempt. They make a step each second, and save like
_checkpoint/storage/distributed_store.py."""

import itertools
import signal
from typing import NamedTuple

from _gradfold_startup import messages
from _gradfold_startup.messages import Checkpoint
from gradfold._launcher.core import events
from gradfold._monitoring.history import CauseKind
from gradfold._monitoring.progress import Progress
from gradfold._monitoring.ranks import Frame, Stack


class Script(NamedTuple):
    steps: float = float("inf")
    first_loop_steps: float = float("inf")  # a second loop makes the other steps
    is_checkpointing: bool = True
    is_training: bool = True  # otherwise it stays in its imports
    is_sharded: bool = False  # each machine has a part of a checkpoint, in a file
    file_chance: float = 0.0  # that a machine has no memory for a snapshot
    panic_chance: float = 0.0  # each second, that a worker fails while another one is gone
    file_interval: float | None = None  # --checkpoint-interval
    idle_wait: tuple[int, float] = (-1, 0.0)  # before this step, rank 0 always sleeps so long
    bug_step: int = -1  # at which a worker always fails
    save_every: int = 1  # steps
    group_timeout: float = 0.0  # seconds, if the script raises it
    has_snapshots: bool = True  # a checkpoint that no file takes fits into the memory


class Absence(NamedTuple):
    end: float
    is_working: bool
    file: str


class Workers:
    """Those of one machine in one attempt, with torchrun."""

    def __init__(self, launcher, order):
        self.launcher, self.order, self.name = launcher, order, launcher.host.name
        self.is_running, self.is_stopping, self.has_succeeded = True, False, False
        self._world, self._on_answer = launcher.world, {}
        self.cpu_seconds, self.absence = 0.0, None
        if order.attempt.id not in self._world.trainings:
            self._world.trainings[order.attempt.id] = Training(self._world, order)
        self.training = self._world.trainings[order.attempt.id]
        self.training.workers.append(self)

    def tell(self, message, reply_to=None):
        rank = str(self.order.rank)
        self.launcher.post(events.MessageReceived(self.order.attempt.id, rank, message, reply_to))

    def ask(self, request, on_answer):
        reply_to = events.ReplyAddress(self._world.rng.randbytes(8))
        self._on_answer[reply_to] = on_answer
        self.tell(request, reply_to)

    def on_answer(self, action):
        if on_answer := self._on_answer.pop(action.reply_to, None):
            self._world.after(self._world.latency(), on_answer, action.value)

    def stay_away(self, seconds, is_working, file="train.py"):
        """The script does something else than steps. With a debugger's file, a user looks at it."""
        if self.is_running and self.launcher.state.start.have_met and not self.absence:
            self._world.note(self.name, f"* {'works' if is_working else 'idles'} for {seconds} s")
            self.absence = Absence(self._world.now + seconds, is_working, file)
            if not is_working:
                self._world.checks.idlers.add((self.order.attempt.id, self.name))

    def sample(self):
        usages = {self.order.rank: events.Usage(self.cpu_seconds, 0, False)}
        return events.WorkersSampled(self.order.attempt.id, usages if self.is_running else {})

    def stacks(self, action):
        file, function = (self.absence.file, "away") if self.absence else ("train.py", "loop")
        stack = Stack("python", [Frame(file, 1, function, is_own=True)])
        return events.StacksTaken(action.attempt, {self.order.rank: [stack]})

    def stop(self):
        self.is_stopping = True
        self._world.after(self._world.latency(), self._end, events.WorkersEnded())

    def succeed(self):
        if self.is_running and not self.is_stopping:
            self.has_succeeded = True
            self._end(events.WorkersEnded(has_succeeded=True))

    def fail(self, message=None, is_own_fault=True):
        """message: Raised or Refused. Without one, a signal has killed the worker"""
        if not self.is_running:
            return
        if not is_own_fault:
            self._world.checks.faults.add((CauseKind.OUTPUT, self.name))
        elif not (isinstance(message, messages.Raised) and message.is_consequence):
            self._world.note(self.name, "* a worker fails")
            self._world.checks.failures.add((self.order.attempt.id, self.name))
        if message:
            self.tell(message)
        exit_code = 1 if message else -signal.SIGKILL
        self._end(events.WorkersEnded(failed_rank=str(self.order.rank), exit_code=exit_code))

    def _end(self, event):
        if not self.is_running:
            return
        self.is_running = False
        self._world.after(self._world.latency(), self.launcher.post, event)
        if self._world.rng.random() < 0.1:  # a process has escaped torchrun, and saves later
            orphan = Checkpoint("orphan", self.order.attempt.generation, 0, 10**6, 10**6, False)
            request = messages.Commit(orphan, ["orphan"], is_complete=True)
            self._world.after(self._world.rng.uniform(1, 5), self.ask, request, lambda _: None)


class Training:
    def __init__(self, world, order):
        self.workers, self.step, self.resumed_step = [], 0, 0
        self._world, self._attempt, self._coordinator = world, order.attempt, order.address
        self._checkpoint = None  # the newest one
        self._silent_since = {}  # by the pair of hosts
        self._is_sharding = False  # the machines' servers sum the gradients
        self._open_requests, self._has_failed_request = 0, False
        self._has_waited = self.has_ended = False
        self._next = self._meet
        world.after(world.latency(), self._tick)

    @property
    def has_made_step(self):
        return self.step > self.resumed_step

    @property
    def has_checkpoint(self):
        """The run has one, although this attempt may not have loaded it yet."""
        launchers = [one.launcher for one in self.workers]
        known = [c for one in launchers for c in (*one.host.files.values(), one.snapshot)]
        return any(c and c.generation == self._attempt.generation for c in known)

    def _tick(self):
        world, running = self._world, [one for one in self.workers if one.is_running]
        if len(self.workers) == len(self._attempt.members) and not running:
            return
        world.after(1.0, self._tick)
        for one in running:
            one.absence = one.absence if one.absence and world.now < one.absence.end else None
        is_complete = len(running) == len(self._attempt.members)
        is_blocked = not (is_complete and self._is_connected()) or any(o.absence for o in running)
        for one in running:
            one.cpu_seconds += one.absence.is_working if one.absence else 1  # a wait spins
            if is_blocked and not one.absence:
                one.tell(messages.Waiting(is_moving=False))
        if is_complete:
            if self._next and not (is_blocked or self._open_requests):
                self._next()
        elif self._next and self._next != self._meet:
            for workers in running:
                if world.rng.random() < workers.launcher.script.panic_chance:
                    workers.fail(messages.Raised("connection closed", is_consequence=True))

    def _is_connected(self):
        world = self._world
        if not self._is_sharding:
            return all(world.server_at(self._coordinator, one.name) for one in self.workers)
        if not (world.cut_cables or self._silent_since):
            return True
        pairs = itertools.permutations([one.name for one in self.workers], 2)
        self._silent_since = {
            pair: self._silent_since.get(pair, world.now)
            for pair in pairs
            if not world.reaches(*pair)
        }
        for one in self.workers:
            silent = {
                other.order.rank: (other.name, world.now - since)
                for other in self.workers
                if (since := self._silent_since.get((one.name, other.name)))
            }
            one.launcher.post(events.LinksProbed(silent, ""))
        return not self._silent_since

    def _meet(self):
        pairs = itertools.combinations([one.name for one in self.workers], 2)
        self._is_sharding = all(self._world.reaches(*pair) for pair in pairs)
        orders = [one.order for one in self.workers] if len(self.workers) > 1 else []
        histories = [order.history for order in [o for o in orders if not o.has_gap] or orders]
        for one in self.workers:
            one.launcher.post(events.MachinesMet(histories))
        self._next = self._resume

    def _resume(self):
        world, generation = self._world, self._attempt.generation
        for one in self.workers:
            for name in one.launcher.host.sources:
                one.tell(messages.FileRead(f"/{name}"))
        if not all(one.launcher.script.is_training for one in self.workers):
            return
        found = [
            checkpoint
            for launcher in (one.launcher for one in self.workers)
            for checkpoint in (*launcher.host.files.values(), launcher.snapshot)
            if checkpoint and checkpoint.generation == generation and not checkpoint.is_final
            if not world.script.is_sharded or checkpoint.id in world.checks.completed
        ]
        self._checkpoint = max(found, key=lambda one: (one.rank_steps, one.step), default=None)
        self.step = self.resumed_step = self._checkpoint.step if self._checkpoint else 0
        for one in self.workers:
            if one.launcher.script.is_checkpointing:
                one.tell(messages.LoopBegun(self._loop_of(self.step + 1)))
            if seconds := one.launcher.script.group_timeout:
                one.tell(messages.TimeoutRaised(seconds))
            one.tell(messages.GroupCreated(len(self.workers), len(self.workers)))
            one.tell(messages.TrainingBegun())
        self._next = self._train

    def _train(self):
        script, attempt = self._world.script, self._attempt
        if any(one.launcher.disk.is_copying for one in self.workers) and self.step % 2:
            return  # the next snapshot waits for its lock, and a file does not
        if self._world.now < self._world.outage_until:
            self._world.rng.choice(self.workers).fail(messages.Raised("no data"))
            return
        for one in self.workers:
            if self._world.now < one.launcher.host.broken_until:
                one.fail(messages.Raised("uncorrectable ECC error"))
                return
        if self.step == script.bug_step:
            self._world.rng.choice(self.workers).fail(messages.Raised("the loss is NaN"))
            return
        if self.step == script.idle_wait[0] and not self._has_waited:
            self._has_waited = True
            self.workers[0].stay_away(script.idle_wait[1], is_working=False)
            return
        self.step += 1
        self._world.checks.on_step(attempt, self.step)
        seconds = float(self.step - self.resumed_step)
        progress = Progress(
            attempt.id,
            0 if script.is_checkpointing else None,
            self.step,
            self.resumed_step,
            0,
            1.0,
            seconds,
        )
        progress.saved_step, progress.saved_seconds = self.step - 1, seconds - 1
        for one in self.workers:
            one.launcher.post(events.ProgressReceived(attempt.id, 0, progress))
        if script.is_checkpointing and self.step % script.save_every == 0:
            self._save(is_final=self.step >= script.steps or self.step == script.first_loop_steps)
            if self.step == script.first_loop_steps:
                self._next = self._begin_second_loop
        if self.step >= script.steps:
            self._next = self.finish

    def _loop_of(self, step):
        return int(step > self._world.script.first_loop_steps)

    def _begin_second_loop(self):
        """The new loop overwrites the snapshot, so the workers wait for a file of the old one."""
        self._next = self._train
        for one in self.workers:
            self._open_requests += 1
            one.ask(messages.KeepSnapshot(), self._on_snapshot_kept)
            one.tell(messages.LoopBegun(1))

    def _on_snapshot_kept(self, _):
        self._open_requests -= 1

    def hang(self):
        self._next = None

    def finish(self):
        self._next, self.has_ended = None, True
        for one in self.workers:
            one.tell(messages.LoopEnded())
            self._world.after(2 * self._world.rng.random(), one.succeed)

    def _save(self, is_final):
        world, parent = self._world, self._checkpoint
        work = (self.step - (parent.step if parent else 0)) * len(self.workers)
        work += parent.rank_steps if parent else 0
        name, generation = f"{self._attempt.id}.{self.step}", self._attempt.generation
        checkpoint = Checkpoint(
            name, generation, self._loop_of(self.step), self.step, work, is_final
        )
        self._checkpoint = checkpoint
        is_sharded = world.script.is_sharded
        world.checks.on_checkpoint(checkpoint, parent, len(self.workers) if is_sharded else 1)
        self._has_failed_request = False
        for one in self.workers:
            is_short = world.rng.random() < world.script.file_chance
            is_short |= not world.script.has_snapshots
            if is_final or is_sharded or is_short or one.launcher.disk.is_copying:
                self._open_requests += 1
                one.ask(messages.Commit(checkpoint, ["x"], not is_sharded), self._on_committed)
            else:
                one.launcher.snapshot = checkpoint
                world.checks.on_snapshot(one.launcher)
                one.tell(messages.SnapshotSaved(checkpoint))

    def _on_committed(self, error):
        self._open_requests -= 1
        self._has_failed_request |= bool(error)
        checkpoint, script = self._checkpoint, self._world.script
        if self._has_failed_request and not self._open_requests and checkpoint.is_final:
            in_memory = checkpoint._replace(id=f"{checkpoint.id}m")
            self._world.checks.on_checkpoint(in_memory, checkpoint, 1)
            for one in self.workers:
                if script.is_sharded or not script.has_snapshots:
                    one.tell(messages.SaveFailed("disk full", checkpoint.loop, self.step, True))
                elif one.is_running:
                    one.launcher.snapshot = in_memory
                    one.tell(messages.SnapshotSaved(in_memory))
        if script.is_sharded and not (self._open_requests or self._has_failed_request):
            for one in self.workers:
                if one.is_running:
                    one.ask(messages.Complete(self._checkpoint), lambda _: None)
