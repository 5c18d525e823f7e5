"""Tells whether a checkpoint belongs to this training run, or to another with the same job name."""

import logging
import sys
import zlib
from dataclasses import asdict, dataclass
from fractions import Fraction
from pathlib import Path

import torch

from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.serialization import StateDict, hash_of_settings, loading
from gradfold._checkpoint.state_dict import TrainingState, hyperparameters, short_name
from gradfold._torch_utils.dtensor import is_opaque, local

logger = logging.getLogger(__name__)

_MAX_MANUAL_SEED = 10**6  # larger seeds come from a clock or from the system
_SAMPLE_ELEMENTS = 16  # of each parameter's initial weights
_SCALED = ("lr", "weight_decay", "step")  # in names of options that may follow the world size


@dataclass(frozen=True)
class Initialization:
    """How a training run began, before its first optimizer step."""

    options_hash: int  # of all optimizers and schedulers
    unscaled_options_hash: int  # of the options that do not follow the world size
    seed: int
    weight_sample: torch.Tensor

    @classmethod
    def of(cls, state: TrainingState) -> "Initialization":
        schedules = [
            obj.state_dict()
            for obj in state.objects
            if hasattr(obj, "get_last_lr") and hasattr(obj, "state_dict")
        ]
        groups = [group for optimizer in state.optimizers for group in hyperparameters(optimizer)]
        unscaled = [
            (key, value)
            for group in groups
            for key, value in group.items()
            if not any(word in str(key) for word in _SCALED)
        ]
        samples = [
            local(parameter).detach().flatten()[:_SAMPLE_ELEMENTS].real.float().cpu()
            for name, parameter in state.parameters().items()
            if name not in state.frozen_hashes and not is_opaque(parameter)
        ]
        return cls(
            options_hash=hash_of_settings([groups, schedules]),
            unscaled_options_hash=hash_of_settings(unscaled),
            seed=torch.initial_seed(),
            weight_sample=torch.cat([torch.zeros(1, device="cpu"), *samples]),
        )

    def check(self, saved: "Initialization", world_size_ratio: Fraction) -> None:
        if world_size_ratio == 1:
            same_options = self.options_hash == saved.options_hash
        else:
            same_options = self.unscaled_options_hash == saved.unscaled_options_hash
        if not same_options:
            raise ValueError("it began with other options of the optimizer or of a scheduler")
        is_manual = max(self.seed, saved.seed) < _MAX_MANUAL_SEED
        if is_manual and self.seed not in (saved.seed, saved.seed * world_size_ratio):
            raise ValueError(f"it began with the seed {saved.seed}")


@dataclass(frozen=True)
class Fingerprint:
    """Identifies a training run. Each rank saves its own with each checkpoint."""

    arguments: list[str]
    script_hash: int
    total_steps: int | None
    object_types: list[str]
    parameters: dict[str, str]  # dtype and shape, by name
    is_sharded: bool
    initialization: Initialization | None  # None if an optimizer stepped before the loop

    @classmethod
    def of(cls, state: TrainingState, total_steps: int | None) -> "Fingerprint":
        has_stepped = any(_has_stepped(optimizer) for optimizer in state.optimizers)
        return cls(
            arguments=sys.argv[1:],
            script_hash=_script_hash(),
            total_steps=total_steps,
            object_types=[type(obj).__name__ for obj in state.objects],
            parameters={
                name: f"{parameter.dtype} {list(parameter.shape)}"
                for name, parameter in state.parameters().items()
            },
            is_sharded=state.is_sharded,
            initialization=None if has_stepped else Initialization.of(state),
        )

    def to_dict(self) -> StateDict:
        return asdict(self)

    @classmethod
    @loading()
    def from_dict(cls, fields: StateDict) -> "Fingerprint":
        if fields["initialization"] is not None:
            fields = fields | {"initialization": Initialization(**fields["initialization"])}
        return cls(**fields)

    def check(self, saved: "Fingerprint", ranks: Ranks, saved_world_size: int) -> None:
        """Raises ValueError if the saved fingerprint is of another training run.

        With another world size, the learning rate and the schedules may differ. So may the seeds,
        but that of rank 0 only in proportion, as in `seed * world_size + rank`.
        """
        if self.arguments != saved.arguments:
            raise ValueError(f"its script had the arguments {saved.arguments}")
        if self.object_types != saved.object_types:
            raise ValueError(f"its checkpoint has other objects: {', '.join(saved.object_types)}")
        if differences := self.parameters.items() ^ saved.parameters.items():
            name, _ = min(differences)
            raise ValueError(f"it has another model: the parameter {short_name(name)} differs")
        same_size = ranks.size == saved_world_size
        if self.is_sharded and not same_size:
            raise ValueError("its checkpoint is sharded over another number of ranks")
        if self.initialization and saved.initialization and (same_size or ranks.rank == 0):
            self.initialization.check(saved.initialization, Fraction(ranks.size, saved_world_size))
        if same_size and self.total_steps != saved.total_steps:
            raise ValueError(
                f"it was planned for {saved.total_steps} steps, not {self.total_steps}"
            )

    @loading()
    def has_other_weights(self, saved: "Fingerprint") -> bool:
        """True if the initial weights differ. Many scripts build their model without a seed."""
        if not self.initialization or not saved.initialization:
            return False
        ours, theirs = self.initialization.weight_sample, saved.initialization.weight_sample
        return bool(ours.shape != theirs.shape or (ours - theirs).norm() > 1e-3 * ours.norm())


def _script_hash() -> int:
    """Returns the hash of the file that Python was started with, or 0 if there is none."""
    path = getattr(sys.modules["__main__"], "__file__", None)
    try:
        return zlib.crc32(Path(path).read_bytes()) if path else 0
    except OSError as error:
        logger.debug("cannot read the training script: %s", error)
        return 0


def _has_stepped(optimizer: torch.optim.Optimizer) -> bool:
    """An empty state is not the only sign: Adagrad has a state before its first step."""
    return any(
        not isinstance(state, dict) or (state and torch.as_tensor(state.get("step", 1)).any())
        for state in optimizer.state.values()
    )
