# Tests _arrays/leaves.py, _arrays/addresses.py.
"""A tensor whose storage was freed or shrunk is refused, and its memory is never touched."""

import pytest

import gradfold
from gradfold import Node, Rows

torch = pytest.importorskip("torch")

VIEWS = {
    "whole": lambda: torch.ones(4, 4),
    "with an offset": lambda: torch.ones(5, 4)[1:],
    "transposed": lambda: torch.ones(4, 4).T,
}
FREED = "storage was freed or shrunk"


def shrunk(tensor, keeps_memory=False):
    storage = tensor.untyped_storage()
    storage.resize_(storage.nbytes() - 1 if keeps_memory else 0)
    return tensor


@pytest.mark.parametrize("keeps_memory", [False, True])
@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
def test_first_and_repeated_calls_refuse_it(client, name, view, keeps_memory):
    job = client.create_job(name, [Node("w", (4, 4))], 1)
    for round in range(3):
        bad = {"w": shrunk(view(), keeps_memory)}
        for push in client.push, client.push_async, client.push_pull:
            with pytest.raises(TypeError, match=f"cannot push to node 'w'.*{FREED}"):
                push(job, round, 0, 0, bad)
        with pytest.raises(TypeError, match=f"cannot pull node 'w'.*{FREED}"):
            client.pull(job, round, bad)
        _, pulled = client.push_pull(job, round, 0, 0, {"w": view()}, {"w": torch.empty(4, 4)})
        assert torch.equal(pulled["w"], torch.ones(4, 4))


def test_initial_rows_and_ids_refuse_it(client, name):
    nodes = [Node("t", (4, 2), rows=2)]
    with pytest.raises(TypeError, match=FREED):
        client.create_job(name, nodes, 1, initial={"t": shrunk(torch.ones(4, 2))})
    job = client.create_job(name, nodes, 1, initial={})
    sparse = torch.ones(4, 2).to_sparse()
    shrunk(sparse._values())
    for rows in (
        Rows([0], shrunk(torch.ones(1, 2))),
        Rows(shrunk(torch.arange(1)), [[1, 1]]),
        sparse,
    ):
        with pytest.raises(TypeError, match=FREED):
            client.push(job, None, 0, None, {"t": rows}, final=True)
    with pytest.raises(TypeError, match=FREED):
        client.pull(job, rows={"t": shrunk(torch.arange(1))})
    with pytest.raises(TypeError, match=FREED):
        client.pull(job, None, {"t": shrunk(torch.ones(1, 2))}, rows={"t": [0]})
    assert client.describe(job).version == 0


def test_it_can_describe_a_node_because_only_its_shape_is_read(client, name):
    job = client.create_job(name, {"w": shrunk(torch.ones(3)), "empty": torch.ones(0)}, 1)
    gradients = {"w": torch.ones(1).expand(3), "empty": shrunk(torch.ones(3)[3:])}
    assert client.push_pull(job, 0, 0, 0, gradients)[1]["w"].tolist() == [1, 1, 1]


def test_the_elastic_loop_refuses_it(client, name):
    like = {"w": shrunk(torch.ones(4))}
    with pytest.raises(TypeError, match=FREED):
        gradfold.ElasticLoop(client, name, like, like, 1)
    state = {"w": torch.zeros(4)}
    with gradfold.ElasticLoop(client, name, state, like, 1) as loop:
        for _ in loop.steps(1):
            for index in loop.microbatches():
                with pytest.raises(TypeError, match=f"cannot push gradients.*w.*{FREED}"):
                    loop.push(index, {"w": shrunk(torch.ones(4), keeps_memory=True)})
                loop.push(index, {"w": torch.ones(4)})
            state["w"] += loop.mean()["w"]
    assert state["w"].tolist() == [1, 1, 1, 1]
