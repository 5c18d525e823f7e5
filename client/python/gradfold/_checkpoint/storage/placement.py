"""Decides which rank keeps which blob, so that any one machine can be lost. No I/O happens here.

If the ranks differ in little, as with DDP, each machine keeps the whole checkpoint. That costs
hardly any traffic. Otherwise, as with FSDP2, it keeps its own blobs and those of the machine before
it. The first rank of a machine is its *leader*, and receives what comes from elsewhere.
"""

import collections
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gradfold._checkpoint.storage.manifest import Manifest, size_of, total_size

_LITTLE_BYTES = 1 << 20  # ranks differ in little if that is at most this size plus 1 %

Transfers = dict[tuple[int, int], list[str]]  # blobs by their source and target rank


@dataclass(frozen=True)
class SavePlan:
    writes: list[list[str]]  # the blobs in the archive of each rank
    transfers: Transfers
    is_replicated: bool  # each machine alone can resume


def is_replicated(manifest: Manifest) -> bool:
    common = set.intersection(*(set(rank.state) for rank in manifest.ranks))
    limit = _LITTLE_BYTES + total_size(common.union(manifest.ranks[0].replica)) // 100
    return all(total_size(set(rank.state) - common) <= limit for rank in manifest.ranks)


def states_kept(manifest: Manifest, machines: Sequence[int]) -> dict[int, set[str]]:
    """Returns the blobs that each machine must keep, apart from its replica.

    Args:
        machines: The machine of each current rank. A rank that is new takes the last saved state.
    """
    count, keeps_all = max(machines) + 1, is_replicated(manifest)
    if keeps_all:
        everything = {name for rank in manifest.ranks for name in rank.state}
        return dict.fromkeys(range(count), everything)
    kept = collections.defaultdict[int, set[str]](set)
    for rank, machine in enumerate(machines):
        for replica in (machine, (machine + 1) % count):
            kept[replica].update(manifest.ranks[min(rank, len(manifest.ranks) - 1)].state)
    return kept


def plan_save(manifest: Manifest) -> SavePlan:
    machines = [rank.machine for rank in manifest.ranks]
    held = [{*rank.state, *rank.replica} for rank in manifest.ranks]
    replicated = is_replicated(manifest)
    writes: list[set[str]] = [set() for _ in machines]
    for machine, states in states_kept(manifest, machines).items():
        leader, *others = (rank for rank in range(len(machines)) if machines[rank] == machine)
        writes[leader] = states | manifest.replica_of(machine)
        # The leader's snapshot must be enough to resume, whenever another local rank dies.
        fixed = held[leader] | states if replicated else held[leader]
        for rank in others:
            writes[rank] = (writes[leader] & held[rank]) - fixed
            writes[leader] -= writes[rank]
    missing = {rank: names - held[rank] for rank, names in enumerate(writes)}
    return SavePlan([sorted(names) for names in writes], plan_transfers(missing, held), replicated)


def plan_transfers(missing: Mapping[int, set[str]], held: Sequence[set[str]]) -> Transfers:
    """Spreads the sending over all ranks that hold a blob. Some rank must hold each missing one."""
    transfers: Transfers = collections.defaultdict(list)
    sent_bytes = [0] * len(held)
    for target, names in sorted(missing.items()):
        for name in sorted(names, key=lambda name: (-size_of(name), name)):
            holders = [rank for rank in range(len(held)) if name in held[rank]]
            source = min(holders, key=sent_bytes.__getitem__)
            sent_bytes[source] += size_of(name)
            transfers[source, target].append(name)
    return dict(transfers)
