"""Finds the GPUs of this machine, and the variables that show a process only one of them."""

import itertools
import logging
import os
import re
import subprocess
import sys

logger = logging.getLogger(__name__)

_CUDA, _HIP, _ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
_ASK_PYTORCH = """import torch
print(bool(torch.version.hip), torch.cuda.device_count() if torch.cuda.is_available() else 0)"""
_NAME = re.compile(r"\d+|(GPU|MIG)-.+")  # CUDA ignores a list from its first other entry on
_LISTING_SECONDS = 60


def _ask_pytorch() -> tuple[bool, int]:
    """Returns whether PyTorch is a build for AMD, and the number of GPUs that it sees.

    Asks another process, so that this one keeps neither PyTorch nor the driver in memory.
    """
    result = subprocess.run(
        [sys.executable, "-c", _ASK_PYTORCH], capture_output=True, text=True, errors="replace"
    )
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        logger.warning("cannot count the GPUs, so one worker starts: %s", reason)
        return False, 0
    is_amd, count = result.stdout.split()[-2:]
    return is_amd == "True", int(count)


def _installed_nvidia_devices() -> list[str]:
    """Returns the UUIDs of all MIG instances, and of the GPUs that have none."""
    try:
        listing = subprocess.run(
            ["nvidia-smi", "-L"], capture_output=True, errors="replace", timeout=_LISTING_SECONDS
        ).stdout
    except OSError, subprocess.TimeoutExpired:
        return []
    uuids = re.findall(r"\(UUID: ((?:GPU|MIG)-[^)]+)\)", listing)
    return [  # the instances of a GPU follow it in the listing
        uuid
        for uuid, following in zip(uuids, [*uuids[1:], ""])
        if _is_mig(uuid) or not _is_mig(following)
    ]


def _is_mig(name: str) -> bool:
    return name.startswith("MIG-")


def _names(is_amd: bool, count: int) -> list[str]:
    """A process sees only some of the MIG instances, so PyTorch's count does not limit those."""
    visible = os.environ.get(_HIP if is_amd and _HIP in os.environ else _CUDA)
    listed = [name.strip() for name in visible.split(",")] if visible else []
    if not is_amd:
        candidates = list(
            itertools.takewhile(_NAME.fullmatch, listed or _installed_nvidia_devices())
        )
        if any(map(_is_mig, candidates)):
            return candidates
    return listed[:count] or [str(number) for number in range(count)]


def variables_of_each() -> dict[str, dict[str, str]]:
    """Returns for the name of each visible GPU the variables that give a worker only that GPU.

    On AMD, ROCR_VISIBLE_DEVICES stays, and the names are numbers within its list. If it is set,
    PyTorch's count obeys HIP_VISIBLE_DEVICES, but not CUDA_VISIBLE_DEVICES. Slurm may also set it
    for NVIDIA's GPUs, so it does not tell the vendor.
    """
    if os.environ.get(_CUDA) == "" and not os.environ.get(_HIP):
        return {}
    is_amd, count = _ask_pytorch()
    if count == 0:
        return {}
    needs_hip = _HIP in os.environ or (is_amd and _ROCR in os.environ)
    variables = [_CUDA, _HIP] if needs_hip else [_CUDA]
    return {name: dict.fromkeys(variables, name) for name in _names(is_amd, count)}
