"""Local steps of a Trainer: one step of the job is an *outer step*, made of several script steps.

1. At the beginning of an outer step, the worker reads the batches of all its steps.
2. Each replica makes these steps with its share of each step's batches. Then all workers apply the
   mean change. gradfold/local_steps.py does the arithmetic.
3. The Trainer goes through the steps without gradients. So it counts them, their tokens and their
   schedule as always. Callbacks are called for each step, and see the outer step's final weights.
   Their requests take effect at the end of the outer step.
"""

import copy
import math
from collections.abc import Callable, Iterator
from typing import Any

import torch
from transformers import TrainerCallback
from transformers.trainer_utils import has_length

from gradfold._elastic import outer_step_limits, torch_state
from gradfold._trainer import checks
from gradfold._training import batch_norm
from gradfold._training.data import step_batches
from gradfold.local_steps import LocalSteps

_USUAL_REPLICAS = 4
_GRADIENT_EVENTS = ("on_pre_optimizer_step", "on_optimizer_step")
_REQUESTS = ("should_log", "should_evaluate", "should_save")

GRAD_NORM = "grad_norm"  # the name in the Trainer's log, and of the metric

# Adds the gradients of a replica's share of a step. Returns the loss, or None if the share has
# no label. The arguments are the script's step, that step's batches, and the share.
ComputeShare = Callable[[int, list[Any], range], torch.Tensor | None]


def _refusal(reason: str) -> TypeError:
    return TypeError(f"cannot make local steps: {reason}, or train without local steps")


def _mean_of_finite(values: list[torch.Tensor]) -> float | None:
    numbers = [number for number in map(float, values) if math.isfinite(number)]
    return sum(numbers) / len(numbers) if numbers else None


def _objections(
    trainer: Any, replicas: int, first_batches: int, non_finite: str | None
) -> Iterator[str]:
    accumulation = trainer.args.gradient_accumulation_steps
    if non_finite == "propagate":
        yield "with non_finite='propagate', a NaN would reach the weights. Use the default"
    if hasattr(trainer.args, "steps_per_generation"):
        yield (
            "in GRPO and RLOO, each replica would generate with a different policy. Use a method "
            "with fixed data, such as DPO"
        )
    if trainer.accelerator.scaler is not None:
        yield "the loss scale of fp16 would differ between the replicas. Use bf16"
    if batch_norm.Statistics(trainer.model).buffers:
        yield (
            "the running statistics of BatchNorm would differ between the replicas. Use GroupNorm "
            "or LayerNorm"
        )
    for callback in trainer.callback_handler.callbacks:
        for event in _GRADIENT_EVENTS:
            if getattr(type(callback), event, None) not in (None, getattr(TrainerCallback, event)):
                yield f"{type(callback).__name__}.{event}() would see no gradients. Remove it"
    if min(accumulation, first_batches) < replicas or accumulation % replicas:
        raise TypeError(
            f"cannot make local steps: {replicas} replicas cannot have equal shares of a step's "
            f"{min(accumulation, first_batches)} batches. Make gradient_accumulation_steps a "
            f"multiple of {replicas}, or set the number of replicas with --microbatches"
        )


