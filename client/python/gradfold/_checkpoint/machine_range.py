"""Refuses `--nnodes MIN:MAX` for a sharded training.

gradfold does not reshard. Such a job would train until the number of machines changes, and could
then not load its checkpoint. With a fixed number, it waits for a replacement instead.
"""

import os
from types import ModuleType
from typing import Any

import torch

from _gradfold_startup import messages, world
from _gradfold_startup.imports import after_import
from gradfold._torch_utils import internals
from gradfold._torch_utils.dtensor import is_sharded
from gradfold._util import env


def refuse_range(sharding: str) -> None:
    """Raises ValueError if the number of machines may change. The launcher does not try again.

    Args:
        sharding: Its name for the message, such as "FSDP2".
    """
    if machines := os.environ.get(env.MACHINE_RANGE):
        message = (
            f"cannot use --nnodes {machines} with {sharding}: a sharded checkpoint needs the same "
            "number of ranks, so the job could not resume with more or fewer machines. Give one "
            f"number, such as --nnodes {machines.partition(':')[2]}. The job then waits for the "
            "replacement of a lost machine"
        )
        messages.tell(messages.Refused(message))
        raise ValueError(message)


def watch_wrappers() -> None:
    """From now on, checks each new model of FSDP1 and of DeepSpeed."""
    if os.environ.get(env.MACHINE_RANGE):
        after_import("torch.distributed.fsdp.fully_sharded_data_parallel", _watch_fsdp1)
        after_import("deepspeed.runtime.engine", _watch_deepspeed)


def check_optimizer(optimizer: torch.optim.Optimizer) -> None:
    """Finds FSDP2 and PyTorch's ZeRO in a script that has its own checkpoints."""
    if not os.environ.get(env.MACHINE_RANGE):
        return
    if hasattr(optimizer, "consolidate_state_dict"):
        refuse_range("ZeRO (ZeroRedundancyOptimizer)")
    for group in optimizer.param_groups:
        for parameter in filter(is_sharded, group["params"]):
            for dimension, placement in enumerate(parameter.placements):
                shards = parameter.device_mesh.size(dimension)
                if not placement.is_replicate() and _spans_machines(shards):
                    refuse_range("FSDP2")


def _watch_fsdp1(module: ModuleType) -> None:
    def check(model: Any) -> None:
        if model.sharding_strategy.name != "NO_SHARD" and _spans_machines(model.world_size):
            refuse_range("FSDP1")

    internals.call_after(module.FullyShardedDataParallel, "__init__", check)


def _watch_deepspeed(module: ModuleType) -> None:
    def check(engine: Any) -> None:
        if stage := int(engine.zero_optimization_stage()):
            refuse_range(f"DeepSpeed's ZeRO-{stage}")

    internals.call_after(module.DeepSpeedEngine, "__init__", check)


def _spans_machines(shards: int) -> bool:
    """Shards on all ranks of a single machine will also span the next machine that comes."""
    place = world.place()
    return place is None or shards > place.local_world_size or shards == place.world_size
