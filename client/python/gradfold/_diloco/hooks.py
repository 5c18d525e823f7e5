"""Attaches DiLoCo to each DDP and FSDP2 model, and rejects what would silently go wrong."""

import atexit
import functools
import logging
import sys
import weakref
from typing import NoReturn

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from _gradfold_startup import patches, world
from gradfold._diloco import learning_rates
from gradfold._diloco.config import Config
from gradfold._diloco.registry import registry
from gradfold._diloco.synchronizer import Model, Synchronizer
from gradfold._diloco.topology import Topology, current_topology
from gradfold._diloco.weight_copies import has_detached_copy, parameters_of
from gradfold._torch_utils import internals
from gradfold._torch_utils.dtensor import is_sharded
from gradfold._torch_utils.streams import has_streams
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_CHECK_STEP = 5  # the optimizer step by which a script has shown how it trains

_ddp_synchronizers = weakref.WeakKeyDictionary[DistributedDataParallel, Synchronizer]()
# A script may drop the wrapper before it averages the weights of the module.
_kept_for_module = weakref.WeakKeyDictionary[torch.nn.Module, Synchronizer]()
_optimizer_steps = weakref.WeakKeyDictionary[Optimizer, int]()


@functools.cache  # once in a process
def install() -> None:
    """Raises ValueError for invalid options, and RuntimeError if PyTorch lacks a name."""
    patches.DILOCO.require()
    Config.from_environment()
    internals.call_after(DistributedDataParallel, "__init__", _attach_to_ddp)
    internals.call_after(DistributedDataParallel, "__setstate__", _attach_to_ddp)
    internals.call_before(DistributedDataParallel, "register_comm_hook", _reject_comm_hook)
    internals.call_before(FullyShardedDataParallel, "__init__", _reject_fsdp1)
    internals.before_ddp_forward(_before_ddp_forward)
    internals.allow_copies_of_ddp_on_subgroups()
    internals.on_new_fsdp_root(_attach_to_fsdp)
    register_optimizer_step_post_hook(_after_optimizer_step)
    atexit.register(_warn_of_different_weights)


def _reject(feature: str, remedy: str) -> NoReturn:
    raise RuntimeError(f"cannot use --sync-every with {feature}: {remedy}, or remove the option")


def _reject_comm_hook(_: DistributedDataParallel) -> None:
    if current_topology():
        _reject("a communication hook", "remove the hook, because gradients stay on their machine")


def _reject_fsdp1(_: FullyShardedDataParallel) -> None:
    if current_topology():
        _reject("FullyShardedDataParallel", "use DDP, or fully_shard() within each machine")


def _check_batch_norm(module: torch.nn.Module, topology: Topology) -> None:
    for layer in module.modules():
        if isinstance(layer, torch.nn.SyncBatchNorm):
            ranks = set(dist.get_process_group_ranks(layer.process_group or dist.group.WORLD))
            if not any(ranks.issubset(machine) for machine in topology.machines):
                _reject("SyncBatchNorm across machines", "use plain BatchNorm")


# -- DDP -------------------------------------------------------------------------------------------


def _attach_to_ddp(ddp: DistributedDataParallel) -> None:
    topology = current_topology()
    if topology is None:
        return
    parameters = internals.ddp_parameters(ddp)
    if ddp.process_group.size() != dist.get_world_size() or any(map(is_sharded, parameters)):
        _reject("DDP on a subgroup", "give DDP the default process group")
    if internals.bypasses_ddp_reducer(ddp):
        _reject("a delayed all-reduce or the Python reducer", "use DDP's default reducer")
    _check_batch_norm(ddp.module, topology)

    # With a hook alone, buffers and the bitmap of unused parameters would still cross the network.
    groups = topology.ddp_groups
    internals.set_ddp_process_group(ddp, groups.replicas)
    model = Model(groups, parameters, internals.ddp_buffers(ddp))
    synchronizer = Synchronizer(model, Config.from_environment(), registry.weight_copies)
    _ddp_synchronizers[ddp] = synchronizer

    def all_reduce(_: None, bucket: internals.GradBucket) -> torch.futures.Future[torch.Tensor]:
        registry.after_reduction(synchronizer)
        if groups.replicas.size() > 1:
            return allreduce_hook(groups.replicas, bucket)
        device = bucket.buffer().device
        future: torch.futures.Future[torch.Tensor]
        future = torch.futures.Future(devices=[device] if has_streams(device) else None)
        future.set_result(bucket.buffer())
        return future

    internals.add_communication_hook(ddp, all_reduce)


