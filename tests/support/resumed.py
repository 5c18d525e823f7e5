"""Ordinary programs for several ranks, which add a line only to choose the interval."""

import os

import torch

# Each rank has 5 batches in an epoch. So an epoch has 3 steps, and the last has one batch.
SAMPLES, BATCH, ACCUMULATE, EPOCHS = 10, 2, 2, 3


class Model(torch.nn.Module):
    """fail: is called with the number of batches that this process has trained on"""

    def __init__(self, fail):
        super().__init__()
        torch.manual_seed(0)
        self.body = torch.nn.Sequential(
            torch.nn.Linear(4, 8),
            torch.nn.Dropout(0.3),
            torch.nn.Linear(8, 8),
            torch.nn.Linear(8, 1),
        )
        self.body[0].requires_grad_(False)
        self.fail, self._batches = fail, 0  # a public number would be part of the state

    def forward(self, x, labels):
        if self.training:
            self.fail(self._batches)
            self._batches += 1
        return {"loss": (self.body(x)[:, 0] - labels).square().mean()}


def samples():
    count = SAMPLES * int(os.environ["WORLD_SIZE"])
    rows = torch.randn(count, 4, generator=torch.Generator().manual_seed(1))
    return [{"x": x, "labels": x.sum()} for x in rows]


def with_trainer(model, every, own_checkpoints=False):
    import transformers

    import gradfold.transformers

    args = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        gradient_accumulation_steps=ACCUMULATE,
        learning_rate=0.05,
        disable_tqdm=True,
        logging_steps=3,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        save_strategy="steps" if own_checkpoints else "no",
    )
    trainer = transformers.Trainer(model, args, train_dataset=samples(), eval_dataset=samples()[:4])
    if every:
        gradfold.transformers.resume(trainer, every)
    loss = trainer.train(own_checkpoints and os.path.isdir("out/checkpoint-2")).training_loss
    return loss, [row.get("loss", row.get("eval_loss")) for row in trainer.state.log_history[:7]]


def with_accelerate(model, every):
    import accelerate

    import gradfold.accelerate

    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATE)
    opt = torch.optim.AdamW(model.parameters(), 0.05)
    model, opt, schedule, loader = accelerator.prepare(
        model,
        opt,
        torch.optim.lr_scheduler.ExponentialLR(opt, 0.9),
        torch.utils.data.DataLoader(samples(), BATCH, shuffle=True),
    )
    sums = {"loss": 0.0}
    for batch in gradfold.accelerate.resume(accelerator, loader, sums, epochs=EPOCHS, every=every):
        with accelerator.accumulate(model):
            accelerator.backward(loss := model(**batch)["loss"])
            opt.step(), schedule.step(), opt.zero_grad()
        sums["loss"] += loss.item()
    return sums, next(iter(loader))["labels"].tolist()


def with_lightning(model, every):
    import pytorch_lightning as lightning

    import gradfold.lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.losses = model, []

        def training_step(self, batch, _):
            return self.model(**batch)["loss"]

        def validation_step(self, batch, _):
            self.log("loss", loss := self.model(**batch)["loss"], sync_dist=True)
            self.losses.append(loss.item())

        def configure_optimizers(self):
            opt = torch.optim.AdamW(self.parameters(), 0.05)
            return [opt], [torch.optim.lr_scheduler.ExponentialLR(opt, 0.5)]

        def on_save_checkpoint(self, checkpoint):
            checkpoint["losses"] = self.losses

        def on_load_checkpoint(self, checkpoint):
            self.losses = list(checkpoint["losses"])

    stopping, module = lightning.callbacks.EarlyStopping("loss", min_delta=9, patience=2), Module()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        max_epochs=EPOCHS + 1,
        logger=False,
        accumulate_grad_batches=ACCUMULATE,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[stopping, gradfold.lightning.Resume(every)] if every else [stopping],
    )
    trainer.fit(
        module,
        torch.utils.data.DataLoader(samples(), BATCH, shuffle=True),
        torch.utils.data.DataLoader(samples()[:4], BATCH),
    )
    assert trainer.current_epoch == EPOCHS
    return trainer.global_step, module.losses


def with_fsdp2(model, every):
    from torch.distributed.fsdp import fully_shard

    import gradfold.torch

    torch.distributed.init_process_group("gloo")
    fully_shard(model.body[2])
    fully_shard(model)
    opt = torch.optim.AdamW(model.parameters(), 0.05)
    torch.manual_seed(torch.distributed.get_rank())
    for _ in gradfold.torch.steps(15, model, opt, every=every):
        opt.zero_grad()
        model(x := torch.randn(BATCH, 4), x.sum(1))["loss"].backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        opt.step()
