"""The common base of DistributedOptimizer and ElasticOptimizer. They behave like the optimizer that
they wrap."""

import operator
from typing import Any, Dict, Iterator, Optional, TypeVar

import torch

from .._log import warn
from ._joined import OneOrMore, as_one
from ._scalars import Scalars
from ._training import ROUND, Training, round_of

Self = TypeVar("Self")


class WrappedOptimizer(torch.optim.Optimizer):
    """An optimizer with the parameter groups and the state of the inner optimizer. Schedulers,
    state dictionaries and hooks work with both. A copy or a pickle contains the inner optimizer."""

    _step_supports_amp_scaling = False  # else a GradScaler would leave the scale to the inner one
    weight = 1  # how much the gradients of the current step or micro-batch count in the mean
    is_open = False
    _training: Training
    _in_step = False  # the program is in a loop over steps()

    def __init__(self, optimizer: OneOrMore, job: str):
        # Optimizer.__init__ would make groups and state of our own.
        self._inner, self._job, self._scalars = as_one(optimizer), job, Scalars()
        if isinstance(self._inner, torch.optim.LBFGS):
            raise TypeError("cannot use LBFGS: it decides by the loss, and each worker has another "
                            "one. Use an optimizer that needs only gradients, or average the loss "
                            "with all_reduce() in a DDP program under `gradfold run`")
        self._find_round()

    def _find_round(self) -> None:
        """torch.distributed.checkpoint loads only the keys that a plain optimizer has. So a loaded
        optimizer may lack the number of its step. Its get_state_dict() also makes one empty step.
        """
        if ROUND in self.param_groups[0]:
            return
        states = [state for state in self.state.values() if state and isinstance(state, dict)]
        counts = [torch.as_tensor(one["step"]) for one in (*states, *self.param_groups)
                  if isinstance(one.get("step"), (int, float, torch.Tensor))]
        made = max((int(count.max()) for count in counts), default=0)
        self.round = made if made > 1 else 0
        if made or states and not counts:
            warn("the optimizer has a state without gradfold's number of the step, so the training "
                 f"begins with step {self.round}. To choose the step, set "
                 f"optimizer.param_groups[0]['{ROUND}'] before you wrap the optimizer")

    param_groups: Any = property(lambda self: self._inner.param_groups)
    state: Any = property(lambda self: self._inner.state)
    defaults: Any = property(lambda self: self._inner.defaults)

    def __getattr__(self, name: str) -> Any:
        if name == "_inner":  # __init__() has not set the attribute yet
            raise AttributeError(name)
        return getattr(self._inner, name)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _itself, (self._inner,)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._inner!r})"

    @property
    def round(self) -> int:
        """The number of steps so far, including earlier runs. The training loop continues with
        it."""
        return round_of(self._inner)

    @round.setter
    def round(self, value: int) -> None:
        self._inner.param_groups[0][ROUND] = value

    def state_dict(self) -> Dict[str, Any]:
        """Returns the state of the inner optimizer. An optimizer without gradfold can load it,
        too."""
        return self._inner.state_dict()

    def load_state_dict(self, state: Dict[str, Any]) -> None:
        """Loads a state. All processes of the run must load the same one. In a loop over steps(),
        the number of the step stays."""
        step = self.round
        self._inner.load_state_dict(state)
        if self._in_step:
            self.round = step
        self._find_round()

    def __setstate__(self, state: Dict[str, Any]) -> None:
        """Changes the inner optimizer. Some programs clear its state in this way."""
        self._inner.__setstate__(state)

    def log(self, **scalars: float) -> None:
        """Shows up to 8 numbers of this process on the web page of the server, for example
        `log(loss=loss.item())`. They are sent with the next gradient."""
        self._scalars.add(scalars)

    def zero_grad(self, *arguments: Any, **keywords: Any) -> None:
        self._inner.zero_grad(*arguments, **keywords)

    def add_param_group(self, group: Dict[str, Any]) -> None:
        """Refused, because the other workers do not expect these parameters."""
        raise RuntimeError(
            "cannot add parameters to a wrapped optimizer. In this step, close the gradfold "
            "optimizer on all workers, add them to the inner one, and wrap it with another job "
            "name")

    def _one_step(self) -> Iterator[int]:
        """Yields the number of the step. A process that starts meanwhile repeats the whole step, so
        it gets the state of this moment."""
        self._training.begin_step()
        self._in_step = True
        try:
            yield self.round
        finally:
            self._in_step = False
            self._training.end_steps()

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, failure: Optional[type], *_: Any) -> None:
        self.close(complete=failure is None)


def whole_weight(weight: Any) -> int:
    """Refuses a weight that is no integer."""
    try:
        return operator.index(weight)
    except TypeError as error:
        raise TypeError(f"weight is {weight!r}, but must be a whole number, such as len(batch). "
                        "Multiply fractions by one number on all workers, as in "
                        "round(1000 * fraction)") from error


def _itself(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    return optimizer
