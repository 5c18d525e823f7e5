"""What `gradfold run` does at the first optimizer step of every script, with or without steps().

It tells the launcher that training has begun, and compares the replicas of each DDP model. They
differ, for example, if only one machine had a checkpoint file that the script loads. It also
names libraries whose versions differ, and refuses a sharded training with a range of machines.

Some steps later, it warns if --compression or --sync-every has had no effect.
"""

import atexit
import functools
import itertools
import logging
import os
import sys
import weakref

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from _gradfold_startup import patches
from gradfold._checkpoint import machine_range
from gradfold._monitoring.meter import meter
from gradfold._torch_utils import internals, progress
from gradfold._util import env
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_OPTIONS_STEP = 5  # the optimizer step by which a script has shown how it trains


class _Unchecked:
    """A DDP model that waits for the first step of its optimizer."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self.ddp = weakref.ref(ddp)
        self.optimizer_id: int | None = None  # the outermost one: ZeRO has another one inside
        self._other_optimizers: set[int] = set()

    def before_step(self, optimizer: Optimizer) -> None:
        ddp = self.ddp()
        if ddp is None or self.optimizer_id or id(optimizer) in self._other_optimizers:
            return
        optimized = {id(p) for group in optimizer.param_groups for p in group["params"]}
        if optimized.isdisjoint(map(id, ddp.parameters())):
            self._other_optimizers.add(id(optimizer))
        else:
            self.optimizer_id = id(optimizer)


_unchecked: list[_Unchecked] = []
_optimizer_steps = itertools.count(1)
_comparisons = itertools.count()  # numbers the comparisons of models that span all ranks
_known_optimizers: set[int] = set()


@functools.cache  # once in a process
def install() -> None:
    internals.call_after(DistributedDataParallel, "__init__", _on_new_model)
    machine_range.watch_wrappers()
    register_optimizer_step_pre_hook(_before_optimizer_step)
    register_optimizer_step_post_hook(_after_optimizer_step)
    atexit.register(_check_options_at_exit)


def _on_new_model(ddp: DistributedDataParallel) -> None:
    # This module is loaded during `import torch`.
    from gradfold._checkpoint.replica_check import note_frozen_parameters
    from gradfold.distributed import _meeting

    note_frozen_parameters(ddp)
    is_checked = patches.REPLICA_CHECK.is_available()
    if is_checked:
        _unchecked.append(_Unchecked(ddp))
    if is_checked or not patches.CHECKPOINTS.unsupported_reason():  # both let the ranks meet
        _meeting.note_model(ddp)


def _before_optimizer_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling():  # a graph break would be an error with fullgraph=True
        return
    if id(optimizer) not in _known_optimizers:
        from gradfold.distributed import _versions

        _versions.warn_of_differences()
        machine_range.check_optimizer(optimizer)
        _known_optimizers.add(id(optimizer))
    progress.on_training()
    for model in _unchecked:
        model.before_step(optimizer)


def _after_optimizer_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling():
        return
    meter.on_optimizer_step(optimizer)
    if next(_optimizer_steps) == _OPTIONS_STEP:
        _check_options()
    for model in list(_unchecked):
        ddp = model.ddp()
        if ddp is None or model.optimizer_id == id(optimizer):
            _unchecked.remove(model)
            if ddp is not None and internals.has_reduced_gradients(ddp):
                _compare(ddp, optimizer)


def _check_options_at_exit() -> None:
    """A script may have fewer steps, or a compiled optimizer, which calls no hook."""
    if progress.has_trained() and not hasattr(sys, "last_value"):
        _check_options()


@functools.cache  # once in a process
def _check_options() -> None:
    if os.environ.get(env.SYNC_EVERY):
        from gradfold._diloco.hooks import why_nothing_is_synchronized

        option, reason = "--sync-every", why_nothing_is_synchronized()
    elif os.environ.get(env.COMPRESSION, "none") != "none":
        from gradfold.distributed._comm_hook import why_nothing_is_compressed

        option, reason = "--compression", why_nothing_is_compressed()
    else:
        return
    if reason:
        logger.warning("%s has had no effect so far: %s", option, reason)


def _compare(ddp: DistributedDataParallel, optimizer: Optimizer) -> None:
    from gradfold._checkpoint.replica_check import DivergedReplicas, compare_replicas, is_sharded_by
    from gradfold.distributed._own_group import meet

    if internals.is_within_reduction(ddp):  # PyTorch's own error will tell the cause
        return
    is_on_all_ranks = ddp.process_group.size() == torch.distributed.get_world_size()
    if is_on_all_ranks and not meet(f"first step {next(_comparisons)}"):
        return
    if is_sharded_by(ddp, optimizer):  # the script has yet to broadcast the new weights
        return
    try:
        compare_replicas(ddp, "after the first step", steps=1)
    except DivergedReplicas as error:
        if not internals.has_own_communication_hook(ddp):
            raise
        logger.warning("%s. Training continues, because a communication hook may intend it", error)
