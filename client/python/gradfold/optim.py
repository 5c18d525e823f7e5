"""Optimizers that run on the server: `create_job(..., initial=weights, optimizer=optim.Adam())`.

The arguments and their defaults are those of `torch.optim`, and the results agree within rounding.
A node or a row that no push of a round names keeps its weights and its state.
"""

from dataclasses import KW_ONLY, dataclass, fields

from gradfold._util.numbers import as_float

__all__ = ["SGD", "Adagrad", "Adam", "AdamW", "Add", "Optimizer", "Replace"]


@dataclass(frozen=True)
class Optimizer:
    """The base class. The server checks the numbers when it creates the job."""

    def __post_init__(self) -> None:
        for field in fields(self):
            value, what = getattr(self, field.name), f"{field.name} of {type(self).__name__}"
            if field.type is float:
                value = as_float(what, value)
            elif field.type is bool:
                value = bool(value)
            elif hasattr(value, "__len__") and len(value) == 2:
                value = tuple(as_float(what, number) for number in value)
            else:
                raise TypeError(f"{what} is {value!r}, but must be two numbers")
            object.__setattr__(self, field.name, value)


@dataclass(frozen=True)
class Add(Optimizer):
    """A push contains a change, which is added to the weights. This is the default."""


@dataclass(frozen=True)
class Replace(Optimizer):
    """A push contains new values. The node becomes the weighted mean of those of a round."""


@dataclass(frozen=True)
class SGD(Optimizer):
    """Stochastic gradient descent, as `torch.optim.SGD`."""

    lr: float = 1e-3
    momentum: float = 0.0
    _: KW_ONLY
    weight_decay: float = 0.0
    nesterov: bool = False


@dataclass(frozen=True)
class Adagrad(Optimizer):
    """Adagrad, as `torch.optim.Adagrad`.

    Attributes:
        rowwise: For tables: a row has one state, to which a step adds the mean of the row's squared
            gradients. This nearly halves the memory.
    """

    lr: float = 1e-2
    _: KW_ONLY
    weight_decay: float = 0.0
    initial_accumulator_value: float = 0.0
    eps: float = 1e-10
    rowwise: bool = False


@dataclass(frozen=True)
class Adam(Optimizer):
    """Adam, as `torch.optim.Adam`. All rows of a table share one step count."""

    lr: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0


@dataclass(frozen=True)
class AdamW(Optimizer):
    """Adam with decoupled weight decay, as `torch.optim.AdamW`."""

    lr: float = 1e-3
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 1e-2
