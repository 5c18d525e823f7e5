"""A launcher: the real step(), and a stand-in for each thread of _launcher/loop.py."""

import collections
import math
import signal
from dataclasses import dataclass, field

from sim_servers import Peers, Server, Session
from sim_training import Workers

from _gradfold_startup import messages
from gradfold._launcher.core import events, supervisor
from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.core.records import Command
from gradfold._launcher.core.state import Phase, Settings, State
from gradfold._launcher.identity import Identity
from gradfold._monitoring.history import CauseKind, History

NEVER = 1e6  # a grace


@dataclass
class Host:
    """What a machine keeps when its launcher ends."""

    name: str
    files: dict = field(default_factory=dict)  # a Checkpoint for each path
    generation: int = 0  # that was last in use
    record: MachineRecord = field(default_factory=MachineRecord)
    history: History | None = None
    sources: dict = field(default_factory=dict)  # a hash for each name
    slow_until: float = 0.0  # the disk stalls
    full_until: float = 0.0
    broken_until: float = 0.0  # the machine stays, but its workers fail at each step


class Launcher:
    """
    Args:
        nodes: A number, or the least and the most.
        script: In place of the world's.
        sources: The files that the script reads, with their hashes.
        file: The name of the script.
        command: Fields of Command.

    Attributes:
        starts: Each StartWorkers so far.
        has_final_end: With --detach, nothing would start the launcher again.
        snapshot: The Checkpoint in this launcher's memory.
    """

    def __init__(
        self,
        world,
        host,
        nodes,
        grace=NEVER,
        script=None,
        sources=None,
        file="",
        hang_timeout=None,
        **command,
    ):
        self.world, self.host, self.script = world, host, script or world.script
        self.is_alive, self.start_time = True, world.now
        self.exit_time = math.inf
        self.starts, self.said, self.has_final_end = [], [], False
        self.snapshot = self.workers = self.session = None
        self.disk, self.record_at_start = Disk(self), host.record
        self._peers = Peers(self) if world.has_peers else None

        host.sources = sources or host.sources
        least, most = nodes if isinstance(nodes, tuple) else (nodes, nodes)
        command.setdefault("shared_options", {"--nnodes": f"--nnodes {least}:{most}"})
        command |= {"job_name": "job", "last_size": host.record.size, "script": file}
        command["recorded_steps"] = host.record.saved_steps
        has_files = any(file.generation == host.generation for file in host.files.values())
        self.generation = host.generation if has_files else 0
        has_history = host.history and host.history.generation == self.generation
        address = host.name if world.has_peers else None
        self.state = State.initial(
            Settings(grace, "", address, world.has_peers, hang_timeout=hang_timeout),
            Command(f"{world.rng.getrandbits(32):08x}", host.name, 1, least, most, **command),
            Identity(directory="/", files=dict(host.sources)),
            host.record,
            Checkpoints(self.script.file_interval, dict(host.files)),
            host.history.copy() if has_history else History(self.generation),
        )
        if world.has_peers:
            world.servers[host.name] = Server(world)
            if any(earlier.host.name == host.name for earlier in world.launchers):
                world.checks.faults.add((CauseKind.EMPTY_SERVER, None))
        else:
            self.state.servers = [events.Server("server")]
        world.after(world.rng.random(), self._tick)

    @property
    def ending(self):
        """None, then "finished" or why the command has ended otherwise."""
        if not self.state.is_over:
            return None
        return "finished" if self.state.phase is Phase.FINISHED else self.state.end.reason

    @property
    def interruptions(self):
        return self.state.history_recorder.history.interruptions

    def is_in(self, attempt):
        return self.state.command.launcher in attempt.launchers

    def kill(self):
        self.world.note(self.host.name, "* the launcher is killed")
        self.world.checks.faults.add((CauseKind.KILLED, self.host.name))
        self._exit()

    def interrupt(self):
        self.world.note(self.host.name, "* the launcher gets SIGTERM")
        self.world.checks.faults.add((CauseKind.SIGNAL, self.host.name))
        self.post(events.SignalReceived(signal.SIGTERM))

    def press_ctrl_c(self):
        self.world.checks.faults.add((CauseKind.SIGNAL, self.host.name))
        self.post(events.SignalReceived(signal.SIGINT))

    def stop_job(self):
        self.world.note(self.host.name, "* gradfold stop")
        self.world.checks.faults.add((CauseKind.SIGNAL, None))
        self.post(events.SignalReceived(signal.SIGTERM, is_for_job=True))

    def close_terminal(self):
        """The workers fail at their next print()."""
        self.world.note(self.host.name, "* the terminal closes")
        self.post(events.OutputLost("output"))
        if self.workers:
            self.workers.fail(messages.Raised("OSError: Input/output error"), is_own_fault=False)

    def post(self, what):
        if not self.is_alive:
            return
        for action in supervisor.step(self.state, events.TimedEvent(self.world.now, what)):
            self._perform(action)
        self.world.checks.after_event(self)
        if isinstance(what, events.KeysRead) and self._is_current(what):
            self.world.checks.on_keys_read(self, what.view)
        if self.state.is_over:
            self.world.checks.on_orderly_exit(self)
            self.world.note(self.host.name, f"* has ended: {self.ending}")
            self._exit()

    def _is_current(self, keys):
        return self.state.view is keys.view

    def _exit(self):
        self.is_alive, self.exit_time = False, self.world.now
        self.world.checks.on_absence(self)
        if self.workers:
            self.workers.is_running = False
        if self.world.has_peers:
            self.world.servers.pop(self.host.name, None)

    def _tick(self):
        if not self.is_alive:
            return
        if self.session:
            self.session.exchange()
        servers = self._peers.reachable() if self._peers else self.state.servers
        self.post(events.Tick() if servers == self.state.servers else events.ServersSeen(servers))
        self.world.after(1.0, self._tick)

    def _perform(self, action):
        world, host = self.world, self.host
        match action:
            case events.Publish():
                self.session.publish(action)
            case events.Log(_, text):
                self.said.append(text)
                world.note(host.name, text)
            case events.Connect():
                self.session = Session(self, action)
            case events.WriteAttempt():
                self.session.write_attempt(action)
            case events.Disconnect():
                self.session.disconnect()
                self.session = None
            case events.StartWorkers():
                world.checks.on_start(self, action)
                self.starts.append(action)
                self.workers = Workers(self, action)
            case events.StopWorkers():
                world.checks.on_stop(self, action)
                self.workers.stop()
            case events.Reply():
                self.workers.on_answer(action)
            case events.SaveRecord(record):
                host.record = record
            case events.SaveHistory(history):
                host.history = history
            case events.HashFiles(names):
                hashes = {name: host.sources.get(name, "") for name in names}
                world.after(world.latency(), self.post, events.FilesHashed(hashes))
            case events.SampleWorkers():
                world.after(world.latency(), self.post, self.workers.sample())
            case events.TakeStacks():
                world.after(world.latency(), self.post, self.workers.stacks(action))
            case events.Notify(text):
                world.notifications.append(text)
                world.checks.on_notification()
            case events.MarkEnd():
                self.has_final_end = True
            case events.ExplainHowToJoin() | events.MarkReady():
                pass
            case _:
                self.disk.submit(action)


