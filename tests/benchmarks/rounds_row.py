"""A row of tests/benchmarks/rounds: a model, and the way in which the workers exchange it.

A new setting is a field of `Row`. Its `choices` and its default are all that the parser needs.
"""

import argparse
import dataclasses
import math
import re
from typing import Any

Shape = tuple[int, ...]

_EQUAL_TENSORS = re.compile(r"([1-9]\d*)x([1-9]\d*)([KM]?)")
_HELD_WEIGHTS = re.compile(r"(all|[1-9]\d*)of([1-9]\d*)")
_HELD_WIDTH = 32
_UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20}
_FLOAT_BYTES = 4


def _resnet50_shapes() -> list[Shape]:
    shapes: list[Shape] = [(64, 3, 7, 7), (64,), (64,), (1000, 2048), (1000,)]
    inputs = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(blocks):
            kernels = [(width, inputs, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)]
            if block == 0:
                kernels.append((4 * width, inputs, 1, 1))
            for kernel in kernels:
                shapes += [kernel, kernel[:1], kernel[:1]]  # and the two vectors of BatchNorm
            inputs = 4 * width
    return shapes


def _lora_shapes() -> list[Shape]:
    """Rank 8 on the seven linear layers of each of the 32 blocks of SmolLM2-360M."""
    attention = [(960, 960), (960, 320), (960, 320), (960, 960)]
    perceptron = [(960, 2560), (960, 2560), (2560, 960)]
    shapes: list[Shape] = []
    for inputs, outputs in 32 * (attention + perceptron):
        shapes += [(8, inputs), (outputs, 8)]
    return shapes


_MODELS = {"lora": _lora_shapes(), "resnet50": _resnet50_shapes()}


def _choice(*choices: str) -> Any:
    return dataclasses.field(default=choices[0], metadata={"choices": choices})


@dataclasses.dataclass(frozen=True)
class Row:
    """The help of tests/benchmarks/rounds explains the fields."""

    model: str
    workers: int = 2
    pushes: int = 1
    client: str = _choice("numpy", "torch", "c", "buffer")
    path: str = _choice("local", "tcp", "tls")
    durability: str = _choice("server", "memory")
    calls: str = _choice("paired", "into", "separate", "async", "each")
    tree: str = _choice("flat", "nested")
    dtype: str = _choice("float32", "float16", "float64", "int32", "int64")
    reduction: str = _choice("sum", "mean")
    optimizer: str = _choice("add", "adagrad")
    tables: int = 1

    @classmethod
    def parse(cls, text: str) -> Row:
        try:
            return cls._parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"cannot read the row '{text}': {error}") from None

    @classmethod
    def _parse(cls, text: str) -> Row:
        model, *words = text.split(",")
        fields = {field.name: field for field in dataclasses.fields(cls)[1:]}
        settings: dict[str, Any] = {}
        for word in words:
            name, _, value = word.partition("=")
            if name not in fields:
                raise ValueError(f"the settings are {', '.join(fields)}")
            choices = fields[name].metadata.get("choices")
            if choices and value not in choices:
                raise ValueError(f"{name} must be one of {', '.join(choices)}")
            if not choices and not (value.isdecimal() and int(value) > 0):
                raise ValueError(f"{name} must be a number above 0")
            settings[name] = value if choices else int(value)
        row = cls(model, **settings)
        shapes = row.shapes()
        settings_of_sums = row.calls, row.tree, row.dtype, row.reduction
        is_plain = settings_of_sums == ("paired", "flat", "float32", "sum")
        if row.calls == "each" and row.tree == "nested":
            raise ValueError("calls=each needs a flat tree")
        if row.is_in_c and not (is_plain and len(set(shapes)) == 1):
            raise ValueError("workers in C make only paired sums of equal float32 tensors")
        if row.holds_weights and not (is_plain and (row.client, row.pushes) == ("numpy", 1)):
            raise ValueError("held weights have none of the settings for the calls of sums")
        if row.optimizer != "add" and not (row.holds_weights and row.step_rows):
            raise ValueError("an optimizer needs a table")
        if row.tables > 1 and row.optimizer == "add":
            raise ValueError("several tables need an optimizer")
        return row

    def __str__(self) -> str:
        values = [(field, getattr(self, field.name)) for field in dataclasses.fields(self)[1:]]
        words = [f"{field.name}={value}" for field, value in values if value != field.default]
        return ",".join([self.model, *words])

    @property
    def is_in_c(self) -> bool:
        return self.client in ("c", "buffer")

    @property
    def holds_weights(self) -> bool:
        return _HELD_WEIGHTS.fullmatch(self.model) is not None

    @property
    def step_rows(self) -> int:
        """The number of rows of a table that a step uses. 0: the held weights are dense."""
        rows = self.model.partition("of")[0]
        return 0 if rows == "all" else int(rows)

    def shapes(self) -> list[Shape]:
        if held := _HELD_WEIGHTS.fullmatch(self.model):
            return [
                (int(held[2]), _HELD_WIDTH if self.tables == 1 else _HELD_WIDTH // 2)
            ] * self.tables
        if self.model in _MODELS:
            return _MODELS[self.model]
        match = _EQUAL_TENSORS.fullmatch(self.model)
        if not match:
            raise ValueError(f"the model must be {', '.join(_MODELS)}, or like 300x4K or 8of100")
        tensor_bytes = int(match[2]) * _UNITS[match[3]]
        return [(math.ceil(tensor_bytes / _FLOAT_BYTES),)] * int(match[1])

    def model_bytes(self) -> int:
        return sum(map(math.prod, self.shapes())) * int(self.dtype[-2:]) // 8
