"""Gives all workers the same initial random seeds, so an unseeded split is the same on all.

Each generator is seeded when its library is imported, so every seed of the script comes later.
Forks of the worker stay unseeded: equal random numbers would be a silent mistake.
"""

import os
import random
from types import ModuleType

from _gradfold_startup.imports import after_import


def seed_libraries(text: str) -> None:
    """Seeds Python, NumPy and PyTorch in this process, with numbers that follow from the text."""
    source = random.Random(text)
    python_seed, numpy_seed, torch_seed = (source.getrandbits(32) for _ in range(3))
    process = os.getpid()

    def seed_numpy(module: ModuleType) -> None:
        if os.getpid() == process:  # NumPy imports this module on demand, maybe in each fork
            module.seed(numpy_seed)

    def seed_torch(module: ModuleType) -> None:
        if os.getpid() == process:
            module.manual_seed(torch_seed)

    random.seed(python_seed)
    after_import("numpy.random", seed_numpy)
    after_import("torch", seed_torch)
