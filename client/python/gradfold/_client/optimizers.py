"""Optimizers and the first values of tables, as the C library takes and describes them."""

import dataclasses
import operator
from dataclasses import dataclass
from typing import Any

from gradfold import optim
from gradfold._arrays.leaves import is_instance
from gradfold._client.arrays import unsigned
from gradfold._client.ffi import CData, ffi, lib
from gradfold._util.numbers import as_float

_CLASSES: dict[int, type[optim.Optimizer]] = {
    lib.GF_ADD: optim.Add,
    lib.GF_REPLACE: optim.Replace,
    lib.GF_SGD: optim.SGD,
    lib.GF_ADAGRAD: optim.Adagrad,
    lib.GF_ADAM: optim.Adam,
    lib.GF_ADAMW: optim.AdamW,
}


@dataclass(frozen=True)
class Uniform:
    """The first values of a table, which the server draws between `low` and `high`.

    Each value depends only on the seed, the name of the node, the id of the row and the column.
    """

    low: float
    high: float
    seed: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "low", as_float("low", self.low))
        object.__setattr__(self, "high", as_float("high", self.high))
        object.__setattr__(self, "seed", unsigned("seed", operator.index(self.seed), 64))


def _kind_of(optimizer: object, what: str) -> int:
    for kind, optimizer_class in _CLASSES.items():
        if isinstance(optimizer, optimizer_class):
            return kind
    given = repr(optimizer)
    if is_instance(optimizer, "torch.optim", "Optimizer"):
        given = f"PyTorch's {type(optimizer).__name__}, which cannot run on the server"
    names = ", ".join(optimizer_class.__name__ for optimizer_class in _CLASSES.values())
    raise TypeError(
        f"{what}: the optimizer is {given}. Use an instance of a class of gradfold.optim "
        f"({names}), such as gradfold.optim.AdamW(lr=1e-3)"
    )


def optimizer_to_c(optimizer: optim.Optimizer | None, what: str) -> CData:
    """Returns a new gf_optimizer, or NULL."""
    if optimizer is None:
        return ffi.NULL
    values: dict[str, Any] = {"kind": _kind_of(optimizer, what), **dataclasses.asdict(optimizer)}
    if "betas" in values:
        values["beta1"], values["beta2"] = values.pop("betas")
    return ffi.new("gf_optimizer *", values)


def optimizer_of(pointer: CData) -> optim.Optimizer | None:
    """Copies a gf_optimizer, which may be NULL."""
    if not pointer:
        return None
    optimizer_class = _CLASSES[pointer.kind]
    values = {
        name: (pointer.beta1, pointer.beta2) if name == "betas" else getattr(pointer, name)
        for name in (field.name for field in dataclasses.fields(optimizer_class))
    }
    return optimizer_class(**values)


def uniform_to_c(init: Uniform | None, what: str) -> CData:
    """Returns a new gf_uniform, or NULL."""
    if init is None:
        return ffi.NULL
    if not isinstance(init, Uniform):
        raise TypeError(
            f"{what}: init must be a gradfold.Uniform, not {type(init).__name__}. Pass other first "
            "values in `initial` of create_job()"
        )
    return ffi.new("gf_uniform *", dataclasses.asdict(init))


def uniform_of(pointer: CData) -> Uniform | None:
    """Copies a gf_uniform, which may be NULL."""
    return Uniform(pointer.low, pointer.high, pointer.seed) if pointer else None
