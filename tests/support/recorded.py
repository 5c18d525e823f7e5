"""Scripts for Trainer, Accelerate and Lightning that record the samples which they train on.

Each returns the number of its steps. Only that for Accelerate must mention gradfold."""

import importlib
import os
from pathlib import Path

import torch

SAMPLES = 48


class Model(torch.nn.Module):
    """before_batch: is called with the number of batches that this process has trained on"""

    def __init__(self, record=os.devnull, before_batch=lambda _: None):
        super().__init__()
        torch.manual_seed(0)
        self.body = torch.nn.Linear(1, 1)
        self._record, self._before_batch, self._batches = record, before_batch, 0

    def forward(self, labels):
        if self.training:
            self._before_batch(self._batches)
            self._batches += 1
            with open(self._record, "a", encoding="ascii") as file:
                file.write("".join(f"{label}\n" for label in labels.tolist()))
        return {"loss": (self.body(labels[:, None] / SAMPLES) - 9).square().mean()}


def samples_in(record):
    return [int(line) for line in Path(record).read_text("ascii").split()]


def samples():
    return [{"labels": label} for label in range(SAMPLES)]


def make_trainer(model, batch=2, accumulate=1, kind=None, data=None, callbacks=None, **options):
    import transformers

    defaults = {"num_train_epochs": 2, "save_strategy": "no", "use_cpu": True}
    args = transformers.TrainingArguments(
        f"out{os.environ.get('RANK', 0)}",  # no shared disk
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=accumulate,
        learning_rate=0.01,
        disable_tqdm=True,
        **defaults | options,
    )
    kind = kind or transformers.Trainer
    data = samples() if data is None else data
    return kind(model, args, train_dataset=data, eval_dataset=samples()[:4], callbacks=callbacks)


def with_trainer(model, every=None, **options):
    trainer = make_trainer(model, **options)
    if every:
        importlib.import_module("gradfold.transformers").resume(trainer, every)
    steps = trainer.train().global_step
    assert trainer.lr_scheduler.last_epoch and trainer.lr_scheduler.get_last_lr()[0] == 0
    return steps


def with_accelerate(model, every=None, batch=2, accumulate=1, data=None):
    import accelerate

    import gradfold.accelerate

    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulate)
    model, optimizer, batches = accelerator.prepare(
        model,
        torch.optim.SGD(model.parameters(), 0.01),
        loader(batch, data),
    )
    counter = {"steps": 0}
    for inputs in gradfold.accelerate.resume(accelerator, batches, counter, epochs=2, every=every):
        with accelerator.accumulate(model):
            accelerator.backward(model(**inputs)["loss"])
            optimizer.step(), optimizer.zero_grad()
        counter["steps"] += accelerator.sync_gradients
    return counter["steps"]


def make_lightning(model, package="pytorch_lightning", **options):
    """Returns a Trainer and a module."""
    lightning = importlib.import_module(package)

    class Module(lightning.LightningModule):
        def training_step(self, batch, _):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), self.lr, momentum=0.5)

    module = Module()
    module.model, module.lr = model, 0.01
    defaults = {
        "strategy": "ddp",
        "num_nodes": int(os.environ.get("WORLD_SIZE", 1)),
        "max_epochs": 2,
        "enable_checkpointing": False,
        "logger": False,
    }
    trainer = lightning.Trainer(
        accelerator="cpu",
        enable_progress_bar=False,
        enable_model_summary=False,
        **defaults | options,
    )
    return trainer, module


def loader(batch=2, data=None):
    """data: a stream, or None for the shuffled samples"""
    if data is not None:
        return torch.utils.data.DataLoader(data, batch)
    return torch.utils.data.DataLoader(samples(), batch, shuffle=True)


def with_lightning(model, every=None, batch=2, accumulate=1, ckpt_path=None, data=None, **options):
    if every:
        resume = importlib.import_module("gradfold.lightning").Resume(every)
        options["callbacks"] = [*options.get("callbacks", []), resume]
    trainer, module = make_lightning(model, accumulate_grad_batches=accumulate, **options)
    trainer.fit(module, loader(batch, data), ckpt_path=ckpt_path)
    return trainer.global_step
