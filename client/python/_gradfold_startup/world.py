"""The world as `gradfold run` has made it, and the warning if machines train apart.

Scripts overwrite RANK and MASTER_ADDR, so each worker also gets its place in a variable of
gradfold. The processes of a machine share notes, which are empty files in one directory.
"""

import json
import logging
import os
from collections.abc import Mapping
from typing import NamedTuple

logger = logging.getLogger("gradfold.world")

_NOTES = "GRADFOLD_NOTES"  # a directory of the launcher
_PLACE = "GRADFOLD_PLACE"
_JOINED = "GRADFOLD_RANK_PID"  # the process that has created a default process group


class Place(NamedTuple):
    """The fields have the names of torchrun's variables."""

    rank: int
    world_size: int
    local_rank: int
    local_world_size: int
    group_rank: int
    group_world_size: int  # the number of machines
    master_addr: str
    master_port: int

    def variables(self) -> dict[str, str]:
        return {name.upper(): str(value) for name, value in self._asdict().items()}


def begin(notes: str) -> None:
    """Is called by the launcher, which is no worker even if a worker has started it."""
    os.environ[_NOTES] = notes
    os.environ.pop(_PLACE, None)
    forget_group()


def remember_place(variables: dict[str, str]) -> None:
    """Is called by the launcher, with the variables that torchrun gives to one worker."""
    types: Mapping[str, type] = Place.__annotations__
    variables[_PLACE] = json.dumps([kind(variables[name.upper()]) for name, kind in types.items()])


def place() -> Place | None:
    """Of the worker that this process is, or descends from. None without `gradfold run`."""
    return Place(*json.loads(os.environ[_PLACE])) if _PLACE in os.environ else None


def is_rank() -> bool:
    """True if this process, or one that has started it, has created a default process group."""
    return _JOINED in os.environ


def is_child_of_rank() -> bool:
    """Such a process helps with the training, so its own groups need not span the machines."""
    return is_rank() and os.environ[_JOINED] != str(os.getpid())


def note_group(size: int, machines: int) -> None:
    """This process has created a default process group. Warns unless that spans all machines."""
    me = place()
    if me is None or is_rank():
        return
    os.environ[_JOINED] = str(os.getpid())
    _note("group")
    if machines < me.group_world_size and _note("apart"):
        logger.warning(
            "the machines train apart: the script's process group has %d rank(s), on %d of %d "
            "machines. To train together, call init_process_group() without an address, a rank "
            "and a world size",
            size,
            machines,
            me.group_world_size,
        )


def forget_group() -> None:
    """This process is a launcher, and no longer a rank."""
    os.environ.pop(_JOINED, None)


def note_meeting() -> None:
    """This process meets others for a group, whose backend may be another one than gradfold."""
    _note("group")


def warn_if_alone(machines: int) -> None:
    """Warns once if no process of this machine has created a process group."""
    if machines > 1 and _note("group"):
        logger.warning(
            "each of the %d machines works alone: the script has not called init_process_group(). "
            "To train together, call it, and wrap the model in DistributedDataParallel",
            machines,
        )


def _note(name: str) -> bool:
    """Returns True for the first call with this name on this machine."""
    try:
        os.close(os.open(os.path.join(os.environ[_NOTES], name), os.O_CREAT | os.O_EXCL, 0o600))
    except (KeyError, OSError):
        return False
    return True
