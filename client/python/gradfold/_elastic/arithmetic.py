"""Describes what the rounding and the random numbers of this process depend on."""

import os
import platform
import sys
from pathlib import Path
from typing import Any

from gradfold._arrays import leaves

# Variables with these prefixes choose the kernels of a processor, or how many threads share a sum.
_PREFIXES = ("OMP_", "MKL_", "OPENBLAS_", "ONEDNN_", "DNNL_", "NPY_", "XLA_")
_PROCESSOR_FIELDS = ("model name", "flags", "Features", "CPU part")
_LIBRARIES_WITH_DEVICES = ("cupy", "jax", "mlx.core", "tensorflow")


def _processor() -> list[str]:
    first = Path("/proc/cpuinfo").read_text().partition("\n\n")[0]
    return [line for line in first.splitlines() if line.startswith(_PROCESSOR_FIELDS)]


def _of_torch(torch: Any) -> tuple[list[object], bool]:
    backends = torch.backends
    facts = [backends.cpu.get_cpu_capability(), torch.get_num_threads(), backends.mkldnn.enabled]
    if torch.cuda.is_initialized():
        # The random numbers of a seed depend on the number of multiprocessors.
        gpu = torch.cuda.get_device_properties(torch.cuda.current_device())
        return [*facts, gpu.name, gpu.multi_processor_count], True
    if torch.accelerator.is_available() and not torch.cuda.is_available():
        return _unknown_device()
    return facts, False


def _unknown_device() -> tuple[list[object], bool]:
    """Makes this worker unlike any other."""
    return [os.urandom(16)], True


def _of_framework(gradient: Any) -> tuple[list[object], bool]:
    if leaves.is_instance(gradient, "jax", "Array"):
        devices = sorted((device.platform, device.device_kind) for device in gradient.devices())
        return [devices], any(kind != "cpu" for kind, _ in devices)
    is_of_torch = leaves.is_instance(gradient, "torch", "Tensor")
    if not is_of_torch and any(name in sys.modules for name in _LIBRARIES_WITH_DEVICES):
        return _unknown_device()
    return _of_torch(sys.modules["torch"]) if sys.modules.get("torch") else ([], False)


def hardware(gradient: Any, options: object) -> tuple[str, bool]:
    """Returns the fields `hardware` and `has_device` of gf_arithmetic.

    Call it after a micro-batch, when the program has chosen its device and its threads.

    Args:
        gradient: A leaf of the loop's `like`, which tells the framework.
        options: Further choices of the program that change its rounding.
    """
    variables = [item for item in sorted(os.environ.items()) if item[0].startswith(_PREFIXES)]
    machine = [platform.machine(), _processor(), len(os.sched_getaffinity(0)), variables]
    of_framework, has_device = _of_framework(gradient)
    return ascii([options, machine, of_framework]), has_device
