"""The process groups of DiLoCo. The script keeps the whole world for its samplers and metrics."""

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch.distributed as dist

from gradfold._torch_utils import internals

if TYPE_CHECKING:
    from gradfold.distributed._backend import Backend


@dataclass(frozen=True)
class Groups:
    """The ranks that have the same tensors as this rank.

    Attributes:
        replicas: Those on this machine. Gradients are all-reduced among them in each step.
        peers: The first replica of each machine, or None on the other replicas. Only peers keep
            global parameters. The script's collectives never queue behind those of this group.
        weight: The ranks of this machine, divided by those of an average machine.
    """

    replicas: dist.ProcessGroup
    peers: dist.ProcessGroup | None
    weight: float


class Topology:
    """The machines of the default process group. All ranks must make the same calls."""

    def __init__(self, world: "Backend") -> None:
        self.machines = world.machines
        self._timeout = world.timeout

    @functools.cached_property
    def ddp_groups(self) -> Groups:
        replicas = self._own_group(self.machines)
        assert replicas is not None
        peers = self._own_group([[ranks[0] for ranks in self.machines]])
        weight = replicas.size() * len(self.machines) / dist.get_world_size()
        return Groups(replicas, peers, weight)

    @functools.cached_property
    def fsdp_groups(self) -> Groups:
        replicas = self._own_group([[rank] for rank in range(dist.get_world_size())])
        peers = self._own_group([list(ranks) for ranks in zip(*self.machines, strict=True)])
        assert replicas is not None and peers is not None
        return Groups(replicas, peers, 1.0)

    def _own_group(self, rank_lists: list[list[int]]) -> dist.ProcessGroup | None:
        group, _ = dist.new_subgroups_by_enumeration(rank_lists, timeout=self._timeout)
        return group if isinstance(group, dist.ProcessGroup) else None


_topology_of = functools.lru_cache(maxsize=1)(Topology)


def current_topology() -> Topology | None:
    """Returns None unless gradfold connects several machines. One machine trains synchronously."""
    if dist.group.WORLD is None:
        return None
    world = internals.backend_of(dist.group.WORLD)
    if len(getattr(world, "machines", ())) < 2:
        return None
    return _topology_of(world)