def _before_ddp_forward(ddp: DistributedDataParallel) -> None:
    if ddp in _ddp_synchronizers:
        if internals.is_joining(ddp):
            _reject("join()", "give all ranks equally many batches, as DistributedSampler does")
        synchronizer = _ddp_synchronizers[ddp]
        registry.before_forward(synchronizer, ddp.module)
        if synchronizer.is_running:
            _kept_for_module[ddp.module] = synchronizer


# -- FSDP2 -----------------------------------------------------------------------------------------


def _attach_to_fsdp(root: internals.FsdpRoot) -> None:
    topology = current_topology()
    if topology is None or not root.parameters:
        return
    machines = topology.machines
    if any(mesh.mesh.tolist() != machines for mesh in root.meshes):
        if not any(parameter.requires_grad for parameter in root.parameters):
            return  # a frozen model, such as a teacher, needs no synchronization
        _reject(
            "this device mesh",
            "use equally many processes on all machines and pass fully_shard() the mesh "
            f'init_device_mesh("{root.meshes[0].device_type}", ({len(machines)}, '
            f'{len(machines[0])}), mesh_dim_names=("replicate", "shard"))',
        )
    _check_batch_norm(root.module, topology)

    groups = topology.fsdp_groups
    root.set_replicate_group(groups.replicas)
    model = Model(groups, root.parameters, before_update=root.reshard)
    synchronizer = Synchronizer(model, Config.from_environment(), registry.weight_copies)
    root.before_forward = functools.partial(registry.before_forward, synchronizer, root.module[0])
    root.after_reduction = functools.partial(registry.after_reduction, synchronizer)


# -- Optimizers ------------------------------------------------------------------------------------


@internals.not_compiled
def _after_optimizer_step(optimizer: Optimizer, *_: object) -> None:
    step = _optimizer_steps[optimizer] = _optimizer_steps.get(optimizer, 0) + 1
    # Lookahead makes its copy only after some steps. So steps 8, 16, 32, ... are inspected, too.
    if (step > _CHECK_STEP and step.bit_count() > 1) or current_topology() is None:
        return
    if step == 1:
        _check_optimizer(optimizer)
        learning_rates.optimizers.add(optimizer)
    if step == _CHECK_STEP:
        _check_master_weights(optimizer)
        if world.place() is None and (reason := why_nothing_is_synchronized()):  # see first_step.py
            _warn_once(f"--sync-every has had no effect so far: {reason}")
    registry.weight_copies.inspect(optimizer)


def _check_optimizer(optimizer: Optimizer) -> None:
    if hasattr(optimizer, "consolidate_state_dict"):
        _reject("ZeroRedundancyOptimizer", "use a plain optimizer, because ZeRO sends all weights")
    deepspeed = sys.modules.get("deepspeed.comm")
    if deepspeed and deepspeed.is_initialized():
        _reject("DeepSpeed", "use DDP, or fully_shard() within each machine")
    synchronized = registry.synchronized_parameters()
    if has_detached_copy(optimizer, [p for p in parameters_of(optimizer) if p in synchronized]):
        _reject(
            f"{type(optimizer).__name__}, whose own copy of the weights would undo each round",
            "use an optimizer that keeps its copy in `state`",
        )


def why_nothing_is_synchronized() -> str | None:
    """Returns None if DiLoCo trains a model, or if the launcher has warned of a single machine."""
    place = world.place()
    if registry.has_reduced or (place and place.group_world_size == 1):
        return None
    if dist.is_initialized() and current_topology() is None:
        return "the script's process group lies within one machine, or has a backend of its own"
    return (
        "no DistributedDataParallel or fully_shard() model has reduced gradients. Call the wrapped "
        "model, not its `module`"
    )


def _check_master_weights(optimizer: Optimizer) -> None:
    synchronized = registry.synchronized_parameters()
    foreign_elements = sum(p.numel() for p in parameters_of(optimizer) if p not in synchronized)
    optimized = {parameter for known in _optimizer_steps for parameter in parameters_of(known)}
    for synchronizer in registry.synchronizers:
        bypassed_elements = sum(p.numel() for p in synchronizer.trained if p not in optimized)
        if bypassed_elements == foreign_elements > 0:
            _reject(
                "master weights outside of the model, which would undo each round",
                "give the optimizer the model's parameters and use torch.autocast",
            )


def _warn_of_different_weights() -> None:
    has_failed = hasattr(sys, "last_value")
    if registry.is_unfinished and not has_failed:
        _warn_once(
            "the script ended within a round of --sync-every, so the machines have slightly "
            "different weights. For their mean, call gradfold.torch.average_weights() on all ranks "
            "before you save the model"
        )


@functools.cache
def _warn_once(message: str) -> None:
    logger.warning(message)
