"""DiLoCo in a loop that belongs to a library: Trainer, Accelerate or Lightning.

1. The library has made its model, optimizer and schedulers, and has loaded its checkpoint.
2. Loop joins the job. Its `step` then tells how many steps of its data the library must skip.
3. The library keeps its own optimizer, whose step() is replaced until close().
4. The library calls begin_epoch() before it reads the data of an epoch, begin_step() before the
   first batch of a step, and end_step() after its schedulers have made their step. It stops when
   `done` is True.
5. A restarted machine begins its epoch with the generators that the epoch began with, so that it
   gets the same order of the data. Its first step gets the generators of the end of the last round.
"""

import math
from fractions import Fraction
from typing import Any, Dict, List, Mapping

import numpy as np
import torch

from .._log import warn
from ._diloco import DiLoCo
from ._generators import Epoch, generators_in, set_state, state_of
from ._state import loading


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


def require_rounds(options: Mapping[str, Any], line: str) -> None:
    """Refuses options without `sync_every`. line: what a program needs under `gradfold run`"""
    if "sync_every" not in options:
        raise TypeError("cannot train without sync_every, the steps in a round of DiLoCo. To "
                        "exchange gradients in every step, start the program with `gradfold run`, "
                        f"and use {line} instead")


class Loop:
    """Exchanges weights with DiLoCo. The rounds divide the steps evenly, so that the last step ends
    a round. A worker that has missed rounds stops with the others, after fewer steps.

    stateful:    schedulers and the GradScaler; None is ignored
    step, total: the steps in the library's checkpoint, and those of the whole training
    options:     of DiLoCo"""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module,
                 stateful: List[Any], step: int, total: int, options: Mapping[str, Any]):
        for name in options.keys() & {"rounds", "sync_seconds", "overlap"}:
            raise TypeError(f"cannot use '{name}' here: the steps of the library decide when the "
                            "rounds end. Use gradfold.torch.DiLoCo in a loop of your own")
        rounds = math.ceil(total / options["sync_every"])
        period = Fraction(total, rounds)
        plan = Agreed(total, "this worker plans {} steps, and its job {}: set the same maximal "
                      "number of steps on all workers. A new training needs a new job name")
        everything = [plan, *stateful, *options.get("stateful", ())]
        options = {**options, "sync_every": period,
                   "stateful": [thing for thing in everything if thing is not None]}
        self._outer = outer = DiLoCo(optimizer, model, rounds=rounds, overlap=False, **options)
        made = math.ceil((step + 1) / period) - 1
        outer.begin_in_round(made)
        self._epoch, self._round = Epoch(), -1  # the round of the last step that has begun
        self._generators: Dict[str, Any] = {}  # those of the loaders
        outer.in_loop, outer.draws.more = True, self._place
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

    def _place(self) -> Dict[str, Any]:
        return {"epoch": self._epoch.state_dict(),
                "loaders": {path: state_of(one) for path, one in self._generators.items()}}

    @loading()
    def begin_epoch(self, number: int, loaders: List[Any]) -> None:
        draws, self._generators = self._outer.draws, generators_in(loaders)
        draws.mark(self._place()["loaders"])
        found, draws.found = draws.found, None
        if found and found["epoch"]["number"] == number:
            began = {part: draws.own(states) for part, states in found["epoch"]["began"].items()}
            self._epoch.load_state_dict({**found["epoch"], "began": began})
        elif found:
            draws.resume()
            for path in self._generators.keys() & draws.own(found["loaders"]).keys():
                set_state(self._generators[path], found["loaders"][path])
        self._epoch.begin(number, loaders, is_own=True)

    def begin_step(self) -> None:
        outer = self._outer
        self._steps = outer.steps
        outer.draws.resume()
        if self._round != outer.round:
            self._round = outer.round
            outer.draws.note((outer.round, 1), in_loop=True)

    def end_step(self) -> None:
        self.step += 1
        if self._outer.steps == self._steps:  # a GradScaler has skipped the step
            self._outer.after_step()
        self._outer.between_steps()

    def close(self, complete: bool) -> None:
        if self._outer.is_open:
            self._outer.__exit__(None if complete else Exception)
