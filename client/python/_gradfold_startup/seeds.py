"""Gives a rank the same initial random seeds in all attempts, so an unseeded split stays the same.

Each generator is seeded when its library is imported, so every seed of the script comes later.
Processes that the worker starts stay unseeded: equal random numbers would be a silent mistake.
"""

import os
import random

from _gradfold_startup.imports import after_import

VARIABLE = "GRADFOLD_RUN_SEED"  # a number that the launchers choose for each training run
_IS_USED = "GRADFOLD_RUN_SEED_USED"


def set_initial_seeds() -> None:
    if VARIABLE not in os.environ or _IS_USED in os.environ:
        return
    os.environ[_IS_USED] = "1"
    source = random.Random(f"{os.environ[VARIABLE]} {os.environ.get('RANK')}")
    python_seed, numpy_seed, torch_seed = (source.getrandbits(32) for _ in range(3))
    random.seed(python_seed)
    after_import("numpy.random", lambda module: module.seed(numpy_seed))
    after_import("torch", lambda module: module.manual_seed(torch_seed))


def pass_to_child() -> None:
    """The next Python that this process starts is the real worker, and gets the rank's seeds."""
    os.environ.pop(_IS_USED, None)
