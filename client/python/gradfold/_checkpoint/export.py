"""Builds the plain state dict of a model from checkpoint files, without a process group."""

import functools
import json
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradfold._checkpoint.local_store import ArchiveSet
from gradfold._checkpoint.manifest import Manifest
from gradfold._checkpoint.serialization import StateDict, from_blobs
from gradfold._checkpoint.state_dict import FROZEN, SHARD, with_replica

logger = logging.getLogger(__name__)


class MissingBlobs(Exception):
    """The files do not have the whole checkpoint."""


def model_state_dict(archives: ArchiveSet, manifest: Manifest, model: int) -> StateDict:
    """Returns a state dict for the model without wrappers such as DDP, with whole CPU tensors.

    Args:
        model: The position of the model among those that the loop has checkpointed.

    Raises:
        MissingBlobs: More files are needed.
        ValueError: The checkpoint has no such model, or the model cannot be exported.
    """

    @functools.cache
    def saved_by(rank: int) -> StateDict:
        state = _state_of(archives, manifest, rank)
        if model >= len(state["models"]):
            raise ValueError(f"the checkpoint has {len(state['models'])} models, counted from 0")
        return dict(state["objects"][state["models"][model]])

    def shard_of(name: str, rank: int) -> torch.Tensor:
        return torch.as_tensor(saved_by(rank)[name][SHARD]["shard"])

    weights, frozen = {}, 0
    for name, value in saved_by(0).items():
        if isinstance(value, dict) and FROZEN in value:
            frozen += 1
            continue
        if isinstance(value, dict) and SHARD in value:
            mesh, placements = json.loads(value[SHARD]["mesh"]), value[SHARD]["placements"]
            value = _unshard(mesh, placements, functools.partial(shard_of, name))
        plain_name = name.removeprefix("_orig_mod.module.").replace("_orig_mod.", "")  # compiled
        weights[plain_name] = value.detach() if isinstance(value, torch.Tensor) else value
    if frozen:
        logger.warning(
            "checkpoints omit frozen parameters, here %d. Load the file into the base model with "
            "strict=False",
            frozen,
        )
    return weights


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
