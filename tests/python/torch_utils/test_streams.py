"""Copies between a stand-in GPU and the host."""

import fakecuda
import gpus
from gpus import DEVICE, torch

from gradfold._checkpoint import replication
from gradfold._checkpoint.serialization import to_blobs
from gradfold._torch_utils import streams


def to_the_host():
    device = torch.device(DEVICE, 0)
    hosts = streams.host_empty((3, 999), torch.float32, device)
    freed, changed = torch.zeros(999).to(device), torch.zeros(999).to(device)
    with fakecuda.counting() as count:
        streams.to_host([(hosts[0], freed.add_(1))])
        del freed
        torch.empty(999, device=device)  # would get the freed memory
        copy = streams.to_host([(hosts[1], changed.add_(2)), (hosts[2], torch.full((999,), 3.0))])
        copy.precede()
        changed.zero_()
        streams.started([device]).wait()
        copy.wait()
        seen = hosts.mean(1).tolist()
    return seen, count.waits, count.pageable_bytes


def test_copies_wait_only_when_asked_and_have_no_race():
    assert gpus.call(to_the_host) == ([1, 2, 3], 2, 0)


def in_batches():
    streams._BATCH = replication.STAGING_BYTES = 4000
    sources = [torch.rand(2500), torch.rand(30, 50).t(), torch.rand(3).half(), torch.rand(0)]
    with fakecuda.counting() as count:
        there = [streams.upload(torch.empty_like(one, device=DEVICE), one) for one in sources]
        names = replication.names_of(to_blobs(there)[1:])
    return names == replication.names_of(to_blobs(sources)[1:]), count.waits, count.pageable_bytes


def test_any_memory_of_the_host_is_copied_in_batches():
    assert gpus.call(in_batches) == (True, 5, 0)