class Disk:
    """Performs the actions on checkpoints in their order, like _launcher/storage/disk.py."""

    def __init__(self, launcher):
        self._launcher, self._world, self._host = launcher, launcher.world, launcher.host
        self._queue = collections.deque()

    @property
    def is_copying(self):
        """The snapshot is locked."""
        return bool(self._queue) and isinstance(self._queue[0], events.WriteSnapshot)

    def submit(self, action):
        self._world.checks.on_disk_action(self._launcher, action)
        self._queue.append(action)
        if len(self._queue) == 1:
            self._begin()

    def _begin(self):
        seconds = self._world.latency() + max(self._host.slow_until - self._world.now, 0)
        self._world.after(seconds + self.is_copying * 2 * self._world.rng.random(), self._end)

    def _end(self):
        if self._launcher.is_alive:
            event = self._perform(self._queue.popleft())
            if self._queue:
                self._begin()
            if event:
                self._launcher.post(event)

    def _perform(self, action):
        launcher, host = self._launcher, self._host
        error = "the disk is full" if self._world.now < host.full_until else ""
        match action:
            case events.WriteSnapshot():
                is_there = launcher.snapshot is None or launcher.snapshot in host.files.values()
                files = {} if is_there or error else self._add(launcher.snapshot)
                return events.SnapshotWritten(files, error=error)
            case events.CommitFiles():
                return events.FilesCommitted({} if error else self._add(action.checkpoint), error)
            case events.DeleteFiles(files, successor):
                for path in files:
                    del host.files[path]
                self._world.checks.on_files_changed(successor)
                return events.FilesDeleted()
            case events.PrepareDisk(generation):
                if generation != launcher.generation:
                    launcher.snapshot = None
                launcher.generation = host.generation = generation
                return events.DiskPrepared()
        assert isinstance(action, events.DeleteUncommitted)
        return None

    def _add(self, checkpoint):
        files = {f"{self._host.name}/{checkpoint.id}-{self._world.now}": checkpoint}
        self._host.files |= files
        self._world.checks.on_file_written(self._launcher)
        self._world.checks.on_files_changed()
        return files
