"""A quorum needs little memory, and counts only final workers, also if the server is killed.

Tests server/core/rounds/admission.c with a real server. Sums of integers are the oracle.
"""

import random

import numpy as np
import pytest

import gradfold
import gradfold.testing

WORKERS, ELEMENTS = 40, 160_000
MODEL_BYTES = 2 * ELEMENTS * 4


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("workers, quorum, models", [(100, 99, 12), (1000, 10, 14)])
def test_a_job_with_a_quorum_fits_a_server_with_room_for_few_models(workers, quorum, models):
    model = {"weight": np.ones(1_000_000, np.float32)}
    with gradfold.testing.server(memory=str(models * 4_000_000 * 16 // 15)) as server:
        with gradfold.connect(server.address) as client:
            job = client.create_job("few", model, workers, quorum=quorum)
            for worker in range(quorum):
                client.push(job, 0, worker, 0, model, final=True)
            assert (client.pull(job, 0)["weight"] == quorum).all()


def play_round(server, client, job, number, quorum, layered_share, draw):
    """Returns the sums of the final workers. Some workers push each tensor by itself."""
    plans = {
        worker: ["a", "b"] if draw.random() < layered_share else ["ab"] for worker in range(WORKERS)
    }
    pushed = {worker: {} for worker in plans}
    finals = []
    while len(finals) < quorum:
        if draw.random() < 0.03:
            server.kill()
            server.start()
        worker = draw.choice([worker for worker, plan in plans.items() if plan])
        names = plans[worker].pop(0)
        values = np.random.default_rng(draw.getrandbits(32))
        tensors = {name: values.integers(-(2**23), 2**23, ELEMENTS) for name in names}
        floats = {name: tensor.astype(np.float32) for name, tensor in tensors.items()}
        client.push(job, number, worker, len(pushed[worker]), floats, final=not plans[worker])
        pushed[worker] |= tensors
        if not plans[worker]:
            finals.append(worker)
    return {name: sum(pushed[worker][name] for worker in finals) for name in "ab"}


# Each round has a share of workers with two pushes. The memory is in models.
@pytest.mark.parametrize(
    "layered_shares, memory",
    [((0, 0, 0), 14), ((0, 0.05, 1), 52), ((1, 0, 0.2), 52)],
    ids=["one push", "several pushes later", "several pushes at once"],
)
@pytest.mark.slow
@pytest.mark.ci
def test_random_rounds_with_kills_have_the_exact_sums(layered_shares, memory):
    seed = random.getrandbits(32)
    print("seed", seed)
    draw = random.Random(seed)
    quorum = draw.randrange(20, WORKERS)
    like = dict.fromkeys("ab", np.zeros(ELEMENTS, np.float32))
    with gradfold.testing.server(memory=str(memory * MODEL_BYTES)) as server:
        with gradfold.connect(server.address, shared_memory=draw.random() < 0.5) as client:
            job = client.create_job("random", like, WORKERS, quorum=quorum)
            for number, share in enumerate(layered_shares):
                expected = play_round(server, client, job, number, quorum, share, draw)
                sums = client.pull(job, number)
                for name, total in expected.items():
                    np.testing.assert_array_equal(sums[name], total.astype(np.float32))
