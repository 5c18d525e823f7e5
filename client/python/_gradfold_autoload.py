"""Runs at the end of each `import torch`, through the entry point torch.backends.

An error here would stop every program that uses PyTorch. So this file is outside the package, whose
import loads the C library, and it does nothing unless `gradfold run` has started the process.
"""

import os


def on_import_of_torch() -> None:
    if "GRADFOLD_ATTEMPT_ID" in os.environ:
        from gradfold import _worker

        _worker.prepare()
