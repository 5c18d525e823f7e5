"""What the checks know of a training script, and the search of the script's objects."""

import collections
import dataclasses
import types
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

Key = str | tuple[Hashable]  # the name of an attribute, or a tuple with the key of an item
Path = tuple[Key, ...]

# The fractions of a gradient by which kernels that are not deterministic can differ
ROUNDING, _ROUNDING_OF_16_BITS = 1e-3, 5e-2
# The objects of these packages have no weights, but many attributes.
_OPAQUE = (
    *("accelerate", "datasets", "gradfold", "logging", "pyarrow", "threading", "tokenizers"),
    *("torch.optim", "torch.utils", "tqdm", "wandb"),
)
_NO_CONTAINERS = (type, types.ModuleType, types.FunctionType, types.MethodType)


class Refusal(TypeError):
    """The workers cannot share the script's training."""


class Wording(NamedTuple):
    """The parts of a refusal that depend on the loop. Each remedy is a sentence."""

    beginning: str  # "cannot ..."
    owner: str  # precedes each path, such as "trainer."
    for_history: str  # a batch depends on earlier batches, or leaves something for later ones
    for_outside_array: str  # an update changes an array that is not in the state
    for_outside_weights: str  # the optimizer has weights that are not in the model
    for_changed_weights: str  # the set of trained weights has changed


@dataclasses.dataclass(frozen=True)
class Script:
    """A training script, whichever loop runs it.

    Attributes:
        model: The module whose weights the job trains.
        owner: An object that leads to further arrays, such as a Trainer with a teacher, or None.
        optimizers: As the script uses them, so a library may have wrapped them.
        state: Returns the tensors and objects that the job's checkpoints contain.
        skipped: Objects that are not searched, such as datasets.
        may_autocast: Batches may be computed in 16 bits although the weights have more.
        has_own_loop: The script writes its loop over the steps. Each worker then runs the lines at
            the beginning of each step, and gradfold does not know which lines are evaluations.
    """

    model: torch.nn.Module
    owner: object
    optimizers: Sequence[torch.optim.Optimizer]
    state: Callable[[], Iterable[object]]
    skipped: Sequence[object]
    may_autocast: bool
    has_own_loop: bool
    wording: Wording

    @property
    def rounding(self) -> float:
        """The relative difference of two results that kernels and devices can explain."""
        has_16_bits = any(weight.element_size() <= 2 for weight in self.model.parameters())
        return _ROUNDING_OF_16_BITS if has_16_bits or self.may_autocast else ROUNDING

    def refusal(self, reason: str, remedy: str) -> Refusal:
        return Refusal(f"{self.wording.beginning}: {reason}. {remedy}")

    def quoted(self, path: Path) -> str:
        """Returns a path as the user would write it, in quotes."""
        return f"'{self.wording.owner}{path_text(path)}'"

    def reachable(self) -> Iterator[tuple[Path, object]]:
        """Yields each object outside of the state that attributes and items lead to, once.

        The model and its objects come first.
        """
        excluded = [*self.state(), *self.skipped]  # alive until the end, so that ids stay unique
        seen = set(map(id, excluded)) - {id(self.model)}
        roots: list[tuple[Path, object]] = [(("model",), self.model), ((), self.owner)]
        for root in roots:
            queue = collections.deque([root])
            while queue:
                path, value = queue.popleft()
                if value is None or isinstance(value, (str, int, float)) or id(value) in seen:
                    continue
                seen.add(id(value))
                yield path, value
                queue.extend(((*path, key), child) for key, child in children_of(value).items())

    def follow(self, path: Path) -> object:
        """Returns what is now at a path that `reachable()` has yielded, or None."""
        value = self.owner
        if path[:1] == ("model",):
            value, path = self.model, path[1:]
        for key in path:
            value = children_of(value).get(key)
        return value


def children_of(value: object) -> dict[Key, object]:
    if isinstance(value, dict):
        return {(key,): child for key, child in list(value.items())}
    if isinstance(value, (list, tuple, collections.deque)):
        return {(index,): child for index, child in enumerate(value)}
    if isinstance(value, (torch.Tensor, np.ndarray, *_NO_CONTAINERS)):
        return {}
    if type(value).__module__.startswith(_OPAQUE):
        return {}
    attributes: dict[Key, object] = dict(getattr(value, "__dict__", {}))
    if isinstance(value, torch.nn.Module):
        attributes.pop("_modules", None)
        attributes.update(value.named_children())
    return attributes


def path_text(path: Path) -> str:
    """Returns a name such as "model.head.weight"."""
    parts = [part[0] if isinstance(part, tuple) else part for part in path]
    return ".".join(str(part) for part in parts if part not in ("_parameters", "_buffers"))
