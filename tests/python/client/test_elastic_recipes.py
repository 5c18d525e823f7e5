"""The guide's recipes for PyTorch end with the same bits after a kill, and get no warning."""

import contextlib
import logging

import pytest
from pages import pasted

import gradfold

torch = pytest.importorskip("torch", minversion="2.9")
nn = torch.nn

RECIPES = {
    "half": pasted("docs/elastic.md", "GradScaler(device)", "python"),
    "gan": pasted("docs/elastic.md", "discriminator", "python"),
}


class Killed(Exception):
    pass


def run_recipe(job, client, kill_after):
    """Returns the names of the program. kill_after: losses that it computes; None: all."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    nets = {"generator": nn.Linear(4, 4), "discriminator": model}
    computed = []

    def loss_of(net, x):
        if len(computed) == kill_after:
            raise Killed
        computed.append(x)
        return (net(x).float() - 3 * x.sum(dim=1, keepdim=True)).square().mean()

    def batch(step, index):
        return [torch.randn(8, 4, generator=torch.Generator().manual_seed(step * 6 + index))]

    def adversarial_loss(x):
        return loss_of(model, nets["generator"](x))

    names = {"torch": torch, "gradfold": gradfold, "client": client, "device": "cpu"}
    names |= {"model": model, "nets": nets, "weights": list(model.parameters())}
    names |= {"batch": batch, "loss_of": loss_of}
    names["optimizer"] = torch.optim.Adam(model.parameters(), 0.01)
    names["optimizers"] = {key: torch.optim.Adam(net.parameters()) for key, net in nets.items()}
    names["losses"] = {
        "discriminator": adversarial_loss,
        "generator": lambda x: -adversarial_loss(x),
    }
    with contextlib.suppress(Killed):
        exec(RECIPES[job], names)
    return names


def bits(names):
    nets = names["nets"].values()
    return [weight.detach().numpy().tobytes() for net in nets for weight in net.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("job", RECIPES)
@pytest.mark.usefixtures("pushes_alone")
def test_a_recipe_has_the_same_bits_after_a_kill(client, caplog, job):
    untrained, calm = run_recipe(job, client, 0), run_recipe(job, client, None)
    client.delete_job(job)
    for kill_after in 9, 40, None:
        disturbed = run_recipe(job, client, kill_after)
    client.delete_job(job)
    assert bits(disturbed) == bits(calm) != bits(untrained)
    if job == "half":
        assert disturbed["scaler"].get_scale() == calm["scaler"].get_scale() < 2**16
    warnings = [record.message for record in caplog.records if record.levelno > logging.INFO]
    assert all("only saved copy" in line or "unsaved" in line for line in warnings)


def test_a_sparse_gradient_is_made_dense_and_a_sparse_state_is_refused(client, name):
    table = nn.Embedding(9, 2, sparse=True)
    with pytest.raises(TypeError, match=r"state\['rows'\].* sparse"):
        gradfold.ElasticLoop(client, name, {"rows": torch.eye(3).to_sparse()}, table.weight, 2)
    loop = gradfold.ElasticLoop(client, name, {"table": table}, [table.weight], 2)
    for _ in loop.steps(1):
        for index in loop.microbatches():
            rows = table(torch.tensor([3, 3, 7 + index]))
            loop.push(index, torch.autograd.grad(rows.sum(), table.weight), weight=torch.ones(()))
        assert loop.mean()[0][:, 0].tolist() == [0, 0, 0, 2, 0, 0, 0, 0.5, 0.5]


def test_a_layer_may_save_entries_that_it_does_not_load(client, name):
    """As the 4-bit layers of bitsandbytes 0.51 do with the scales of their blocks."""

    class Packed(nn.Linear):
        def __init__(self, scale):
            super().__init__(2, 2)
            self.scales, self.kind = torch.full((2,), scale), 4

        def _save_to_state_dict(self, destination, prefix, keep_vars):
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination[f"{prefix}weight.absmax"] = self.scales
            destination[f"{prefix}weight.kind"] = torch.tensor(self.kind)

    first, second, other = Packed(1.0), Packed(2.0), Packed(1.0)
    other.kind = 8
    for layer in first, second:
        gradfold.ElasticLoop(client, name, {"model": layer}, first.bias, 1)
    assert torch.equal(second.weight, first.weight) and second.scales.tolist() == [1, 1]
    with pytest.raises(ValueError, match=r"state\['model'\]: 'weight.kind' differs.* Frozen"):
        gradfold.ElasticLoop(client, name, {"model": other}, first.bias, 1)