class OuterSteps:
    """The outer steps of a Trainer, and its place in the current one.

    Args:
        length: The steps of a whole outer step.
        replicas: None takes the usual number.
        first_batches: The number of batches in the first step.
        non_finite: As for `make_elastic()`.

    Attributes:
        local_steps: Belongs to the job's state.
        grad_norm: The mean of the last outer step's local steps.
    """

    def __init__(
        self,
        trainer: Any,
        length: int,
        replicas: int | None,
        first_batches: int,
        non_finite: str | None,
    ) -> None:
        self._trainer = trainer
        self.length = length
        self.replicas = replicas or _USUAL_REPLICAS
        for objection in _objections(trainer, self.replicas, first_batches, non_finite):
            raise _refusal(objection)
        self.local_steps = LocalSteps(
            torch_state.unwrapped(trainer.optimizer), trainer.lr_scheduler
        )
        self.grad_norm: float | None = None
        loader = trainer.callback_handler.train_dataloader
        self._epoch_batches: float = len(loader) if has_length(loader) else math.inf
        self._steps: list[list[Any]] = []  # the batches of each step of the outer step
        self._given_steps = 0  # that the Trainer has got
        self._first_step = 0  # the Trainer's global_step at the outer step's beginning
        self._requests: dict[int, set[str]] = {}  # that wait, by the id of their callback
        self._released: set[str] = set()  # those that have stopped waiting, in this outer step

    def check_number(self, job: str) -> None:
        """Refuses a training of too few outer steps, or warns. None is longer than an epoch."""
        epoch_steps = self._epoch_batches / self._trainer.args.gradient_accumulation_steps
        steps, length = self._trainer.state.max_steps, math.ceil(min(self.length, epoch_steps))
        if length > 1:
            outer_step_limits.refuse_too_few(steps, length)
            outer_step_limits.warn_of_few(job, steps, length)

    def number_of(self, step: int) -> int:
        """Returns the outer step that has a step of the script.

        The epochs of a stream are of unknown length, so each step may be an outer step by itself.
        """
        if math.isinf(self._epoch_batches):
            return step
        steps: int = math.ceil(self._epoch_batches / self._trainer.args.gradient_accumulation_steps)
        epoch, position = divmod(step, steps)
        return epoch * math.ceil(steps / self.length) + position // self.length

    # -- Reading -----------------------------------------------------------------------------------

    def begin(self, first: list[Any], position: int, read: Callable[[int], list[Any]]) -> None:
        """`first` has the batches of the first local step, which `position` batches precede."""
        state, whole = self._trainer.state, self._trainer.args.gradient_accumulation_steps
        length = self.length - position // whole % self.length
        length = min(length, state.max_steps - state.global_step)
        self._steps, self._given_steps, self._first_step = [first], 0, state.global_step
        self._requests.clear()
        self._released.clear()
        while len(self._steps) < length:
            position += len(self._steps[-1])
            batches = read(int(min(whole, self._epoch_batches - position)))
            if not batches:
                break
            self._steps.append(batches)

    @property
    def n_steps(self) -> int:
        return len(self._steps)

    @property
    def is_at_first_step(self) -> bool:
        return self._given_steps == 1

    @property
    def has_further_step(self) -> bool:
        return self._given_steps < len(self._steps)

    @property
    def further_batches(self) -> int:
        """The number of batches that are read, but that the Trainer has not got yet."""
        return sum(map(len, self._steps[self._given_steps :]))

    def next_batches(self) -> list[Any]:
        """Returns a copy, because the Trainer may change batches that a replica still needs."""
        self._given_steps += 1
        return copy.deepcopy(self._steps[self._given_steps - 1])

    # -- Computing ---------------------------------------------------------------------------------

    @property
    def busy_replicas(self) -> int:
        """Only an epoch's last step can have fewer batches than there are replicas."""
        return min(self.replicas, len(self._steps[0]))

    def _clip(self, model: Any) -> torch.Tensor:
        trainer = self._trainer
        norm = trainer._clip_grad_norm(model) if trainer.args.max_grad_norm > 0 else None
        return torch.as_tensor(trainer._get_grad_norm(model, grad_norm=norm))

    def run_replica(
        self, model: Any, index: int, compute: ComputeShare
    ) -> tuple[Any, float | None, float | None]:
        """Returns what the replica pushes, its mean loss, and the mean norm of its gradients.

        The means are None if the replica has had no label.
        """
        state = self._trainer.state
        losses, norms = [], []
        try:
            with self.local_steps.replica(index) as replica:
                for step, batches in enumerate(self._steps, self._first_step):
                    state.global_step = step  # a loss may have a schedule of its own
                    shares = step_batches.split(len(batches), self.replicas)
                    loss = compute(step, batches, shares[index]) if index < len(shares) else None
                    if loss is not None:
                        losses.append(loss)
                        norms.append(self._clip(model))
                    replica.step()
                    model.zero_grad()  # weights that the optimizer lacks count for the clipping
        finally:
            state.global_step = self._first_step
        return replica.result, _mean_of_finite(losses), _mean_of_finite(norms)

    # -- Callbacks ---------------------------------------------------------------------------------

    def move_requests(self, event: str, callback: Any, control: Any) -> None:
        """Makes a request count as if the callback had made it at the end of the last local step.

        So later callbacks see it only once, when it takes effect, and earlier ones cannot erase it.
        """
        if self.has_further_step:
            waiting = self._requests.setdefault(id(callback), set())
            waiting.update(name for name in _REQUESTS if getattr(control, name))
            for name in _REQUESTS:
                setattr(control, name, False)
        elif event == "on_step_end":
            for name in self._requests.pop(id(callback), ()):
                setattr(control, name, True)
                self._released.add(name)

    def move_other_requests(self, event: str, given: Any, returned: Any) -> None:
        """After an event. A callback may have removed itself, or have returned a new control."""
        self.move_requests(event, None, returned)
        if event == "on_step_end" and not self.has_further_step:
            missed = set().union(*self._requests.values())
            if returned is not given:
                missed |= self._released
            for name in missed:
                setattr(returned, name, True)

    def rates(self) -> list[float]:
        return [float(group["lr"]) for group in self._trainer.optimizer.param_groups]

    def check_rates(self, before: list[float], event: str) -> None:
        if event.startswith("on_step_") and self.rates() != before:
            raise _refusal(
                f"a callback sets the learning rate in {event}(), after the replicas have made the "
                "outer step's steps. Use a scheduler"
            )

    def check_count(self) -> None:
        if self._trainer.state.global_step != self._first_step + self._given_steps - 1:
            raise checks.refusal("it has its own way of counting steps")
