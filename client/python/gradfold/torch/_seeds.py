"""Random numbers that do not depend on which process draws them, or how often it was restarted."""

import hashlib
import random
from typing import Any, Dict, Iterable, Optional

import numpy as np
import torch


def seed(number: int) -> None:
    """Seeds PyTorch, also on GPUs that are in use. torch.manual_seed() takes 50 times as long."""
    torch.default_generator.manual_seed(number)
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.manual_seed_all(number)


def seed_everything(number: int) -> None:
    """Seeds PyTorch, NumPy and Python with 32 bits."""
    seed(number)
    np.random.seed(number)
    random.seed(number)


class Seeds:
    """Derives a seed for each step from the seed that the program has set.

    number: of this training in the process, because two at a time need other random numbers"""

    # All trainings of a process share these two, because PyTorch has one generator for the process.
    _derived = -1  # the last seed that begin() has set
    _program = 0   # the last seed that the program has set

    def __init__(self, number: int):
        self._number = number

    def begin(self, *place: int, common: Optional[int] = None) -> None:
        """Begins the random numbers of a place, such as a step.

        common: a seed that is used instead of the program's, so that all workers draw the same"""
        found = torch.default_generator.initial_seed()
        if found != Seeds._derived:  # the program has set a new seed
            Seeds._program = found
        text = repr((self._number, Seeds._program if common is None else common, common is None,
                     place)).encode()
        digest = hashlib.blake2b(text, digest_size=7).digest()
        Seeds._derived = int.from_bytes(digest, "little")
        seed(Seeds._derived)


class Shuffles:
    """Lets the order of the data depend on the epoch, and not on the epochs that were skipped."""

    def __init__(self) -> None:
        self._first: Dict[torch.Generator, int] = {}  # the seeds of the loaders' own generators

    def begin(self, epoch: int, loaders: Iterable[Any]) -> None:
        Seeds(-1).begin(epoch)
        parts = list(loaders)
        for part in parts:  # the list grows
            if isinstance(part, torch.Generator):
                first = self._first.setdefault(part, part.initial_seed())
                part.manual_seed((first + epoch * 1_000_003) % 2**64)
            parts += [getattr(part, name) for name in ("generator", "sampler", "batch_sampler")
                      if hasattr(part, name)]
