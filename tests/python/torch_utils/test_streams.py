# Tests streams.py.
"""Copies between a stand-in GPU and ordinary memory of the host."""

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch

from gradfold._torch_utils import streams


def there_and_back():
    streams.BUFFER_BYTES = 4096
    sources = [torch.rand(2500), torch.rand(30, 50).t(), torch.rand(3).half(), torch.rand(0)]
    there = [torch.empty_like(source, device=DEVICE) for source in sources]
    with fakecuda.counting() as count:
        with streams.Staging() as staging:
            for target, source in zip(there, sources):
                staging.copy(target, source)
        back = streams.on_host(there)
    assert all(map(torch.equal, back, sources))
    return count.pinned_peak, count.pageable_bytes, count.spinning_waits + count.stream_waits


@pytest.mark.slow
def test_tensors_of_any_size_and_stride_share_one_pinned_buffer():
    assert gpus.call(there_and_back) == (4096, 0, 0)
