"""The programs for PyTorch in a release's guides still train."""

import contextlib
import os
import re
import runpy
import textwrap

import pytest
from forkserver import fork
from harness import checked_server
from ports import reserve_port
from server import SCALE

pytest.importorskip("torch", minversion="2.9")

# What the excerpts leave to the reader. They follow the model and the data of docs/pytorch.md.
STEPS_SETUP = """
import copy, math
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from gradfold.torch import Steps
loader = DataLoader(dataset, batch_size=16, shuffle=True)
validation_loader = DataLoader(dataset, batch_size=512)
def evaluate(model):
    return float((model(points).argmax(1) == dataset.tensors[1]).float().mean())
"""
RECIPE_SETUP = """
import gradfold, torch
torch.manual_seed(0)
client, device = gradfold.connect(), "cpu"
model = torch.nn.Linear(4, 1)
weights = list(model.parameters())
optimizer = torch.optim.SGD(weights, lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
def batch(step, index):
    return [torch.randn(8, 4, generator=torch.Generator().manual_seed(step * 6 + index))]
def loss_of(net, x):
    return (net(x).float() - x.sum(dim=1, keepdim=True)).square().mean() / 4
nets = {"generator": torch.nn.Linear(4, 1), "discriminator": model}
optimizers = {name: torch.optim.SGD(net.parameters(), lr=0.4) for name, net in nets.items()}
losses = {name: lambda x, net=net: loss_of(net, x) for name, net in nets.items()}
"""
TRAINER_SETUP = """
import torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x.sum(dim=1, keepdim=True)).square().mean()}
transformers.set_seed(0)
model = Model(4, 1)
arguments = transformers.TrainingArguments(
    "out", max_steps=40, learning_rate=0.1, optim="sgd", max_grad_norm=0,
    gradient_accumulation_steps=2, use_cpu=True, report_to=[])
rows = [{"x": x} for x in torch.randn(64, 4)]
trainer = transformers.Trainer(model, arguments, train_dataset=rows)
"""
SHOW_ERROR = "print('error', float((model.weight.detach() - 1).abs().max()))"
LEARNED = 0.65  # an accuracy after three epochs; guessing has 0.5


def run_program(folder, number, variables):
    os.chdir(folder)
    os.environ.update(variables)
    with open(f"{number}.out", "w") as output, contextlib.redirect_stdout(output):
        runpy.run_path("program.py", run_name="__main__")


@pytest.fixture
def run(tmp_path):
    """Runs a program once for each dict of variables, and returns what the first one printed."""

    def run(program, each=({},)):
        (tmp_path / "program.py").write_text(f"import torch\ntorch.set_num_threads(1)\n{program}")
        common = {"GRADFOLD_SERVER": server.address, "GRADFOLD_JOB": "job"}
        processes = [fork(run_program, tmp_path, n, common | own) for n, own in enumerate(each)]
        for process in processes:
            process.join(120 * SCALE)
            process.kill()
        assert [process.exitcode for process in processes] == [0] * len(each)
        return (tmp_path / "0.out").read_text()

    with checked_server() as server:
        yield run


def last_number(said):
    return float(said.split()[-1])


def steps_program(printed, loop):
    plain = printed("docs/pytorch.md", "# train.py")
    return plain.partition("loader = ")[0] + STEPS_SETUP + loop + "\nprint(evaluate(model))"


def test_the_script_with_steps_lowers_its_loss(printed, run, tmp_path):
    loop = printed("docs/pytorch.md", "import Steps")
    plain = printed("docs/pytorch.md", "# train.py")
    said = run(re.sub(r"(?s)loader = .*optimizer.step\(\)\n", lambda _: loop, plain))
    first, *_, last = map(float, re.findall(r"step \d+: loss ([\d.]+)", said))
    assert last < 0.8 * first and (tmp_path / "model.pt").exists()


@pytest.mark.parametrize(
    "words", ["accuracy {evaluate(model)", "steps.map(", "AveragedModel", "GradScaler"]
)
@pytest.mark.sampled
def test_an_excerpt_with_steps_trains(printed, run, words):
    assert last_number(run(steps_program(printed, printed("docs/pytorch.md", words)))) > LEARNED


def test_steps_train_what_accelerate_has_prepared(printed, run):
    pytest.importorskip("accelerate")
    lines = printed("docs/pytorch.md", "accelerator.prepare", "diff").splitlines()
    setup = """
        from accelerate import Accelerator
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
        """
    loop = "\n".join(line[1:] for line in lines if not line.startswith("-"))
    assert last_number(run(steps_program(printed, textwrap.dedent(setup) + loop))) > LEARNED


@pytest.mark.parametrize("words", ["scheduler.step()", "GradScaler(device)", "discriminator"])
def test_a_recipe_for_the_elastic_loop_trains(printed, run, words):
    assert last_number(run(RECIPE_SETUP + printed("docs/recipes.md", words) + SHOW_ERROR)) < 0.4


@pytest.mark.parametrize("example", ["pytorch_loop", "pytorch_local_steps"])
def test_an_example_learns_the_digits(release, run, example):
    program = f"""
        import sys
        sys.path.insert(0, "{release}/client/examples")
        import {example}
        {example}.main()"""
    assert float(re.search(r"test accuracy ([\d.]+)", run(textwrap.dedent(program)))[1]) > 80


def test_a_trainer_becomes_elastic(printed, run):
    pytest.importorskip("transformers")
    ending = printed("docs/trainer.md", "make_elastic")
    assert last_number(run(TRAINER_SETUP + ending + SHOW_ERROR)) < 0.4


def test_the_backend_adds_exactly(printed, run):
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port()), "WORLD_SIZE": "3"}
    ranks = [group | {"RANK": str(rank)} for rank in range(3)]
    said = run(printed("docs/torch-distributed.md", "all_reduce"), ranks)
    assert said == printed("docs/torch-distributed.md", "tensor(", "text")
