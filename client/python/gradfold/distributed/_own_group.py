"""The group for gradfold's own collectives: checkpoints, checks, and the bookkeeping of DiLoCo.

The group has the ranks of the default process group, but PyTorch does not know it. So it works with
any backend and any device of the script, and none of its calls can meet a call of the script.
"""

import atexit
import contextlib
import hashlib
import os
import sys
import weakref
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from gradfold._monitoring.meter import Awaited, meter
from gradfold._torch_utils import internals
from gradfold.distributed import _collectives as collectives
from gradfold.distributed._bootstrap import Members, rendezvous
from gradfold.distributed._group import Group
from gradfold.distributed._meeting import CheckpointBarrier


class OwnGroup:
    """Each method is a collective call on tensors of the host. Ranks count within this group."""

    def __init__(self, members: Members, seconds: float, parent: Members | None = None) -> None:
        self.members = members
        self.rank, self.size = members.me, len(members.ranks)
        self._group = Group(members, seconds, is_shown=False, parent=parent)
        self._subgroups: dict[tuple[int, ...], OwnGroup] = {}
        self.meetings = None if parent else CheckpointBarrier(members, self.all_gather)

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns the tensors of all ranks, stacked."""
        rows = tensor.new_empty((self.size, *tensor.shape))
        with self._waiting():
            collectives.all_gather_single(self._group, rows, tensor)()
        return rows

    def all_to_all(self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> None:
        with self._waiting():
            collectives.all_to_all(self._group, outputs, inputs)

    def broadcast(self, tensor: torch.Tensor) -> None:
        """Gives all ranks the tensor of the first one."""
        with self._waiting():
            collectives.broadcast(self._group, tensor, 0)()

    def subgroup(self, ranks: Sequence[int]) -> "OwnGroup":
        """Returns the group of some ranks, among them this one. Only these ranks make the call."""
        key = tuple(ranks)
        if key == tuple(range(self.size)):
            return self
        if key not in self._subgroups:
            name = hashlib.sha256(repr(key).encode()).hexdigest()[:12]
            members = self.members.subset(key, name)
            self._subgroups[key] = OwnGroup(members, self._group.seconds, parent=self.members)
        return self._subgroups[key]

    def set_timeout(self, seconds: float) -> None:
        self._group.seconds = seconds
        for subgroup in self._subgroups.values():
            subgroup.set_timeout(seconds)

    def leave(self) -> None:
        if self.meetings:
            self.meetings.close()
        for subgroup in self._subgroups.values():
            subgroup.leave()
        if sys.exc_info()[0] or getattr(sys, "last_value", None):  # no rank may come any more
            self._group.stop.set()
        self._group.leave()

    @contextlib.contextmanager
    def _waiting(self) -> Iterator[None]:
        meter.begin_wait(Awaited(id(self), is_computing=lambda: False, bucket_elements=0))
        try:
            yield
        finally:
            meter.end_wait(id(self))


# The group, the default process group whose ranks it has, and the process that has created it
_current: tuple[OwnGroup, "weakref.ref[dist.ProcessGroup]", int] | None = None


def create(default: dist.ProcessGroup, store: internals.Store, seconds: float) -> None:
    """Creates the group beside a new default process group. All ranks must make this call."""
    global _current
    leave()
    members = getattr(internals.backend_of(default), "members", None)
    if members is None:  # the default group has a backend of PyTorch
        members = rendezvous(store, default.rank(), range(default.size()), True, seconds)
    if default.size() > 1:
        group = OwnGroup(members._replace(name=f"{members.name}-own"), seconds)
        _current = group, weakref.ref(default), os.getpid()


def own_group(process_group: dist.ProcessGroup | None = None) -> OwnGroup:
    """Returns the group with the ranks of a process group, which must have several.

    Without `gradfold run`, the first call creates the group, so all ranks must make that call.
    """
    default = dist.group.WORLD
    assert default is not None
    if _current is None or _current[1]() is not default:
        timeout = getattr(internals.backend_of(default), "timeout", dist.default_pg_timeout)
        create(default, internals.default_store(), timeout.total_seconds())
    assert _current
    return _current[0].subgroup(dist.get_process_group_ranks(process_group or default))


def current() -> OwnGroup | None:
    """Returns the group of all ranks, if there is one already."""
    return _current[0] if _current else None


def meet(place: str) -> bool:
    """Returns True on all ranks if all come to this place. Only then may they make collectives.

    Returns False instead of waiting for a rank that itself waits in a collective of the script.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return True
    meetings = own_group().meetings
    assert meetings
    return meetings.meet(place)


def set_timeout(seconds: float) -> None:
    if _current:
        _current[0].set_timeout(seconds)


@atexit.register
def leave() -> None:
    """Further calls of the other ranks fail at once."""
    global _current
    current, _current = _current, None
    if current and current[2] == os.getpid():
        current[0].leave()
