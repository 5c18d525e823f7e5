"""Seeds the global generators, and finds, seeds and restores those that the data holds."""

import copy
import functools
import itertools
import operator
import random
from collections.abc import Callable, Hashable, Iterable, Iterator

import numpy as np
import torch
import xxhash

from gradfold._torch_utils import internals
from gradfold._training import references

RandomGenerator = torch.Generator | np.random.Generator | np.random.RandomState | random.Random
Restore = Callable[[], object]  # gives a generator an earlier state again


def seed_of(seed: int, *place: Hashable) -> int:
    """Derives the seed for a place in the training, such as ("batch", step, index)."""
    return xxhash.xxh32_intdigest(repr((seed, *place)).encode())


def seed_all(seed: int) -> None:
    """Seeds the global generators of Python, NumPy and PyTorch."""
    random.seed(seed)
    np.random.seed(seed)
    # torch.manual_seed() formats the stack for each kind of device that the process does not use,
    # which takes up to 0.3 ms in PyTorch 2.16.
    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.manual_seed_all(seed)
    elif torch.accelerator.is_available() and not internals.is_fork_of_cuda_process():
        torch.manual_seed(seed)


class GeneratorSearch:
    """The generators that `root` leads to, by their paths.

    A search is too slow for each batch, so this also notes what the searched objects contained.
    Global variables are not noted, and neither are rows of data, which are too many.
    """

    def __init__(self, root: object) -> None:
        self.generators: dict[references.Path, RandomGenerator] = {}
        self._contents: list[tuple[Iterable[object], list[object]]] = []
        ids_of_rows = set()
        for path, holder, value in references.search(root, references.GENERATORS):
            container, has_rows = getattr(value, "__dict__", None), False
            if isinstance(value, (dict, list, tuple)):
                container, has_rows = value, len(value) > references.SEARCHED_ITEMS
            if isinstance(value, references.GENERATORS):
                self.generators[path] = value
            elif id(holder) in ids_of_rows or has_rows:
                ids_of_rows.add(id(value))
            elif isinstance(container, (dict, list)):
                self._contents.append((container, references.items_of(container)))

    def is_outdated(self) -> bool:
        """A changed counter or a cached tensor does not count, because it holds no generator."""
        for container, earlier in self._contents:
            items = references.items_of(container)
            if len(items) == len(earlier) and all(map(operator.is_, items, earlier)):
                continue
            changes = (new for new, old in itertools.zip_longest(items, earlier) if new is not old)
            if any(new is not None and references.is_searched(new) for new in changes):
                return True
        return False


def held_generators(root: object) -> Iterator[tuple[object, RandomGenerator]]:
    """Yields each generator that `root` leads to, after the object that holds it."""
    for _, holder, value in references.search(root, references.GENERATORS):
        if isinstance(value, references.GENERATORS):
            yield holder, value


def state_key(generator: RandomGenerator) -> bytes | float:
    """Returns a value that is equal for generators in equal states."""
    if isinstance(generator, torch.Generator):
        return bytes(generator.get_state().numpy())
    return float(copy.deepcopy(generator).random())


def save_state(generator: RandomGenerator) -> Restore:
    if isinstance(generator, np.random.Generator):
        bits = generator.bit_generator
        return functools.partial(setattr, bits, "state", bits.state)
    if isinstance(generator, random.Random):
        return functools.partial(generator.setstate, generator.getstate())
    set_state: Callable[..., object] = generator.set_state  # PyTorch and NumPy use the same names
    return functools.partial(set_state, generator.get_state())


def set_seed(generator: RandomGenerator, seed: int) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    else:
        generator.seed(seed)


def lacks_seed(generator: np.random.Generator) -> bool:
    """Without a seed, NumPy takes 128 bits from the system."""
    entropy = getattr(generator.bit_generator.seed_seq, "entropy", 0)
    return isinstance(entropy, int) and entropy >= 2**64
