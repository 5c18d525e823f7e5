"""Held weights with the arrays of PyTorch."""

import copy

import pytest

import gradfold
from gradfold import Node, Rows

torch = pytest.importorskip("torch")


def test_a_model_with_a_sparse_embedding_trains_like_pytorch(client, name):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(50, 4, sparse=True), torch.nn.Linear(4, 1))
    for parameter in model.parameters():
        parameter.data = torch.randint(-2, 3, parameter.shape).float()  # so nothing is rounded
    alone = copy.deepcopy(model)
    optimizer = torch.optim.SGD(alone.parameters(), 0.5)
    nodes = [Node(k, v.shape, rows=6 * (k == "0.weight")) for k, v in model.named_parameters()]
    job = client.create_job(name, nodes, 1, initial=model.state_dict())
    dense = {key: value for key, value in model.named_parameters() if key != "0.weight"}
    for _ in range(3):
        ids = torch.randint(0, 4, (2, 3), dtype=torch.int32) * 11
        pulled = client.pull(
            job, None, dense | {"0.weight": torch.empty(2, 3, 4)}, rows={"0.weight": ids}
        )
        model[0].weight.data[ids] = pulled["0.weight"]
        for trained in model, alone:
            trained.zero_grad()
            trained(ids).sum().backward()
        change = {key: -0.5 * value.grad for key, value in model.named_parameters()}
        client.push(job, None, 0, None, change, final=True)
        optimizer.step()
    model.load_state_dict(client.pull(job).arrays)
    assert all(map(torch.equal, model.parameters(), alone.parameters()))


def test_repeated_rows_of_a_sparse_tensor_are_not_rounded_before_the_push(client, name):
    job = client.create_job(name, [Node("t", (2, 1), rows=3)], 1, initial={})
    change = torch.sparse_coo_tensor(
        [[1, 1, 1]], [[2.0**30], [1], [-(2.0**30)]], (2, 1), check_invariants=True
    )
    _, pulled = client.push_pull(job, None, 0, None, {"t": change})
    assert torch.equal(pulled["t"], torch.tensor([[0.0], [1.0]]))


@pytest.mark.filterwarnings("ignore:Sparse CSR")
def test_each_sparse_layout_and_narrow_rows_are_added(client, name):
    change = torch.tensor([[0.0, 1, 2], [0, 0, 0], [3, 0, 0]])
    nodes = [Node("t", (3, 3), rows=3), Node("zero", (2,))]
    job = client.create_job(name, nodes, 1, initial={"t": change.bfloat16()})
    forms = change.to_sparse(), change.to_sparse(1), change.to_sparse_csr()
    for form in *forms, Rows(torch.arange(3), change.bfloat16()), (0 * change).to_sparse():
        client.push(job, None, 0, None, {"t": form}, final=True)
    pulled = client.pull(job)
    assert torch.equal(pulled["t"], 5 * change) and torch.equal(pulled["zero"], torch.zeros(2))
    with pytest.raises(gradfold.ShapeMismatch, match=r"expected \(3, 3\)"):
        client.push(job, None, 0, None, {"t": change[:2].to_sparse(1)}, final=True)


def test_the_refusal_of_a_state_dict_names_its_counters(client, name):
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.BatchNorm1d(2))
    state = model.state_dict()
    with pytest.raises(gradfold.InvalidArgument) as raised:
        client.create_job(name, state, 1, initial=state)
    assert "'0.num_batches_tracked', '1.num_batches_tracked'" in str(raised.value)
    advised = eval(str(raised.value).split("`initial`: ")[1], {"model": model})
    job = client.create_job(name, advised, 1, initial=advised)
    model.load_state_dict(client.pull(job).arrays)


def test_weights_of_bfloat16_are_refused(client, name):
    weights = {"w": torch.ones(2, dtype=torch.bfloat16)}
    with pytest.raises(gradfold.InvalidArgument, match="round small updates away"):
        client.create_job(name, weights, 1, initial=weights)


def test_without_a_table_the_refusal_of_a_sparse_tensor_names_the_ways_out(client, name):
    dense = torch.eye(2)
    job = client.create_job(name, {"w": dense}, 1)
    client.push(job, 0, 0, 0, {"w": dense})
    with pytest.raises(TypeError, match=r"table.*to_dense\(\).*torch.distributed"):
        client.push(job, 0, 0, 1, {"w": dense.to_sparse()})
    with pytest.raises(TypeError, match=r"table.*to_dense\(\).*torch.distributed"):
        client.create_job(name, {"w": dense.to_sparse()}, 1)
