"""Maps the batches of a step to the micro-batches of the loop, and says what each one pushes.

A micro-batch is some consecutive *units* of a step, whose gradients its worker adds in `.grad`. A
unit is usually one batch. TRL's GRPO and RLOO generate for several batches at once, and compare the
completions of one prompt, which are called a group. There a unit is the fewest batches that hold
whole groups, and a worker generates for all units of its micro-batch at once. If the loss connects
the groups of a generation, a unit is a whole generation.

GRPO's default loss divides by the tokens of the whole generation, which no worker has. So each
micro-batch is multiplied by its own tokens, and the sum is divided by the tokens of all.
"""

import contextlib
import copy
import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch

from _gradfold_startup import patches
from gradfold._trainer import checks
from gradfold._training import batch_norm
from gradfold._training.data.step_batches import split
from gradfold._training.weights import TrainedWeights

_LOSSES_BY_TOKEN = ("cispo", "dapo", "vespo")
_LOSSES_BY_ROW = ("dr_grpo", "grpo", "luspo", "sapo", None)  # RLOO has no loss_type
_KNOWN_MODULES = ("trl.trainer.grpo_trainer", "trl.trainer.rloo_trainer")
_USUAL_COUNT_MAX = 16  # enough for a few unequal workers. Each further one costs a push


class Batches(Protocol):
    """The batches of a step. A batch may be loaded only when it is asked for."""

    def __len__(self) -> int: ...

    def __getitem__(self, place: int, /) -> Any: ...


def has_independent_groups(trainer: Any) -> bool:
    """True if a group's loss needs nothing from other groups, except their number of tokens."""
    options = vars(trainer.args)
    methods = [getattr(trainer, name) for name in patches.TRL_METHODS if hasattr(trainer, name)]
    return (
        all(getattr(method, "__module__", None) in _KNOWN_MODULES for method in methods)
        and options.get("loss_type") in (*_LOSSES_BY_TOKEN, *_LOSSES_BY_ROW)
        and options.get("scale_rewards") != "batch"
        and options.get("multi_objective_aggregation") != "normalize_then_sum"
        and options.get("top_entropy_quantile", 1) == 1
        and not any(map(options.get, ("entropy_coef", "normalize_advantages", "use_liger_kernel")))
        and not getattr(trainer, "aux_loss_enabled", False)
    )


class Microbatches:
    """The micro-batches of a Trainer's steps.

    Args:
        count: None takes the usual number.

    Attributes:
        count: The number of micro-batches in a whole step.
        count_max: The number of units in a whole step.
        is_weighted: Each micro-batch is multiplied by its own tokens.
        batch_norm: The model's running statistics.
    """

    def __init__(self, trainer: Any, weights: TrainedWeights, count: int | None) -> None:
        args = trainer.args
        self._trainer, self._weights = trainer, weights
        self._generation: int = getattr(args, "steps_per_generation", None) or 1  # in batches
        self._unit = self._generation  # in batches
        is_by_token = getattr(args, "loss_type", None) in _LOSSES_BY_TOKEN
        has_one_divisor = not is_by_token or self._generation == args.gradient_accumulation_steps
        if self._generation > 1 and has_one_divisor and has_independent_groups(trainer):
            rows = args.per_device_train_batch_size
            self._unit = math.lcm(rows, args.num_generations) // rows
        self.count_max: int = args.gradient_accumulation_steps // self._unit
        usual_units = math.ceil(self.count_max / _USUAL_COUNT_MAX)
        self.count: int = count or math.ceil(self.count_max / usual_units)
        if self.count > self.count_max:
            raise checks.refusal(
                f"a step can be divided into at most {self.count_max} micro-batches, not into "
                f"{self.count}. Lower --microbatches, or raise gradient_accumulation_steps"
            )
        self.is_weighted = is_by_token and self._unit < self._generation and self.count > 1
        self._weight: float = 1.0  # of the last micro-batch
        self.batch_norm = batch_norm.Statistics(trainer.model)

    def shares(self, batches: Batches, count: int) -> list[range]:
        """Returns the batches of at most `count` micro-batches. A step can be short."""
        if len(batches) % self._generation:
            raise checks.refusal("its data ends within a generation")
        shares = split(len(batches) // self._unit, count)
        return [range(units.start * self._unit, units.stop * self._unit) for units in shares]

    def compute(
        self,
        training_step: Callable[[Any], torch.Tensor],
        batches: Batches,
        share: range,
        seed: Callable[[int], None],
    ) -> torch.Tensor:
        """Adds the gradients of a share of the batches, and returns its loss.

        `seed` gets the number of a batch, so that dropout does not depend on the shares.
        """
        losses = []
        for _, in_generation in itertools.groupby(share, lambda number: number // self._generation):
            first, *further = in_generation
            batch = batches[first]  # before the seed, because this may load the batch
            seed(first)
            self._trainer.current_gradient_accumulation_steps = len(batches)
            span = 1 + len(further)
            with self._telling_end_of_step(first + span == len(batches)):
                losses.append(self._compute_part(training_step, batch, first, span))
        return torch.stack([loss.detach() for loss in losses]).sum(0)

    @contextlib.contextmanager
    def _telling_end_of_step(self, is_last: bool) -> Iterator[None]:
        """A training_step() recognizes the last batch of a step by `sync_gradients`."""
        accelerator = self._trainer.accelerator
        before, accelerator.sync_gradients = accelerator.sync_gradients, is_last
        try:
            yield
        finally:
            accelerator.sync_gradients = before

    def _compute_part(
        self, training_step: Callable[[Any], torch.Tensor], batch: Any, first: int, span: int
    ) -> torch.Tensor:
        """Computes copies of `span` batches of one generation, because they may be needed again."""
        trainer, args = self._trainer, self._trainer.args
        if self._generation == 1:
            return training_step(copy.deepcopy(batch))
        # Each batch from TRL's data loader has the rows of its whole generation.
        size = args.per_device_train_batch_size
        rows = copy.deepcopy(batch)
        if span < self._generation:
            rows = rows[first % self._generation * size :][: span * size]
        if self.is_weighted:
            trainer.current_gradient_accumulation_steps = span
        vars(trainer).update({patches.TRL_BATCH_COUNT: 0, patches.TRL_GENERATED: []})
        args.steps_per_generation = span
        try:
            loss: torch.Tensor = torch.stack([training_step(rows) for _ in range(span)]).sum()
        finally:
            args.steps_per_generation = self._generation
        if not self.is_weighted:
            return loss
        tokens = float(getattr(trainer, patches.TRL_GENERATED)[0]["num_items_in_batch"])
        # The constant keeps the sum within the range of float16.
        self._weight = tokens / (args.generation_batch_size * (args.max_completion_length or 1))
        self._weights.scale_gradients(self._weight)  # a weighted micro-batch has only this one part
        return loss.mul(self._weight)

    def take_statistics(self, index: int | None = None) -> dict[str, Any]:
        """Returns what a micro-batch pushes besides gradients. Without an index: the `like`."""
        statistics: dict[str, Any] = {}
        if self.is_weighted:
            statistics["weight"] = torch.tensor([self._weight], dtype=torch.float64, device="cpu")
        statistics["batch_norm"] = self.batch_norm.to_push(index, self.count)
        return statistics

    def end_step(self, statistics: dict[str, Any], loss: float) -> float:
        """Applies the summed statistics to the model and its gradients. Returns the step's loss."""
        self.batch_norm.end_step(statistics["batch_norm"])
        if weight := float(statistics.get("weight", 0)):
            self._weights.scale_gradients(1 / weight)
            return loss / weight
        return loss
