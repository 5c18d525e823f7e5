"""The world as `gradfold run` has made it.

Scripts overwrite RANK and MASTER_ADDR, so each worker also gets its place in a variable of
gradfold.
"""

import json
import os
from collections.abc import Mapping
from typing import NamedTuple

from _gradfold_startup.messages import GroupCreated, tell

_PLACE = "GRADFOLD_PLACE"
_JOINED = "GRADFOLD_RANK_PID"  # the process that has created a default process group


class WorldPosition(NamedTuple):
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


def begin() -> None:
    """Is called by the launcher, which is no worker even if a worker has started it."""
    os.environ.pop(_PLACE, None)
    forget_group()


def remember_place(variables: dict[str, str]) -> None:
    """Is called by the launcher, with the variables that torchrun gives to one worker."""
    types: Mapping[str, type] = WorldPosition.__annotations__
    variables[_PLACE] = json.dumps([kind(variables[name.upper()]) for name, kind in types.items()])


def place() -> WorldPosition | None:
    """Returns the place of this worker, or of its ancestor. None without `gradfold run`."""
    return WorldPosition(*json.loads(os.environ[_PLACE])) if _PLACE in os.environ else None


def is_rank() -> bool:
    """True if this process, or one that has started it, has created a default process group."""
    return _JOINED in os.environ


def is_child_of_rank() -> bool:
    """Such a process helps with the training, so its own groups need not span the machines."""
    return is_rank() and os.environ[_JOINED] != str(os.getpid())


def note_group(size: int, machines: int) -> None:
    """This process has created a default process group, which spans so many machines."""
    if place() and not is_rank():
        os.environ[_JOINED] = str(os.getpid())
        tell(GroupCreated(size, machines))


def forget_group() -> None:
    """This process is a launcher, and no longer a rank."""
    os.environ.pop(_JOINED, None)


def note_meeting(size: int) -> None:
    """This process meets others for a group, whose backend may differ from gradfold."""
    tell(GroupCreated(size, None))
