"""The devices that the backend refuses."""

import torch

RECORDING = ("lazy", "xla")  # types of devices that only record operations


def check_device(device: torch.device) -> None:
    """Raises TypeError for a device that only records operations. Its tensors have no addresses, by
    which gradfold tells them apart."""
    if device.type in RECORDING:
        raise TypeError(
            f"cannot use the device '{device.type}': its tensors have no memory that "
            "gradfold can read. Use a CPU or a GPU"
        )
