# Tests streams.py.
"""Copies between a stand-in GPU and ordinary memory of the host."""

import ctypes
import struct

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


def download_lazy_signs():
    values = torch.complex(torch.tensor([1.0]), torch.tensor([2.0])).to(DEVICE)
    views = [values.conj(), values.conj().imag, values.conj().imag[0]]
    assert views[0].is_conj() and views[1].is_neg()
    staged, shown = streams.on_host(views), streams.Window().show(views)
    with streams.Download(views) as download:
        assert not list(download.add_tensor(0, views[2]))
        [[(_, address, size_bytes)]] = download.finish()
        streamed = struct.unpack("f", ctypes.string_at(address, size_bytes))
    return [copy.item() for copy in staged + shown], streamed


@pytest.mark.gpu
def test_a_download_keeps_a_lazy_sign():
    assert gpus.call(download_lazy_signs) == ([1 - 2j, -2, -2] * 2, (-2,))
