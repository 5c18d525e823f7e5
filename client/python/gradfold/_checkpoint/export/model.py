"""Builds the plain state dict of a model from checkpoint files, without a process group."""

import functools
import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from gradfold._checkpoint.export.pretrained import Layout
from gradfold._checkpoint.serialization import StateDict, from_blobs
from gradfold._checkpoint.state.names import plain_name
from gradfold._checkpoint.state.state_dict import FROZEN, SHARD, with_replica
from gradfold._checkpoint.storage.local_store import ArchiveSet
from gradfold._checkpoint.storage.manifest import Manifest


class MissingBlobs(Exception):
    """The files do not have the whole checkpoint."""


@dataclass(frozen=True)
class Model:
    """A model without wrappers such as DDP.

    Attributes:
        weights: Its state dict, with whole tensors on the CPU.
        frozen: The hashes of the parameters that the checkpoint omits, by their names.
        layout: How transformers or PEFT would save the model, if it is one of theirs.
    """

    weights: StateDict
    frozen: dict[str, list[int]]
    layout: Layout | None


def read_model(archives: ArchiveSet, manifest: Manifest, model: int) -> Model:
    """Reads one model of a checkpoint.

    Args:
        model: The position of the model among those that the loop has checkpointed.

    Raises:
        MissingBlobs: More files are needed.
        ValueError: The checkpoint has no such model, or the model cannot be exported.
    """

    state_of = functools.cache(functools.partial(_state_of, archives, manifest))

    @functools.cache
    def saved_by(rank: int) -> StateDict:
        state = state_of(rank)
        if model >= len(state["models"]):
            raise ValueError(f"the checkpoint has {len(state['models'])} models, counted from 0")
        return dict(state["objects"][state["models"][model]])

    def shard_of(name: str, rank: int) -> torch.Tensor:
        return torch.as_tensor(saved_by(rank)[name][SHARD]["shard"])

    if "pretrained" not in state_of(0):  # the file was copied without the launcher's record
        raise ValueError("a release before 0.12 wrote it. Export it with that release")
    weights, frozen = {}, {}
    for name, value in saved_by(0).items():
        key = plain_name(name)
        if isinstance(value, dict) and FROZEN in value:
            frozen[key] = state_of(0)["frozen"][value[FROZEN]]
            continue
        if isinstance(value, dict) and SHARD in value:
            mesh, placements = json.loads(value[SHARD]["mesh"]), value[SHARD]["placements"]
            value = _unshard(mesh, placements, functools.partial(shard_of, name))
        weights[key] = value.detach() if isinstance(value, torch.Tensor) else value
    layouts = state_of(0)["pretrained"]
    return Model(weights, frozen, layouts[model] if layouts else None)


def _state_of(archives: ArchiveSet, manifest: Manifest, rank: int) -> Any:
    def read(names: Sequence[str]) -> StateDict:
        return from_blobs([archives.require(manifest, name).view(name) for name in names])

    own = manifest.ranks[rank]
    machines = [entry.machine for entry in manifest.ranks]
    donor = archives.donor(manifest)
    if donor is None or not archives.has_all(manifest, own.state):
        raise MissingBlobs(f"step {manifest.step} lacks tensors of machine {own.machine}")
    replicas, local_rank = manifest.ranks_of(donor), rank - machines.index(own.machine)
    return with_replica(read(own.state), read(replicas[local_rank % len(replicas)].replica))


def _unshard(
    mesh: Any, placements: list[str], shard_of: Callable[[int], torch.Tensor]
) -> torch.Tensor:
    """Joins shards. The mesh has one level of lists of ranks for each placement."""
    if not placements:
        return shard_of(mesh)
    placement, *inner = placements
    if placement == "Replicate()":
        return _unshard(mesh[0], inner, shard_of)
    if match := re.fullmatch(r"Shard\(dim=(\d+)\)", placement):
        return torch.cat([_unshard(row, inner, shard_of) for row in mesh], int(match[1]))
    raise ValueError(f"the placement {placement} is not supported. Save the model in the script")
