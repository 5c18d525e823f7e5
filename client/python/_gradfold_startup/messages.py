"""The messages from a worker to its launcher. Each message is one datagram on one Unix socket.

Datagrams need no connection, so any thread and any fork can send, and all arrive in one order. The
socket has an abstract name, which a sandbox without the launcher's files reaches, too. Other users
can see that name, so each message has a token from the worker's environment.
"""

import contextlib
import json
import os
import socket
from typing import Any, NamedTuple, get_args

VARIABLE = "GRADFOLD_LAUNCHER"  # NAME:TOKEN of the socket
ATTEMPT_ID = "GRADFOLD_ATTEMPT_ID"
MAX_BYTES = 1 << 16
MIRROR_OPTION = -1  # stands for the directory of --mirror, in the place of a loop's number
PARTLY_SHARED = "partly shared"  # an answer to OpenMirror
_MAX_TEXT = 1000  # characters
_PATIENCE_SECONDS = 1.0  # a worker that waits this long checks that its launcher still runs


class Checkpoint(NamedTuple):
    """The fields are those of its manifest."""

    id: str
    generation: int
    loop: int
    step: int
    rank_steps: int
    is_final: bool


# -- What a worker tells --------------------------------------------------------------------------


class FileRead(NamedTuple):
    path: str  # path of a local module, or of a configuration file


class FileWritten(NamedTuple):
    path: str  # path of an output file that only looks like a configuration


class GroupCreated(NamedTuple):
    """The process has met others for a default process group."""

    size: int
    # Number of machines that the group spans; None if its backend does not tell.
    machines: int | None


class LoopBegun(NamedTuple):
    number: int  # number of the checkpointed loop
    model_bytes: int = 0  # the room that the script needs to save its model
    continues_from_final: bool = (
        False  # with more steps, the loop resumes from its final checkpoint
    )


class LoopEnded(NamedTuple):
    """A restart from now on would repeat all that the script does after its loop."""


class TimeoutRaised(NamedTuple):
    """The script has given a process group more time than PyTorch's default."""

    seconds: float


class SaveFailed(NamedTuple):
    """A checkpoint is neither in a file nor in the snapshot."""

    text: str
    loop: int
    step: int
    is_final: bool


class TrainingBegun(NamedTuple):
    """An optimizer has begun its first step, or a checkpoint was saved."""


class Progressed(NamedTuple):
    fields: dict[str, Any]  # the fields of a Progress


class Waiting(NamedTuple):
    """A collective takes long. Is sent each second."""

    is_moving: bool  # the rank has sent or received data since the last message


class SnapshotSaved(NamedTuple):
    checkpoint: Checkpoint


class Signalled(NamedTuple):
    number: int  # number of a signal that may ask the script to stop


class Raised(NamedTuple):
    """An exception ends the process."""

    text: str
    is_consequence: bool = False  # the exception's cause is in another rank, or in the network


class Refused(NamedTuple):
    """The script rejects its checkpoint, so another attempt would fail, too."""

    text: str  # begins with "cannot"


# -- What a worker asks. A request that concerns files gets an error text, or "" -------------------


class CountStarts(NamedTuple):
    """How often has this rank started the script before, in this attempt?"""

    script: str


class CountLoops(NamedTuple):
    """How many checkpointed loops has this rank begun in this attempt?"""


class WasTerminated(NamedTuple):
    """Has a process of this rank got SIGTERM in this attempt?"""


class Commit(NamedTuple):
    """Makes files that the ranks of the machine have written a part of a checkpoint."""

    checkpoint: Checkpoint
    archives: list[str]  # the ids of the files
    is_complete: bool  # the machine's files suffice, so older ones can go


class Complete(NamedTuple):
    """All machines have committed their parts of a checkpoint, so older ones can go."""

    checkpoint: Checkpoint


class KeepSnapshot(NamedTuple):
    """Writes the snapshot to a file, because another loop will overwrite it."""


class OpenMirror(NamedTuple):
    """Restores a Trainer's checkpoints. The answer is the newest one's step, 0, or an error text.

    This and the next two requests get their answer when all local ranks have asked.
    """

    loop: int
    directory: list[str]  # the parts of its absolute path


class ScanPoint(NamedTuple):
    """Lets the launcher scan the mirrored directory, because this rank is not inside of a save.

    For --mirror, the answer is the step at which to ask again. For a Trainer, it is the step of the
    newest mirrored checkpoint. Step 0 only tells --mirror that the worker has imported PyTorch.
    """

    loop: int
    step: int


class CloseMirror(NamedTuple):
    """Waits until each machine has all of a Trainer's checkpoints. Is answered like ScanPoint."""

    loop: int


class Ping(NamedTuple):
    """Has no effect, and no answer."""


MirrorRequest = OpenMirror | ScanPoint | CloseMirror
Request = (
    CountStarts | CountLoops | WasTerminated | Commit | Complete | KeepSnapshot | MirrorRequest
)
Notice = (
    FileRead
    | FileWritten
    | GroupCreated
    | LoopBegun
    | LoopEnded
    | TimeoutRaised
    | SaveFailed
    | TrainingBegun
    | Progressed
    | Waiting
    | SnapshotSaved
    | Signalled
    | Raised
    | Refused
    | Ping
)
_TYPES = {kind.__name__: kind for kind in (*get_args(Request), *get_args(Notice))}


class Envelope(NamedTuple):
    token: str
    attempt: str
    rank: str
    local_rank: str
    message: Request | Notice


def encode(message: Request | Notice, token: str) -> bytes:
    sender = [os.environ.get(name, "0") for name in (ATTEMPT_ID, "RANK", "LOCAL_RANK")]
    fields = [value[:_MAX_TEXT] if isinstance(value, str) else value for value in message]
    return json.dumps([token, *sender, type(message).__name__, fields]).encode()


def decode(datagram: bytes) -> Envelope:
    """Raises KeyError, TypeError or ValueError for bytes that are not from encode()."""
    token, attempt, rank, local_rank, name, fields = json.loads(datagram)
    message = _TYPES[name](*fields)
    if hasattr(message, "checkpoint"):
        message = message._replace(checkpoint=Checkpoint(*message.checkpoint))
    return Envelope(str(token), attempt, rank, local_rank, message)


def _launcher() -> tuple[str, str]:
    """Returns the address of the socket, and the token."""
    if VARIABLE not in os.environ:
        raise ConnectionRefusedError("this process has no launcher")
    name, _, token = os.environ[VARIABLE].partition(":")
    return f"\0{name}", token


def tell(message: Notice) -> None:
    """Does nothing without a launcher."""
    with contextlib.suppress(OSError):
        address, token = _launcher()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(encode(message, token), address)


def ask(request: Request) -> Any:
    """Waits for the launcher's answer. Raises OSError if there is no launcher, or no longer."""
    address, token = _launcher()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.bind("")  # any free name, to which the answer goes
        channel.connect(address)  # a connected socket accepts answers only from the launcher
        channel.send(encode(request, token))
        channel.settimeout(_PATIENCE_SECONDS)
        while True:
            with contextlib.suppress(TimeoutError):
                return json.loads(channel.recv(MAX_BYTES))
            with contextlib.suppress(TimeoutError):
                channel.send(encode(Ping(), token))


def count(request: CountStarts | CountLoops | WasTerminated) -> int:
    """Returns 0 without a launcher."""
    try:
        return int(ask(request))
    except OSError:
        return 0
