"""Notices a machine that has lost its GPU. Most scripts would then silently take the CPU.

A user who wants the CPU hides the GPUs with CUDA_VISIBLE_DEVICES. Then nothing is checked.
"""

import functools
import logging
import os
import socket

import torch

from gradfold._util import env
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# The values of env.GPUS: where launchers have found GPUs at their start
ON_THIS_MACHINE, ON_OTHER_MACHINES = "this machine", "other machines"
REMEDY = "Check `nvidia-smi` there. To train on the CPU, set CUDA_VISIBLE_DEVICES=''"


def count() -> int:
    """Returns the number of accelerators that PyTorch can use."""
    return torch.accelerator.device_count() if torch.accelerator.is_available() else 0


def are_hidden() -> bool:
    return os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


def require(reason: str) -> None:
    """Raises RuntimeError if PyTorch finds no GPU. `reason` tells why there should be one."""
    if not (are_hidden() or count()):
        raise RuntimeError(
            f"cannot train on {socket.gethostname()}: PyTorch finds no GPU there, although "
            f"{reason}. {REMEDY}"
        )


def check_present(asks_for_nccl: bool = False) -> None:
    """Raises RuntimeError in a worker whose machine should have a GPU, and has none."""
    found = os.environ.get(env.GPUS)
    if found == ON_THIS_MACHINE:
        require("it found one at the start of `gradfold run`")
    elif asks_for_nccl and found == ON_OTHER_MACHINES:
        require("the script asks for NCCL, and other machines have GPUs")
    elif asks_for_nccl and not (are_hidden() or count()):
        _warn_of_cpu()


@functools.cache  # once in a process
def _warn_of_cpu() -> None:
    logger.warning(
        "the script asks for NCCL, but PyTorch finds no GPU on %s. %s", socket.gethostname(), REMEDY
    )
