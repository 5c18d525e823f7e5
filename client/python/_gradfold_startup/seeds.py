"""Gives a rank the same initial random seeds in all attempts, so an unseeded split stays the same.

Each generator is seeded when its library is imported, so every seed of the script comes later.
Processes that the worker starts stay unseeded: equal random numbers would be a silent mistake.
"""

import os
import random
import sys
from types import ModuleType

from _gradfold_startup import messages
from _gradfold_startup.imports import after_import

VARIABLE = "GRADFOLD_RUN_SEED"  # a number that the launchers choose for each training run
_IS_USED = "GRADFOLD_RUN_SEED_USED"


def set_initial_seeds() -> None:
    if VARIABLE not in os.environ or _IS_USED in os.environ:
        return
    os.environ[_IS_USED] = "1"
    # A shell script may run one training several times, to measure the variance.
    script = sys.orig_argv[-len(sys.argv)][:200]  # unlike sys.argv, this has the name of a module
    repetition = messages.count(messages.CountStarts(script))
    seed_libraries(f"{os.environ[VARIABLE]} {os.environ.get('RANK')} {repetition}")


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


def pass_to_child() -> None:
    """The next Python that this process starts is the real worker, and gets the rank's seeds."""
    os.environ.pop(_IS_USED, None)
