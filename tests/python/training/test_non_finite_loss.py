# Tests _trainer/non_finite_loss.py.
"""With logging_nan_inf_filter=False, the log shows what the plain Trainer's does."""

import math
import os

import pytest
from forkserver import fork
from server import SCALE

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import gradfold.transformers  # noqa: E402


class Model(torch.nn.Linear):
    def forward(self, inputs, extra):
        return {"loss": super().forward(inputs).square().mean() + extra.sum()}


def train(folder, address, extras, job, options):
    """`extras` are added to the losses of the two batches of the second step."""
    os.environ["GRADFOLD_SERVER"] = address
    transformers.set_seed(0)
    rows = [
        {"inputs": torch.randn(2), "extra": float(extra)} for extra in (0, 0, *extras, *[0] * 8)
    ]
    arguments = transformers.TrainingArguments(
        str(folder),
        num_train_epochs=1,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        logging_steps=1,
        logging_nan_inf_filter=False,
        train_sampling_strategy="sequential",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=rows)
    if job is not None:
        gradfold.transformers.make_elastic(trainer, job, **options)
    trainer.train()
    losses = [line["loss"] for line in trainer.state.log_history if "loss" in line]
    torch.save(losses, folder / "losses")


@pytest.fixture
def logged_losses(tmp_path, address):
    def run(extras, job=None, **options):
        process = fork(train, tmp_path, address, extras, job, options)
        process.join(60 * SCALE)
        process.kill()
        assert process.exitcode == 0
        return torch.load(tmp_path / "losses")

    return run


@pytest.mark.parametrize("extras", [(0, math.nan), (math.inf, 0), (0, -math.inf)])
def test_the_log_has_each_nan_and_infinity(logged_losses, name, extras):
    plain = logged_losses(extras)
    assert not math.isfinite(plain[1])
    for _ in range(2):  # the second worker loads the log from the job's result
        assert logged_losses(extras, name) == pytest.approx(plain, nan_ok=True)


def test_an_outer_step_logs_the_nan_of_a_local_step(logged_losses, name):
    losses = logged_losses((0, math.nan), name, local_steps=2, microbatches=2)
    assert losses and all(map(math.isnan, losses))
