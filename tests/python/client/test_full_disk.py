"""What a worker and the operator are told while the state directory of the server is full."""

import contextlib
import resource

import numpy as np
import pytest
import server
from harness import die_with_the_tests
from small_disk import SmallDisk

import gradfold

FULL = "the state directory of the server is full"
LARGE = {"w": np.ones(2**18, np.float32)}
SMALL = {"w": np.ones(4, np.float32)}


@pytest.fixture(params=["tmpfs", "ext4"])
def disk(request):
    with contextlib.closing(SmallDisk(request.param, "32M")) as made:
        yield made


@pytest.fixture
def running(disk):
    """A server that sends heartbeats every 0.5 s."""
    with disk.enter(
        server.Server(
            "--state-dir", disk.state_dir, "--idle-timeout", "1s", preexec=die_with_the_tests
        )
    ) as started:
        yield started


@pytest.fixture
def client(running):
    with gradfold.connect(
        "{}:{}".format(*running.address), shared_memory=False, call_timeout=30 * server.SCALE
    ) as connected:
        yield connected


def expect_to_be_told(running, call):
    def timeout_says_why():
        with pytest.raises(gradfold.DeadlineExceeded) as raised:
            call(timeout=1)
        return FULL in str(raised.value)

    server.wait_until(timeout_says_why, "a timeout that names the state directory")
    assert "the state directory is full" in running.log()


@pytest.mark.slow
@pytest.mark.ci
def test_a_push_that_cannot_be_stored(disk, running, client):
    def step(**options):
        return client.push_pull("j", 0, worker=0, sequence=0, tensors=LARGE, **options)

    client.create_job("j", LARGE, world_size=1)
    disk.fill()
    expect_to_be_told(running, step)
    disk.free()
    step()
    assert (client.pull("j", 0)["w"] == 1).all()


@pytest.mark.slow
@pytest.mark.ci
def test_sums_that_cannot_be_stored(disk, running, client):
    client.create_job("j", LARGE, world_size=2, error_feedback=True)
    client.push("j", 0, 0, 0, LARGE, final=True)
    disk.fill()
    client.push("j", 0, 1, 0, {}, final=True)
    expect_to_be_told(running, lambda timeout: client.pull("j", 0, timeout=timeout))
    disk.free()
    assert (client.pull("j", 0)["w"] == 1).all()


@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="this Python has no prlimit()")
def test_a_reply_that_waits_for_the_log(running, client):
    """The log has kept some space. A limit of file sizes takes that away, too."""

    def push(**options):
        client.push("j", 0, 0, 0, SMALL, final=True, **options)

    client.create_job("j", SMALL, world_size=1)
    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.prlimit(running.process.pid, resource.RLIMIT_FSIZE, (4096, most))
    expect_to_be_told(running, push)
    resource.prlimit(running.process.pid, resource.RLIMIT_FSIZE, (most, most))
    push()
    assert (client.pull("j", 0)["w"] == 1).all()
