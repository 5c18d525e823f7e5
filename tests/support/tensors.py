"""Inputs and hashes with which tests compare trainings, on any device."""

import hashlib

import torch


def sha_of(tensors):
    """A hash of the values of tensors on any device."""
    values = (tensor.detach().cpu().double().contiguous().numpy() for tensor in tensors)
    return hashlib.sha256(b"".join(array.tobytes() for array in values)).hexdigest()[:16]


def batch(step, part, device, width=8):
    """An input of shape [16, width] that is equal in all processes and on all devices."""
    generator = torch.Generator().manual_seed(1000 * step + part)
    return torch.randn(16, width, generator=generator, device="cpu").to(device, non_blocking=True)
