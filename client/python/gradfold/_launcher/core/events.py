"""The events that `step()` takes, and the actions that it returns.

The docstring of an action names the events that follow it.
"""

from dataclasses import dataclass
from typing import NamedTuple

from _gradfold_startup.messages import Checkpoint, MirrorRequest, Notice, Request
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.core.records import Attempt, Machine, View
from gradfold._monitoring.history import History
from gradfold._monitoring.progress import Progress
from gradfold._monitoring.ranks import Stack
from gradfold._monitoring.status import MachineReport
from gradfold._util.exit_status import ExitStatus


class Server(NamedTuple):
    """A server at which the launchers could meet, as this machine sees it at one address."""

    address: str
    id: int = 0  # the time of the server's start
    reached_by: int = 0  # launchers
    chosen_by: int = 0  # launchers that have entered an attempt there


class ReplyAddress(NamedTuple):
    """The socket address to which the reply to a worker's request is sent."""

    address: bytes


class Usage(NamedTuple):
    """The counters of a worker and its children."""

    cpu_seconds: float
    moved_bytes: int
    is_stopped: bool  # at least one of the processes is stopped


# -- Events: the launcher's own process -----------------------------------------------------------


@dataclass(frozen=True)
class Tick:
    """Time has passed. Comes several times a second."""


@dataclass(frozen=True)
class SignalReceived:
    number: int
    is_for_job: bool = False  # `gradfold stop` wants all machines to stop


@dataclass(frozen=True)
class ProcessesSignalled:
    """The launcher sends a signal to the processes of an attempt, to end them."""

    number: int
    names: str  # such as "python (process 71), sleep (process 75)"


@dataclass(frozen=True)
class OutputLost:
    """The terminal or pipe is closed. Workers that start from now on write to a file."""

    path: str


@dataclass(frozen=True)
class Crashed:
    """A thread has raised an exception with which the launcher cannot continue."""

    text: str
    status: ExitStatus = ExitStatus.FAILED
    may_pass: bool = True


# -- Events: servers. `connection` is the number from Connect -------------------------------------


@dataclass(frozen=True)
class ServersSeen:
    servers: list[Server]  # all that answer now


@dataclass(frozen=True)
class Connected:
    connection: int
    lease_id: str
    arrival: int


@dataclass(frozen=True)
class KeysRead:
    connection: int
    view: View


@dataclass(frozen=True)
class ServerSilent:
    """A request has failed. Before Connected, that is the end of the connection."""

    connection: int
    error: str
    is_stranger: bool = False  # a server with a different secret answers at the address


@dataclass(frozen=True)
class JobLost:
    """The server has come back empty."""

    connection: int


@dataclass(frozen=True)
class LinksProbed:
    """Some servers that sum gradients do not answer."""

    # For each silent rank: its address, and the seconds of silence.
    silent: dict[int, tuple[str, float]]
    coordinator_error: str  # why large packets do not reach the coordinator, or ""


@dataclass(frozen=True)
class ReportsRead:
    reports: list[MachineReport]  # reports of the other machines


# -- Events: workers ------------------------------------------------------------------------------


@dataclass(frozen=True)
class MachinesMet:
    """All members are about to start their workers."""

    histories: list[History]  # histories that a new launcher may take over


@dataclass(frozen=True)
class WorkersEnded:
    """No worker runs any more, and all their messages have arrived."""

    has_succeeded: bool = False
    failed_rank: str | None = None  # the first worker that torchrun has seen to fail
    exit_code: int = 0  # exit code of the failed worker; negative for a signal
    server_error: str = ""  # why the machines could not meet


@dataclass(frozen=True)
class MessageReceived:
    attempt: str
    rank: str
    message: Notice | Request
    reply_to: ReplyAddress | None = None


@dataclass(frozen=True)
class ProgressReceived:
    attempt: str
    local_rank: int
    progress: Progress


@dataclass(frozen=True)
class WorkersSampled:
    attempt: str
    usages: dict[int, Usage]  # resource usage of each rank


@dataclass(frozen=True)
class StacksTaken:
    attempt: str
    stacks: dict[int, list[Stack]]  # stack traces of each rank


# -- Events: disks --------------------------------------------------------------------------------


@dataclass(frozen=True)
class FilesHashed:
    hashes: dict[str, str]


@dataclass(frozen=True)
class DiskPrepared:
    pass


@dataclass(frozen=True)
class SnapshotWritten:
    """WriteSnapshot has ended. `files` is empty after an error, or without a complete snapshot."""

    files: dict[str, Checkpoint]  # the written checkpoints by their paths
    size_bytes: int = 0
    seconds: float = 0.0
    error: str = ""


@dataclass(frozen=True)
class FilesCommitted:
    # The committed checkpoints by their paths; after an error, only some or none.
    files: dict[str, Checkpoint]
    error: str = ""
    is_short_of_room: bool = False  # the script's model fits only without the older files


@dataclass(frozen=True)
class MirrorCommitted:
    """The machines have two copies of a Trainer's own checkpoint."""

    files: dict[str, Checkpoint]  # the committed checkpoints by the path of the mirror's store


@dataclass(frozen=True)
class MirrorWorked:
    """A mirror copies files, for which the workers may wait. Is posted each second."""


