# Tests _torch_utils/devices.py.
"""Devices whose tensors have no memory are refused."""

import pytest
import torch

from gradfold._torch_utils.devices import check_device


@pytest.mark.parametrize("kind", ["lazy", "xla"])
def test_a_device_that_only_records_operations_is_refused(kind):
    with pytest.raises(TypeError, match=f"cannot use the device '{kind}'"):
        check_device(torch.device(kind))


@pytest.mark.parametrize("kind", ["cpu", "cuda"])
def test_a_device_with_memory_is_accepted(kind):
    check_device(torch.device(kind))
