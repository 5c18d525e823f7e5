"""Local steps for an elastic loop in PyTorch: one exchange for several steps of Adam.

This is DiLoCo (Douillard et al., arXiv 2311.08105) with virtual replicas. A replica is a
micro-batch, and a step of the loop is a round. No state belongs to a machine, so the result has the
same bits for any workers and faults. docs/slow-links.md says when it pays.

1. A replica begins with the shared weights, and makes some steps of Adam on its own data.
2. Adam's first moment begins at zero in each round.
3. The second moment of a matrix begins as the product of its means of rows and columns, as in
   Adafactor (Shazeer and Stern, arXiv 1804.04235). Only those means travel.
4. All workers apply the replicas' mean change with Nesterov's momentum.
"""

import contextlib
import copy
import inspect
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from gradfold._torch_utils import optimizers

__all__ = ["LocalSteps", "Replica"]

_OUTER_MOMENTUM = 0.5  # DiLoCo's 0.9 learns less in a training of few rounds


def _factors_of(moment: torch.Tensor) -> list[torch.Tensor]:
    """Each factor has at most one dimension, so the loop does not round it."""
    if moment.dim() < 2:
        return [moment]
    matrix = moment.flatten(1)
    return [matrix.mean(1), matrix.mean(0)]


def _moment_of(factors: Sequence[torch.Tensor], shape: torch.Size) -> torch.Tensor:
    if len(factors) == 1:
        return factors[0].clone()
    rows, columns = factors
    mean = rows.mean().clamp(min=torch.finfo(rows.dtype).tiny)
    return torch.outer(rows / mean, columns).reshape(shape)


def _options_of(group: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in group.items() if name != "params"}


def _step_scheduler(scheduler: Any) -> None:
    if scheduler is None:
        return
    with warnings.catch_warnings():  # the user's optimizer makes no step of its own
        warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
        scheduler.step()


def _objections(optimizer: Any, scheduler: Any) -> Iterator[str]:
    if type(optimizer) not in (torch.optim.Adam, torch.optim.AdamW):
        yield f"they need PyTorch's Adam or AdamW, and the optimizer is {type(optimizer).__name__}"
    for option in ("amsgrad", "differentiable"):
        if any(group.get(option) for group in optimizer.param_groups):
            yield f"the optimizer has {option}=True"
    if optimizers.has_step_hooks(optimizer):
        yield "the optimizer has hooks, and its step() would not be called"
    if scheduler is not None and "metrics" in inspect.signature(scheduler.step).parameters:
        yield f"the scheduler {type(scheduler).__name__} follows a metric"


class Replica:
    """One replica in one round. `LocalSteps.replica()` makes it.

    Attributes:
        steps: The number of steps with a gradient that it has made.
        result: After the block: what the micro-batch pushes, in the form of `LocalSteps.like`.
    """

    def __init__(self, optimizer: Any, scheduler: Any, state: Mapping[str, Any]) -> None:
        self._optimizer, self._scheduler = optimizer, scheduler
        self._shared_steps: int = state["steps"]
        self.steps = 0
        self.result: dict[str, Any] | None = None
        self._weights = _trained_weights(optimizer)
        self._starts = [weight.detach().clone() for weight in self._weights]
        # In 16 bits, most of a step would be rounded away. Other weights share their memory.
        self._masters = [
            weight.detach().to(velocity.dtype)
            for weight, velocity in zip(self._weights, state["velocities"])
        ]
        masters = dict(zip(self._weights, self._masters))
        groups = [
            {"params": [masters[weight] for weight in group["params"] if weight in masters]}
            for group in optimizer.param_groups
        ]
        self._adam = torch.optim.Adam(groups)
        for master, factors in zip(self._masters, state["second_moments"]):
            self._adam.state[master] = {
                "step": torch.tensor(float(self._shared_steps), device="cpu"),
                "exp_avg": torch.zeros_like(master),
                "exp_avg_sq": _moment_of(factors, master.shape),
            }

    def _take_options(self) -> None:
        for local, group in zip(self._adam.param_groups, self._optimizer.param_groups):
            betas = tuple(float(beta) for beta in group["betas"])
            # Adam corrects the bias of both moments by one count, but the first one is younger.
            all_steps = self._shared_steps + self.steps
            correction = (1 - betas[0] ** all_steps) / (1 - betas[0] ** self.steps)
            is_decoupled = group["decoupled_weight_decay"]
            local.update(
                lr=float(group["lr"]) * correction,
                betas=betas,
                eps=group["eps"],
                maximize=group["maximize"],
                decoupled_weight_decay=is_decoupled,
                weight_decay=group["weight_decay"] / (correction if is_decoupled else 1),
            )

    @torch.no_grad()
    def step(self) -> None:
        """Takes the place of `optimizer.step()`, `optimizer.zero_grad()` and `scheduler.step()`.

        If you clip gradients of weights that the optimizer lacks, also call `model.zero_grad()`.
        """
        self.steps += any(weight.grad is not None for weight in self._weights)
        for weight, master in zip(self._weights, self._masters):
            master.grad = None if weight.grad is None else weight.grad.to(master.dtype)
            weight.grad = None
        if self.steps > 0:
            self._take_options()
            self._adam.step()
        self._adam.zero_grad()
        for weight, master in zip(self._weights, self._masters):
            if master.dtype != weight.dtype:
                weight.copy_(master)
        _step_scheduler(self._scheduler)

    @torch.no_grad()
    def _end(self) -> None:
        """Frees each weight's memory before it takes more for the next."""
        self.result = {"changes": [], "second_moments": []}
        for weight, master in zip(self._weights, self._masters):
            start, moments = self._starts.pop(0), self._adam.state.pop(master)
            self.result["changes"].append(start.to(master.dtype) - master)
            self.result["second_moments"].append(_factors_of(moments["exp_avg_sq"]))
            weight.copy_(start)
            weight.grad = None
        self._masters.clear()
        self._adam.param_groups.clear()


