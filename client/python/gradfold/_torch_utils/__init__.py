"""Helpers for tensors, devices and streams, and all uses of private names of PyTorch.

`Steps`, a Trainer, local steps and a loop with tensors of a device all import this package before
their first step. So the import refuses a PyTorch that is too old for them.
"""

import torch  # noqa: F401

from _gradfold_startup import patches

patches.check_pytorch()