@dataclass(frozen=True)
class FilesDeleted:
    pass


Event = (
    Tick
    | SignalReceived
    | ProcessesSignalled
    | OutputLost
    | Crashed
    | ServersSeen
    | Connected
    | KeysRead
    | ServerSilent
    | JobLost
    | LinksProbed
    | ReportsRead
    | MachinesMet
    | WorkersEnded
    | MessageReceived
    | ProgressReceived
    | WorkersSampled
    | StacksTaken
    | FilesHashed
    | DiskPrepared
    | SnapshotWritten
    | FilesCommitted
    | FilesDeleted
    | MirrorCommitted
    | MirrorWorked
)


class TimedEvent(NamedTuple):
    time: float  # seconds since 1970, from a clock that never jumps
    what: Event


# -- Actions: servers -----------------------------------------------------------------------------


@dataclass(frozen=True)
class Connect:
    """Connects to a server. Connected or ServerSilent follows, then KeysRead for each change."""

    connection: int
    server: Server


@dataclass(frozen=True)
class Publish:
    """Sets this machine's key, whose lease is renewed until Disconnect."""

    machine: Machine


@dataclass(frozen=True)
class WriteAttempt:
    """Sets the attempt's key, if that key still has this version."""

    attempt: Attempt
    version: int


@dataclass(frozen=True)
class Disconnect:
    """Releases the lease, so that the other machines notice the departure at once."""

    finished_attempt: str = ""  # the id of the attempt with which the job has finished


@dataclass(frozen=True)
class ExplainHowToJoin:
    is_first_attempt: bool


# -- Actions: workers -----------------------------------------------------------------------------


@dataclass(frozen=True)
class StartWorkers:
    """Starts the workers. MachinesMet follows unless the attempt ends, and WorkersEnded always."""

    attempt: Attempt
    rank: int  # rank of this machine
    address: str  # address of the coordinator
    history: History
    has_gap: bool  # the launcher has not been in the attempt before this one
    others_have_gpus: bool


@dataclass(frozen=True)
class StopWorkers:
    signal: int
    is_from_outside: bool = False  # the command ends, so the script gets time for its own save


@dataclass(frozen=True)
class SampleWorkers:
    """Reads the workers' counters of CPU time and bytes. WorkersSampled follows."""

    attempt: str


@dataclass(frozen=True)
class TakeStacks:
    """Takes the workers' Python stacks. StacksTaken follows."""

    attempt: str
    is_last: bool  # the workers are about to be stopped, so this may harm them


@dataclass(frozen=True)
class AskMirror:
    """Passes a worker's request to the mirror, which sends the reply itself."""

    request: MirrorRequest
    reply_to: ReplyAddress


@dataclass(frozen=True)
class Reply:
    reply_to: ReplyAddress
    value: int | str


# -- Actions: disks. Those for checkpoints are performed in their order ---------------------------


@dataclass(frozen=True)
class HashFiles:
    """Hashes the script's files. FilesHashed follows."""

    names: list[str]


@dataclass(frozen=True)
class PrepareDisk:
    """Prepares the checkpoint directory for a run. DiskPrepared follows."""

    generation: int  # if the generation differs from the previous one, the snapshots are discarded
    # With --fresh: the record of the earlier runs, which become a job of their own.
    set_aside: MachineRecord | None
    forgets_steps: bool  # the script has changed, so a repeated step may differ


@dataclass(frozen=True)
class WriteSnapshot:
    """Copies the snapshot to files, and commits them. SnapshotWritten follows."""

    model_bytes: int = 0  # the room that the script may need on that disk


@dataclass(frozen=True)
class CommitFiles:
    """Gives the files that workers have written their final names. FilesCommitted follows."""

    attempt: str
    checkpoint: Checkpoint
    archives: list[str]
    model_bytes: int = 0  # see WriteSnapshot


@dataclass(frozen=True)
class DeleteFiles:
    """Deletes checkpoint files that a newer checkpoint replaces. FilesDeleted follows."""

    files: dict[str, Checkpoint]
    successor: Checkpoint  # the complete checkpoint that replaces the files


@dataclass(frozen=True)
class DeleteUncommitted:
    """Deletes what the workers of an attempt have left."""

    attempt: str


@dataclass(frozen=True)
class SaveRecord:
    record: MachineRecord


@dataclass(frozen=True)
class SaveHistory:
    history: History


# -- Actions: the user ----------------------------------------------------------------------------


@dataclass(frozen=True)
class MarkReady:
    """Lets `gradfold run --detach` return."""


@dataclass(frozen=True)
class MarkEnd:
    """Ends the automatic starts of --detach."""


@dataclass(frozen=True)
class Notify:
    text: str


@dataclass(frozen=True)
class Log:
    level: int  # a level of the module `logging`
    text: str


Action = (
    Connect
    | Publish
    | WriteAttempt
    | Disconnect
    | ExplainHowToJoin
    | StartWorkers
    | StopWorkers
    | SampleWorkers
    | TakeStacks
    | Reply
    | AskMirror
    | HashFiles
    | PrepareDisk
    | WriteSnapshot
    | CommitFiles
    | DeleteFiles
    | DeleteUncommitted
    | SaveRecord
    | SaveHistory
    | MarkReady
    | MarkEnd
    | Notify
    | Log
)