def _trained_weights(optimizer: Any) -> list[torch.Tensor]:
    weights = (weight for group in optimizer.param_groups for weight in group["params"])
    return [weight for weight in weights if weight.requires_grad]


class LocalSteps:
    """The optimizer of a training with local steps. It belongs in the loop's state.

        local = LocalSteps(optimizer, scheduler)
        state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "local": local}
        loop = gradfold.ElasticLoop(None, "job", state, local.like, 4, local_steps=8)
        for round in loop.steps(100):
            for index in loop.microbatches():
                with local.replica() as replica:
                    for step in range(8):
                        loss_of(model, batch(round * 8 + step, index)).backward()
                        replica.step()
                loop.push(index, replica.result)
            local.update(loop.mean(), steps=8)

    Local steps change the training, so compare the loss. A step may change nothing but the
    optimizer's weights: no running statistics of BatchNorm, and no scale of a GradScaler. A worker
    needs memory for two more copies of the trained weights than with plain Adam, and with weights
    of 16 bits, the moments and a further copy are float32.

    Args:
        optimizer: A `torch.optim.Adam` or `AdamW`. Only its weights and options are used. Do not
            call its `step()`.
        scheduler: Sets the optimizer's rate for each local step, or None.

    Attributes:
        like: The shapes and dtypes of what a replica pushes, for `ElasticLoop`.

    Raises:
        TypeError: The optimizer is of a different class, or has hooks or `amsgrad`. Or the
            scheduler follows a metric.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, scheduler: Any = None) -> None:
        for objection in _objections(optimizer, scheduler):
            raise TypeError(f"cannot make local steps: {objection}")
        self._optimizer, self._scheduler = optimizer, scheduler
        self._weights = _trained_weights(optimizer)
        self._steps = 0
        self._velocities = [
            weight.new_zeros(weight.shape, dtype=torch.promote_types(weight.dtype, torch.float32))
            for weight in self._weights
        ]
        self._second_moments = [_factors_of(torch.zeros_like(each)) for each in self._velocities]
        self.like = {"changes": self._velocities, "second_moments": self._second_moments}

    def state_dict(self) -> dict[str, Any]:
        return {
            "steps": self._steps,
            "velocities": self._velocities,
            "second_moments": self._second_moments,
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self._steps = saved["steps"]
        for velocity, loaded in zip(self._velocities, saved["velocities"], strict=True):
            velocity.copy_(loaded)
        self._set_second_moments(saved["second_moments"])

    def _set_second_moments(self, given: Sequence[Sequence[torch.Tensor]]) -> None:
        for factors, new_factors in zip(self._second_moments, given, strict=True):
            for factor, new in zip(factors, new_factors, strict=True):
                factor.copy_(new)

    @contextlib.contextmanager
    def replica(self) -> Iterator[Replica]:
        """Within the block, the model has the replica's weights. At its end, the weights, the rate
        and the scheduler are as before, and the replica has its `result`."""
        groups, scheduler = self._optimizer.param_groups, self._scheduler
        options = copy.deepcopy([_options_of(group) for group in groups])
        schedule = None if scheduler is None else copy.deepcopy(scheduler.state_dict())
        self._optimizer.zero_grad()
        replica = Replica(self._optimizer, scheduler, self.state_dict())
        try:
            yield replica
        finally:
            replica._end()
            if scheduler is not None:
                scheduler.load_state_dict(schedule)
            for group, saved in zip(groups, options):
                group.update(saved)

    @torch.no_grad()
    def update(self, mean: Mapping[str, Any], steps: int, *, step_scheduler: bool = True) -> None:
        """Ends a round on each worker.

        Args:
            mean: The mean of the replicas' results, from `loop.mean()`.
            steps: The number of local steps in this round.
            step_scheduler: False if the caller moves the scheduler on by these steps.
        """
        for weight, velocity, change in zip(self._weights, self._velocities, mean["changes"]):
            velocity.mul_(_OUTER_MOMENTUM).add_(change)
            weight.sub_(change + _OUTER_MOMENTUM * velocity)
        self._set_second_moments(mean["second_moments"])
        self._steps += steps
        if step_scheduler:
            for _ in range(steps):
                _step_scheduler(self._scheduler)
