# Tests _wrapper/embeddings.py, _wrapper/export.py.
"""ServerEmbeddings beside nn.Embedding in one process, and the served model beside the server."""

import copy
import subprocess
from unittest import mock

import pytest
from ranks import torch
from safetensors.torch import load_file
from test_server_optimizer import in_threads, wrap  # noqa: F401
from torch import nn
from torch.optim import SGD, Adagrad, AdamW

import gradfold
from gradfold.torch import ServerEmbeddings, ServerOptimizer, load_export

# ruff: noqa: F811

IDS = torch.tensor([-(2**63), -7, 0, 1, 10**15, 2**63 - 1])


class Clicks(nn.Module):
    def __init__(self, width=3, **options):
        super().__init__()
        self.tables = ServerEmbeddings({"user": width, "item": width}, **options)
        self.norm = nn.BatchNorm1d(width)
        self.first, self.tied = nn.Linear(width, width), nn.Linear(width, width)
        self.tied.weight = self.first.weight

    def forward(self, user, item):
        vectors = self.tables({"user": user, "item": item})
        again = self.tables({"user": user.flip(0)})["user"]
        hidden = self.first(vectors["user"] + again) * vectors["item"].sum(1)
        return (self.tied(self.norm(hidden)) - 1).square().mean()


class LocalTables(nn.Module):
    def __init__(self, first):
        super().__init__()
        self.rows = nn.ParameterDict({name: rows.detach() for name, rows in first.items()})

    def forward(self, ids):
        return {name: self.rows[name][torch.searchsorted(IDS, ids[name])] for name in ids}


def batch():
    return IDS[torch.randint(5, (4,))], IDS[torch.randint(5, (4, 2))]


@pytest.mark.parametrize("has_own_optimizer", [False, True])
def test_two_workers_equal_one_process(wrap, has_own_optimizer):
    torch.manual_seed(0)
    own = gradfold.optim.Adagrad(0.3) if has_own_optimizer else None
    models = [Clicks(optimizer=own, init=gradfold.Uniform(-1, 1)).eval() for _ in range(2)]
    optimizers = [
        wrap(model, Adagrad(model.parameters(), 0.1), worker=worker, world_size=2)
        for worker, model in enumerate(models)
    ]
    alone = copy.deepcopy(models[0])
    alone.tables = LocalTables(alone.tables({"user": IDS, "item": IDS}))
    dense = [weight for name, weight in alone.named_parameters() if "tables" not in name]
    tables = {"params": alone.tables.parameters(), "lr": 0.3 if own else 0.1}
    plain = Adagrad([{"params": dense}, tables], 0.1)

    def work(worker):
        models[worker](*batches[1 - worker]).backward()
        models[worker].zero_grad()  # discards these gradients
        for _ in range(2):
            (models[worker](*batches[worker]) / 2).backward()
        optimizers[worker].step()

    for _ in range(5):
        batches = batch(), batch()
        in_threads(work)
        plain.zero_grad()
        ((alone(*batches[0]) + alone(*batches[1])) / 2).backward()
        plain.step()
    all_ids = {"user": IDS, "item": IDS}
    torch.testing.assert_close(models[1].tables(all_ids), alone.tables(all_ids))
    torch.testing.assert_close(models[1].tied.state_dict(), alone.tied.state_dict())


def test_a_call_pulls_the_distinct_ids_once_and_stores_no_row(wrap, client, name):
    tables = ServerEmbeddings({"user": 2, "item": 3})
    optimizer = wrap(tables, client=client)
    with mock.patch.object(client, "pull", wraps=client.pull) as pull:
        vectors = tables({"user": torch.tensor([[5, 9], [5, 5]]), "item": torch.zeros(0).int()})
    [call] = pull.call_args_list
    assert call.kwargs["rows"]["user"].tolist() == [5, 9]
    assert (vectors["user"].shape, vectors["item"].shape) == ((2, 2, 2), (0, 3))
    tables({"item": torch.tensor([1])})  # an evaluation without no_grad()
    vectors["user"].sum().backward()
    optimizer.step()
    stored = client.describe(name).stored_rows
    assert (stored["user"], stored["item"], optimizer.steps) == (2, 0, 1)
    torch.testing.assert_close(tables({"user": [5]})["user"][0], vectors["user"][0, 0] - 3)


def test_a_penalty_on_all_parameters_brings_no_earlier_gradient_back(wrap):
    model = nn.Sequential(ServerEmbeddings({"user": 1}))
    optimizer, first = wrap(model), model({"user": [5]})["user"].item()
    for makes_step in True, False, True, True:
        vectors = model({"user": [5]})["user"]
        model.zero_grad()
        (vectors.sum() + sum(weight.square().sum() for weight in model.parameters())).backward()
        if makes_step:
            optimizer.step()
        else:
            model.zero_grad()
    assert model({"user": [5]})["user"].item() == pytest.approx(first - 3)


