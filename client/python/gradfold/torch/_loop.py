"""A training whose loop belongs to a library: Trainer, Accelerate or Lightning.

1. The library has made its model, optimizer and schedulers, and has loaded its checkpoint.
2. open_loop() joins the job. `step` then tells how many steps of its data the library must skip.
3. The library keeps its own optimizer, whose step() is replaced until close().
4. The library calls begin_step() before the first batch of a step, and end_step() after its
   schedulers have made their step. It stops when `done` is True.
"""

import math
from fractions import Fraction
from typing import Any, Callable, Dict, List, Mapping, Optional, Union

import numpy as np
import torch

from .._log import warn
from ._diloco import DiLoCo
from ._joined import replace_step
from ._optimizer import DistributedOptimizer
from ._seeds import Seeds
from ._training import ROUND


class Agreed:
    """A number that travels with the state. A worker with another number is refused.

    complaint: a text with a place for the number of this worker, and one for that of the job"""

    def __init__(self, number: int, complaint: str):
        self._number, self._complaint = number, complaint

    def state_dict(self) -> Dict[str, Any]:
        return {"number": np.array([self._number])}  # a plain number would count as a setting

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state["number"][0] != self._number:
            raise ValueError(self._complaint.format(self._number, state["number"][0]))


class EveryStep:
    """Exchanges gradients in every step."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module, step: int,
                 total: int, accumulates: Callable[[], bool], options: Dict[str, Any]):
        optimizer.param_groups[0][ROUND] = step
        self._opt = opt = DistributedOptimizer(optimizer, model, **options)
        opt.accumulates = accumulates
        opt.advice = ("The worker has skipped earlier steps, also in its callbacks. So its best "
                      "model or its average of the weights can differ from that of other workers")
        self._restore = replace_step(optimizer, opt.step_with)
        self.step, self.log, self._total, self._steps = opt.round, opt.log, total, opt.steps(total)

    @property
    def done(self) -> bool:
        return self.step >= self._total

    def begin_step(self, samples: Optional[int] = None) -> None:
        """samples: by which the loss of this step is divided, in all processes of the machine"""
        next(self._steps)
        self._opt.machine_weight = samples

    def synchronize(self) -> None:
        """Exchanges the gradients, if the last batch of the step had no backward pass."""
        self._opt.synchronize()

    def end_step(self) -> None:
        self.step += 1
        if self._opt.round < self.step:  # a GradScaler has skipped the step
            self._opt.synchronize()
            self._opt.zero_grad()

    def close(self, complete: bool) -> None:
        self._restore()
        self._opt.close(complete)


class Rounds:
    """Exchanges weights with DiLoCo. The rounds divide the steps evenly, so that the last step ends
    a round. A worker that has missed rounds stops with the others, after fewer steps."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module, step: int,
                 total: int, options: Dict[str, Any]):
        for name in options.keys() & {"rounds", "sync_seconds", "overlap"}:
            raise TypeError(f"cannot use '{name}' here: the steps of the library decide when the "
                            "rounds end. Use gradfold.torch.DiLoCo in a loop of your own")
        rounds = math.ceil(total / options["sync_every"])
        options["sync_every"] = period = Fraction(total, rounds)
        self._outer = outer = DiLoCo(optimizer, model, rounds=rounds, overlap=False, **options)
        made = math.ceil((step + 1) / period) - 1
        outer.begin_in_round(made)
        outer.__enter__()
        self.step = max(step, math.floor(outer.round * period))
        lost = self.step - math.floor(outer.round * period)
        outer.steps += lost
        if lost:
            warn(f"the checkpoint is of a step inside of a round, so up to {lost} steps of this "
                 f"machine are lost. Rounds have {float(period):g} steps")
        self.log, self._steps = outer.log, outer.steps

    @property
    def done(self) -> bool:
        return self._outer.done

    def begin_step(self, samples: Optional[int] = None) -> None:
        self._steps = self._outer.steps
        Seeds(0).begin(self.step)

    def synchronize(self) -> None:
        """Gradients stay on this machine."""

    def end_step(self) -> None:
        self.step += 1
        if self._outer.steps == self._steps:  # a GradScaler has skipped the step
            self._outer.after_step()
        self._outer.between_steps()

    def close(self, complete: bool) -> None:
        if self._outer.is_open:
            self._outer.__exit__(None if complete else Exception)


Loop = Union[EveryStep, Rounds]


def open_loop(optimizer: torch.optim.Optimizer, model: torch.nn.Module, stateful: List[Any],
              step: int, total: int, accumulates: Callable[[], bool],
              options: Mapping[str, Any]) -> Loop:
    """Joins the job.

    stateful:    schedulers and the GradScaler; None is ignored
    step, total: the steps in the library's checkpoint, and those of the whole training
    accumulates: returns True during a batch that is not the last one of its step
    options:     of DiLoCo if they contain sync_every, else of DistributedOptimizer"""
    plan = Agreed(total, "this worker plans {} steps, and its job {}: set the same maximal number "
                  "of steps on all workers. A new training needs a new job name")
    everything = [plan, *stateful, *options.get("stateful", ())]
    options = {**options, "stateful": [thing for thing in everything if thing is not None]}
    if "sync_every" in options:
        return Rounds(optimizer, model, step, total, options)
    return EveryStep(optimizer, model, step, total, accumulates, options)
