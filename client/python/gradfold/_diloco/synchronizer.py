"""Streaming DiLoCo for one model.

1. An inner step is a forward pass that follows a gradient all-reduce. DDP forces all ranks to make
   equally many. Optimizer steps would not do: a GradScaler skips them on single machines.
2. The first forward pass gives all machines the weights of machine 0. Only then has the script
   loaded its own checkpoint. After gradfold has loaded one, each machine keeps its own weights.
3. One fragment is always in flight. Up to ten times in a round, its correction is added to the
   weights, and the next one starts. The delay is a fixed number of steps, so timing changes no bit.
4. finish() gives all machines the mean of their weights. A later forward pass starts at step 2.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
import torch.distributed as dist

from gradfold._diloco.config import Config
from gradfold._diloco.fragments import BUCKET_ELEMENTS, Fragments, real_data
from gradfold._diloco.learning_rates import RateCheck
from gradfold._diloco.outer_optimizer import OuterOptimizer
from gradfold._diloco.topology import Groups
from gradfold._diloco.weight_copies import WeightCopies
from gradfold._torch_utils import internals
from gradfold._torch_utils.dtensor import is_opaque
from gradfold.distributed._compression import Bucket
from gradfold.distributed._own_group import own_group

MAX_FRAGMENTS = 10


@dataclass(frozen=True)
class Model:
    """What DiLoCo needs of a DDP or FSDP2 model."""

    groups: Groups
    parameters: list[torch.Tensor]  # all parameters, frozen ones included
    # Returns the buffers that all ranks take from rank 0.
    buffers: Callable[[], list[torch.Tensor]] = list
    before_update: Callable[[], None] = field(default=lambda: None)


class Synchronizer:
    """Keeps the replicas of a model together. All ranks make the same calls.

    Attributes:
        number: Of the model, from its first forward pass on.
        total_steps: The inner steps so far, also those before a restart.
        trained: The parameters that have ever required gradients.
    """

    def __init__(self, model: Model, config: Config, weight_copies: WeightCopies) -> None:
        self.model = model
        self.number: int | None = None
        self.total_steps = 0
        self.trained = [parameter for parameter in model.parameters if parameter.requires_grad]
        self._frozen = [parameter for parameter in model.parameters if not parameter.requires_grad]
        self._config = config
        self._weight_copies = weight_copies
        self._count = min(MAX_FRAGMENTS, config.sync_every)
        self._fragments: Fragments | None = None
        self._outer: OuterOptimizer | None = None  # only on the first replica of a machine
        self._in_flight: dist.Work | None = None
        # Checksums of the frozen parameters at the start.
        self._frozen_sums: list[torch.Tensor] = []
        self._has_reduced = False  # gradients were reduced since the last forward pass
        self._loaded: Sequence[np.ndarray] = ()
        self._was_in_train_mode = self._trained_in_train_mode = False
        self._rate_check = RateCheck()
        self._starts = 0
        self._steps = 0  # steps since the start
        self._sent = 0  # fragments since the start

    @property
    def is_running(self) -> bool:
        """True if the weights may differ between machines."""
        return self._fragments is not None

    def is_training_pass(self, is_eval_mode: bool) -> bool:
        """Returns False for a forward pass that evaluates, which a single rank may make alone."""
        if not torch.is_grad_enabled():
            return False
        # Scripts often evaluate without no_grad() after the loop. Within it, the mode says nothing.
        if (
            is_eval_mode
            and self._trained_in_train_mode
            and not (self.is_running or self._has_reduced)
        ):
            return False
        self._was_in_train_mode = not is_eval_mode
        return True

    def after_reduction(self) -> None:
        self._has_reduced = True
        self._trained_in_train_mode = self._was_in_train_mode

    def before_forward(self) -> None:
        if any(parameter.requires_grad for parameter in self._frozen):
            self.finish()
            self.trained += [parameter for parameter in self._frozen if parameter.requires_grad]
            self._frozen = [parameter for parameter in self._frozen if not parameter.requires_grad]
        if not self.is_running:
            if self.trained:
                self._start()
        elif self._has_reduced:
            self._steps += 1
            self.total_steps += 1
            if self._steps * self._count // self._config.sync_every > self._sent:
                self._apply_correction()
                if self._sent % self._count == 0:
                    self._broadcast(self.model.buffers())
                self._send_fragment()
        self._has_reduced = False

    def finish(self) -> None:
        """Gives all ranks the mean of the machines' trained weights, and the rest from rank 0."""
        if self.is_running:
            self._apply_correction()
            self._broadcast(self.model.buffers() + self._changed_frozen())
            self._replace_weights(OuterOptimizer.average)
            self.reset()

    @property
    def global_parameters(self) -> list[np.ndarray]:
        """Waits for the fragment in flight. Only the first replica of a machine has any."""
        self._wait()
        return self._outer.parameters if self._outer else []

    def reset(self, loaded: Sequence[np.ndarray] = ()) -> None:
        """Discards the fragment in flight. The next start takes the `loaded` global parameters."""
        self._wait()
        self._loaded = loaded
        self._fragments = self._outer = None
        self._steps = self._sent = 0
        self._has_reduced = False

    def verify(self) -> None:
        """Raises RuntimeError if the machines have different global parameters."""
        self._wait()
        if self._outer:
            self._outer.verify()

    def _start(self) -> None:
        if any(map(is_opaque, self.trained)):
            raise RuntimeError(
                "cannot use --sync-every with trained weights in a quantized format: train "
                "adapters or ordinary tensors, or remove the option"
            )
        groups = self.model.groups
        self._fragments = fragments = Fragments(self.trained, self._count, groups.replicas)
        if groups.peers is not None:
            bucket = Bucket(f"model{self.number}", self._starts, self._config.compression)
            self._outer = OuterOptimizer(
                fragments.sizes, fragments.dtype, groups.peers, groups.weight, bucket
            )
            self._outer.resume(self._loaded)
        self._loaded = ()
        self._starts += 1
        self._frozen_sums = [_sum_of(parameter) for parameter in self._frozen]
        self._broadcast(self.model.buffers())
        self._replace_weights(OuterOptimizer.initialize)

    def _send_fragment(self) -> None:
        index = self._sent % self._count
        self._sent += 1
        if self._outer:
            assert self._fragments and self.model.groups.peers
            if index == 0:
                self._rate_check.send(self.trained, self.model.groups.peers)
            weights = self._fragments.download(index)
            self._in_flight = self._outer.step_async(index, weights, self._momentum())

    def _momentum(self) -> float:
        peers = self.model.groups.peers
        assert peers is not None
        is_mostly_frozen = sum(map(torch.numel, self._frozen)) > sum(map(torch.numel, self.trained))
        return self._config.momentum_at(self.total_steps, peers.size(), is_mostly_frozen)

    def _apply_correction(self) -> None:
        if self._sent:
            self._wait()
            self._upload((self._sent - 1) % self._count, replace=False)

    def _replace_weights(self, update: Callable[[OuterOptimizer, int, torch.Tensor], None]) -> None:
        assert self._fragments
        for index in range(self._count):
            if self._outer:
                update(self._outer, index, self._fragments.download(index))
            self._upload(index, replace=True)

    def _upload(self, index: int, *, replace: bool) -> None:
        assert self._fragments
        self.model.before_update()
        self._fragments.upload(index, self._weight_copies.by_parameter(), replace=replace)

    def _wait(self) -> None:
        if self._in_flight:
            self._in_flight.wait()
            self._in_flight = None
            self._rate_check.compare()

    def _changed_frozen(self) -> list[torch.Tensor]:
        """Returns the frozen parameters that the script itself updates, such as an EMA teacher."""
        pairs = zip(self._frozen, self._frozen_sums, strict=True)
        flags = [not _sum_of(parameter).equal(first) for parameter, first in pairs]
        own = torch.tensor(flags, dtype=torch.bool, device="cpu")
        is_changed = own_group().all_gather(own).any(0)
        return list(itertools.compress(self._frozen, is_changed.tolist()))

    def _broadcast(self, tensors: list[torch.Tensor]) -> None:
        data = [real_data(tensor) for tensor in tensors]
        for group in (self.model.groups.peers, self.model.groups.replicas):
            if data and group is not None and group.size() > 1:
                internals.broadcast_coalesced(group, data, bucket_bytes=4 * BUCKET_ELEMENTS)


def _sum_of(parameter: torch.Tensor) -> torch.Tensor:
    """Returns a number that changes with a parameter. Quantized parameters do not change."""
    if is_opaque(parameter) or not parameter.is_floating_point() or parameter.element_size() == 1:
        return torch.zeros((), device="cpu")
    return real_data(parameter).sum(dtype=torch.float32).cpu()