def test_a_backward_pass_that_leaves_out_the_rows_is_refused(wrap):
    model = nn.Sequential(ServerEmbeddings({"user": 1}))
    optimizer, first = wrap(model), model({"user": [5]})["user"].item()
    model({"user": [5]})["user"].sum().backward(inputs=list(model.parameters()))
    with pytest.raises(ValueError, match="table 'user'.*`inputs`"):
        optimizer.step()
    for _ in range(2):  # only the second gradient counts
        loss = model({"user": [5]})["user"].sum()
        model.zero_grad()
        torch.autograd.grad(loss, list(model.parameters()), retain_graph=True)
        loss.backward()
    optimizer.step()
    assert model({"user": [5]})["user"].item() == pytest.approx(first - 1)


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch.compile hides its own warning
def test_a_compiled_model_trains_its_tables(wrap, client, name):
    model = torch.compile(Clicks(), backend="eager")
    optimizer = wrap(model)
    model(IDS[:2], IDS[:4].view(2, 2)).backward()
    optimizer.step()
    assert client.describe(name).stored_rows["tables.item"] == 4


def test_a_further_job_begins_with_the_trained_rows(wrap, client, name):
    tables, ids = ServerEmbeddings({"user": 2, "unused": 1}), {"user": IDS}
    optimizer = wrap(tables)
    tables(ids)["user"][:3].sum().backward()
    optimizer.step()
    optimizer.finish()
    trained = tables(ids)
    ServerOptimizer(AdamW(tables.parameters()), tables, f"{name}-further", client=client)
    torch.testing.assert_close(tables(ids), trained)


def test_the_job_has_the_names_of_the_model_and_counts_only_its_tables(
    wrap, address, name, tmp_path
):
    def build():
        tables = ServerEmbeddings({"user/id é": 2}, capacity=100)
        return nn.ModuleDict({"tables": tables, "head/1": nn.Linear(2, 1)})

    def ctl(*words):
        return subprocess.check_output(["gradfoldctl", *words, "--server", address], text=True)

    def outputs_of(model):
        return model["head/1"](model["tables"]({"user/id é": IDS})["user/id é"])

    model = build()
    optimizer = wrap(model, SGD(model.parameters(), 0.1))
    outputs_of(model).sum().backward()
    optimizer.step()
    assert "; 6 of 100 rows in use" in ctl("status", name)
    for options in [], ["--weights-only"]:
        path = tmp_path / f"{len(options)}.safetensors"
        ctl("export", *options, name, path)
        load_export(served := build(), path)
        assert torch.equal(outputs_of(served), outputs_of(model))
    assert {"head/1.weight", "tables.user/id é.ids"} <= load_file(path).keys()


def test_misuse_is_refused(wrap):
    model = Clicks()
    with pytest.raises(RuntimeError, match="to ServerOptimizer or to load_export"):
        model(*batch())
    with pytest.raises(ValueError, match="they have no optimizer"):
        wrap(model, SGD(model.first.parameters()))
    optimizer, scaler = wrap(model), torch.amp.GradScaler("cpu")
    with pytest.raises(TypeError, match="must be integers"):
        model.tables({"user": torch.ones(1)})
    scaler.scale(model(*batch())).backward()
    with pytest.raises(ValueError, match="GradScaler with ServerEmbeddings"):
        scaler.step(optimizer)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("options", [[], ["--weights-only"]])
def test_an_export_is_served_with_the_bits_of_the_server(
    wrap, address, name, tmp_path, options, dtype
):
    init = gradfold.Uniform(-0.3, 0.7, seed=2**64 - 5)
    model, served = Clicks(init=init).to(dtype), Clicks(init=init if options else None).to(dtype)
    optimizer = wrap(model, AdamW(model.parameters(), 0.1))
    for _ in range(3):
        trained, items = batch()
        model(trained, items).backward()
        optimizer.step()
    optimizer.finish()
    path = tmp_path / "model.safetensors"
    subprocess.run(["gradfoldctl", "export", *options, name, path, "--server", address], check=True)
    load_export(served, path)
    ids = torch.cat([IDS, torch.randint(-(2**62), 2**62, (100,))])
    for call in (
        lambda m: m.tables({"user": ids, "item": ids}),
        lambda m: m.eval()(IDS, ids[:, None][:6]),
    ):
        torch.testing.assert_close(call(served), call(model), rtol=0, atol=0)
    assert served.tied.weight is served.first.weight

    with gradfold.connect(address) as client:  # a new job begins with the loaded rows
        ServerOptimizer(SGD(served.parameters()), served, f"{name}-further", client=client)
        torch.testing.assert_close(
            served.tables({"user": trained}), model.tables({"user": trained})
        )

    untied, smaller = Clicks(), Clicks()
    untied.tied = nn.Linear(3, 3)
    del smaller.norm
    for other, words in [
        (untied.requires_grad_(False), "it lacks 'tied.weight'"),
        (smaller, "the model lacks 'norm"),
        (Clicks(4), "has the shape"),
    ]:
        before = copy.deepcopy(other.state_dict())
        with pytest.raises(ValueError, match=words):
            load_export(other, path)
        torch.testing.assert_close(other.state_dict(), before)
