"""The limits are above what users bring, and a job that could never work is refused at once."""

import json
import subprocess
from pathlib import Path

import numpy as np
import pytest
import server

import gradfold
import gradfold.testing

MIB = 1 << 20


@pytest.mark.slow
@pytest.mark.ci
def test_each_tensor_of_a_large_adapter_has_its_own_push_and_pull(client, name):
    tensors = {f"layer{i}": np.full(4, i, np.float32) for i in range(3000)}
    job = client.create_job(name, tensors, world_size=2)
    operations = [
        client.push_pull_async(job, 0, 0, i, {key: array}, final=i == len(tensors) - 1, into=[key])
        for i, (key, array) in enumerate(tensors.items())
    ]
    client.push(job, 0, 1, 0, tensors, final=True)
    for operation, (key, array) in zip(operations, tensors.items()):
        assert np.array_equal(operation.wait()[1][key], 2 * array)


def test_a_node_above_the_size_of_a_push_is_refused_at_the_creation():
    with (
        gradfold.testing.server(max_body_bytes="1MiB") as own,
        gradfold.connect(own.address) as client,
    ):
        with pytest.raises(gradfold.TooLarge, match=r"'w' has 1048580 bytes.*MAX_BODY_BYTES"):
            client.create_job("large", {"w": np.ones(MIB // 4 + 1, np.float32)}, 1)
        assert client.jobs() == []
        fits = {"w": np.ones(MIB // 4, np.float32)}
        assert client.push_pull(client.create_job("fits", fits, 1), 0, 0, 0, fits)[1]["w"][0] == 1


def test_a_quorum_job_that_needs_several_pushes_gets_their_memory_or_is_refused():
    model = {name: np.ones(MIB // 4, np.float32) for name in "ab"}
    with gradfold.testing.server(max_body_bytes="1MiB", memory="48MiB") as own:
        with gradfold.connect(own.address) as client:
            with pytest.raises(gradfold.ResourceExhausted, match="cannot create"):
                client.create_job("many", model, world_size=40, quorum=39)
            client.create_job("few", model, world_size=16, quorum=15, grace=60)
        own.kill()
        own.start()
        with gradfold.connect(own.address) as client:
            with pytest.raises(gradfold.ResourceExhausted):
                client.create_job("rival", model, world_size=2, retain_rounds=2)
            for sequence, key in enumerate(model):
                for worker in range(16):
                    client.push("few", 0, worker, sequence, {key: model[key]}, final=sequence == 1)
            assert client.pull("few", 0)["a"][0] == 16


@pytest.mark.parametrize("scalar", ["train/loss", "val acc@1", 'größe "μ"'])
def test_a_scalar_has_any_printable_name(scalar):
    with server.Server() as own, gradfold.connect("{}:{}".format(*own.address)) as client:
        job = client.create_job("job", {"w": np.ones(1)}, 1)
        client.push_pull(job, 0, 0, 0, {"w": np.ones(1)}, scalars={scalar: 0.5})
        [round] = json.loads(own.http("/v1/jobs/job/rounds"))["rounds"]
    assert round["workers"][0]["scalars"] == {scalar: 0.5}


def test_a_job_without_an_end_does_not_break_the_status(client, address, name):
    weights = {"w": np.zeros(2, np.float32)}
    loop = gradfold.ElasticLoop(client, name, weights, weights, 1)
    for _ in loop.steps(2**64 - 2):
        status = [Path(server.binary()).with_name("gradfoldctl"), "status", f"--server={address}"]
        assert name in subprocess.check_output(status, text=True)
        break
