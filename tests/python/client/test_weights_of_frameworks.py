"""Held weights with the arrays of PyTorch."""

import copy

import pytest

import gradfold
from gradfold import Node, Rows, optim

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


# -- Optimizers and raw ids --


@pytest.mark.parametrize("dtype, tolerance", [(torch.float32, 2e-5), (torch.float64, 1e-12)])
@pytest.mark.parametrize(
    "kind, options",
    [
        *((kind, {}) for kind in ("SGD", "Adagrad", "Adam", "AdamW")),
        ("SGD", {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1}),
        ("SGD", {"lr": 0.1, "momentum": 0.5, "nesterov": True}),
        ("Adagrad", {"lr": 0.1, "weight_decay": 0.1, "initial_accumulator_value": 2, "eps": 0.1}),
        ("Adam", {"lr": 0.1, "betas": (0.3, 0.9), "eps": 0.1, "weight_decay": 0.1}),
        ("AdamW", {"lr": 0.1, "betas": (0.0, 0.5), "eps": 0.1, "weight_decay": 0.5}),
    ],
)
def test_an_optimizer_agrees_with_that_of_pytorch(client, name, kind, options, dtype, tolerance):
    torch.manual_seed(0)
    weights = {key: torch.randn(3, 5, dtype=dtype) for key in ("usual", "rare", "table")}
    ids, node_dtype = torch.tensor([-9, 0, 2**40]), weights["usual"].numpy().dtype
    nodes = [Node(key, (None if key == "table" else 3, 5), node_dtype) for key in weights]
    initial = weights | {"table": Rows(ids, weights["table"])}
    job = client.create_job(
        name, nodes, 2, initial=initial, optimizer=getattr(optim, kind)(**options)
    )
    plain = getattr(torch.optim, kind)(weights.values(), **options)
    for step in range(1, 13):
        lr = None
        if step > 6:
            lr = torch.tensor(0.5 / step, dtype=torch.float64)
            plain.param_groups[0]["lr"] = lr.item()
        plain.zero_grad()
        for worker, samples in enumerate([1, 3]):
            gradients = {key: torch.randn_like(weight) for key, weight in weights.items()}
            if worker == 1 or step % 3 == 0:
                del gradients["rare"]
            for key, gradient in gradients.items():
                before = weights[key].grad
                weights[key].grad = gradient * samples / 4 + (0 if before is None else before)
            gradients["table"] = Rows(ids, gradients["table"])
            client.push(job, step, worker, 0, gradients, final=True, weight=samples, lr=lr)
        plain.step()
    pulled = client.pull(job).arrays
    pulled["table"] = pulled["table"].values
    torch.testing.assert_close(pulled, weights, rtol=0, atol=tolerance)


def test_rowwise_adagrad_divides_by_the_root_of_the_mean_squares(client, name):
    torch.manual_seed(0)
    node = Node("t", (None, 20), optimizer=optim.Adagrad(0.1, rowwise=True))
    job = client.create_job(name, [node], 1, initial={})
    gradients = torch.randn(5, 20)
    for gradient in gradients:
        client.push(job, None, 0, None, {"t": Rows(3, gradient)}, final=True)
    roots = gradients.square().mean(1, keepdim=True).cumsum(0).sqrt()
    expected = -0.1 * (gradients / roots).sum(0)
    torch.testing.assert_close(client.pull(job, rows={"t": 3})["t"], expected)


def test_an_optimizer_of_pytorch_is_refused_with_the_remedy(client, name):
    weights = {"w": torch.zeros(1)}
    with pytest.raises(TypeError, match=r"PyTorch's AdamW.*gradfold\.optim"):
        client.create_job(
            name, weights, 1, initial=weights, optimizer=torch.optim.AdamW(weights.values())
        )


def test_raw_ids_can_be_unsigned_tensors_or_the_indices_of_a_sparse_gradient(client, name):
    job = client.create_job(name, [Node("t", (None, 2))], 1, initial={})
    embedding = torch.nn.Embedding(100, 2, sparse=True)
    embedding(torch.tensor([99, 4, 99])).sum().backward()
    client.push(job, None, 0, None, {"t": embedding.weight.grad}, final=True)
    hashes = torch.tensor([2**64 - 1], dtype=torch.uint64)
    _, pulled = client.push_pull(job, None, 0, None, {"t": Rows(hashes, torch.full((1, 2), 5.0))})
    assert pulled["t"].ids.tolist() == [-1, 4, 99]
    assert torch.equal(pulled["t"].values[:, 0], torch.tensor([5.0, 1.0, 2.0]))


def test_weights_stay_tensors_after_another_client_has_enlarged_the_job(client, address, name):
    initial = {"t": Rows([1], torch.ones(1, 2))}
    client.create_job(name, [Node("t", (None, 2), capacity=1)], 1, initial=initial)
    with gradfold.connect(address) as other:
        other.create_job(name, [Node("t", (None, 2), capacity=2)], 1, initial={})
    job = client.describe(name)
    assert job.nodes[0].capacity == 2
    assert torch.equal(client.pull(job)["t"].values, torch.ones(1, 2))
