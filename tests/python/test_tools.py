# Tests transformers.py, accelerate.py, lightning.py, _loop.py, _accumulation.py.
"""DiLoCo with Trainer, Accelerate and Lightning, with the real libraries.

The oracle is the same program without gradfold, in one process that has the batches of all."""

import glob
import importlib.util
import os
import re
import runpy
import sys
import threading
import types

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from machines import Failure, die, run_machines, the_one, weights_of  # noqa: E402

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("peft", "pytorch_lightning"))),
    reason="needs the libraries of requirements.txt")
PAGE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../client/python/TOOLS.md")
# An epoch has 5 batches. So its third step has only one.
BATCH, BATCHES, ACCUMULATE, EPOCHS, STEPS, CLIP = 2, 5, 2, 3, 9, 0.3
ROUNDS = {"sync_every": 4, "wire": "f32", "outer_momentum": 0.0, "min_workers": 2}


def base_model():
    import transformers
    torch.manual_seed(0)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
        num_attention_heads=2, initializer_range=0.3))


def samples(count, ragged):
    """ragged: the samples have different numbers of labels"""
    texts = torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(1))
    return [{"input_ids": text,
             "labels": text.masked_fill(torch.arange(8) < ragged * (i * i % 7), -100)}
            for i, text in enumerate(texts)]


def with_trainer(run):
    import transformers

    from gradfold.transformers import GradfoldCallback
    args = transformers.TrainingArguments(
        "out", use_cpu=True, per_device_train_batch_size=run.batch, num_train_epochs=run.epochs,
        gradient_accumulation_steps=ACCUMULATE, max_grad_norm=CLIP, disable_tqdm=True,
        train_sampling_strategy="random" if run.random else "sequential", logging_steps=1,
        eval_strategy="steps", eval_steps=2, save_strategy="steps" if run.saves else "no",
        save_steps=4)
    trainer = transformers.Trainer(run.model, args, train_dataset=run.data,
                                   eval_dataset=run.data[:2], optimizers=(run.opt, run.schedule))
    if run.options is not None:
        trainer.add_callback(GradfoldCallback(trainer, **run.options))
    assert trainer.train(run.resumes).global_step == STEPS


def accelerated(run):
    import accelerate
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATE)
    accelerator.scaler = run.scaler
    return accelerator


def accelerated_step(accelerator, model, opt, schedule, batch):
    with accelerator.accumulate(model):
        accelerator.backward(model(**batch).loss)
        if accelerator.sync_gradients and not accelerator.scaler:
            accelerator.clip_grad_norm_(model.parameters(), CLIP)
        opt.step()
        if accelerator.sync_gradients:
            schedule.step()
        opt.zero_grad()


def with_accelerate(run):
    import gradfold.accelerate
    accelerator = accelerated(run)
    model, opt, loader = accelerator.prepare(run.model, run.opt, run.loader)
    batches = (batch for _ in range(run.epochs) for batch in loader)
    if run.options is not None:
        batches = gradfold.accelerate.batches(accelerator, loader, epochs=run.epochs,
                                              stateful=[run.schedule], **run.options)
    for batch in batches:
        accelerated_step(accelerator, model, opt, run.schedule, batch)


def wrapped_by_hand(run):
    from gradfold.torch import DistributedOptimizer
    accelerator, opt = accelerated(run), run.opt
    if run.options["first"]:
        opt = DistributedOptimizer(opt, run.model, stateful=[run.schedule])
    model, opt, loader = accelerator.prepare(run.model, opt, run.loader)
    if not run.options["first"]:
        opt = DistributedOptimizer(opt, model, stateful=[run.schedule], accumulate=ACCUMULATE)
    for _ in range(run.epochs):
        for batch in loader:
            accelerated_step(accelerator, model, opt, run.schedule, batch)


def with_lightning(run):
    import pytorch_lightning as lightning

    from gradfold.lightning import GradfoldCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = run.model

        def training_step(self, batch, _):
            return self.model(**batch).loss

        def validation_step(self, batch, _):
            self.log("loss", self.model(**batch).loss)

        def configure_optimizers(self):
            return [run.opt], [{"scheduler": run.schedule, "interval": "step"}]

    callbacks = [] if run.options is None else [GradfoldCallback(**run.options)]
    if run.saves:
        callbacks.append(lightning.callbacks.ModelCheckpoint("out", every_n_train_steps=4))
    precision = run.scaler and lightning.plugins.MixedPrecision("16-mixed", "cuda", run.scaler)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=run.size, max_epochs=run.epochs, gradient_clip_val=CLIP,
        accumulate_grad_batches=ACCUMULATE, logger=False, enable_checkpointing=run.saves,
        enable_progress_bar=False, enable_model_summary=False, use_distributed_sampler=False,
        callbacks=callbacks, plugins=precision)
    loader = run.loader if run.size == 1 else torch.utils.data.DataLoader(
        run.data[int(os.environ["RANK"])::run.size], run.batch)
    trainer.fit(Module(), loader, torch.utils.data.DataLoader(run.data[:2]),
                ckpt_path=glob.glob("out/*")[0] if run.resumes else None)
    assert trainer.global_step == STEPS


def train(machine, again, tool, layout, options, random=False, dies=(), at=0, saves=False,
          moves=False, overflow=None, epochs=(EPOCHS, EPOCHS), momentum=0.9, generator=False):
    """layout: the processes of all machines; options: None for the oracle; random: with dropout and
    shuffled data; dies, at: machines and their last step; moves: to a new job after that"""
    import peft
    model = peft.get_peft_model(base_model(), peft.LoraConfig(
        r=2, lora_dropout=0.2 * random, task_type="CAUSAL_LM")).train()
    opt = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.2, momentum)
    schedule = torch.optim.lr_scheduler.LambdaLR(opt, lambda step: 1 - step / STEPS)

    def on_gradient(gradient):
        if machine in dies and schedule.last_epoch == at and not again:
            for thread in threading.enumerate():  # or the scheduler of the last round may be lost
                if thread.name.endswith("(_store)"):
                    thread.join()
            die()
        return gradient * torch.inf if (machine, schedule.last_epoch) == (0, overflow) else None

    opt.param_groups[0]["params"][0].register_hook(on_gradient)
    owners = [0 if options is None else i for i, size in enumerate(layout) for _ in range(size)]
    data = [sample for i, sample in enumerate(samples(len(owners) * BATCH * BATCHES,
                                                      tool is with_trainer))
            if owners[i % len(owners)] == machine]
    batch = BATCH * (len(owners) if options is None else 1)
    order = torch.Generator().manual_seed(1) if generator else None
    if moves and again:
        os.environ["GRADFOLD_JOB"] += "-moved"
    tool(types.SimpleNamespace(
        model=model, opt=opt, schedule=schedule, data=data, batch=batch, options=options,
        loader=torch.utils.data.DataLoader(data, batch, shuffle=random, generator=order),
        random=random,
        size=int(os.environ.get("WORLD_SIZE", 1)), epochs=epochs[machine], saves=saves,
        resumes=saves and again, scaler=None if overflow is None else torch.amp.GradScaler("cpu")))
    return weights_of(model)


@pytest.fixture
def weights(address, name):
    jobs = (f"{name}-{i}" for i in range(100))

    def run(tool, options, layout=(1, 1), **more):
        return the_one(run_machines(address, next(jobs), (1,) if options is None else layout, train,
                                    tool=tool, layout=layout, options=options, **more))
    return run


tools = pytest.mark.parametrize("tool", [with_trainer, with_accelerate, with_lightning])


@pytest.mark.parametrize("first", [True, False])
def test_accelerate_may_prepare_before_or_after_the_wrapping(weights, first):
    np.testing.assert_allclose(weights(wrapped_by_hand, {"first": first}),
                               weights(with_accelerate, None), atol=1e-5)


@pytest.mark.parametrize("tool", [with_accelerate, with_lightning])
def test_diloco_survives_a_step_that_a_scaler_skips(weights, tool):
    assert np.isfinite(weights(tool, ROUNDS, overflow=2)).all()


@tools
def test_diloco_loses_no_step_of_a_single_machine(weights, tool):
    """Dropout and the order of the data are those without gradfold, too."""
    alone = {**ROUNDS, "sync_every": 2, "min_workers": 1, "grace": 0}
    np.testing.assert_allclose(weights(tool, alone, (1,), random=True),
                               weights(tool, None, (1,), random=True), atol=1e-5)


@pytest.mark.training
@tools
def test_diloco_repeats_the_round_of_a_killed_machine(weights, tool):
    """The state of the inner optimizer is lost with the machine, so there is none here."""
    np.testing.assert_allclose(weights(tool, ROUNDS, (2, 1), momentum=0, dies=[0], at=5),
                               weights(tool, ROUNDS, (2, 1), momentum=0), atol=1e-5)


@pytest.mark.training
@pytest.mark.parametrize("tool", [with_trainer, with_lightning])
@pytest.mark.parametrize("dies", [[1], [0, 1]], ids=["the others go on", "the job is lost"])
def test_diloco_continues_from_a_checkpoint_of_the_library(weights, tool, dies):
    options = {**ROUNDS, "sync_every": 1}
    found = weights(tool, options, momentum=0, saves=True, dies=dies, at=7, moves=len(dies) == 2)
    np.testing.assert_allclose(found, weights(tool, options, momentum=0), atol=1e-5)


def test_another_number_of_steps_is_refused(weights):
    with pytest.raises(Failure, match="this worker plans [69] steps, and its job [69]"):
        weights(with_accelerate, ROUNDS, epochs=(3, 2))


@pytest.mark.training
@pytest.mark.parametrize("tool, generator", [
    (with_trainer, False), (with_accelerate, False), (with_accelerate, True),
    (with_lightning, True)])
def test_a_restarted_machine_has_the_same_dropout_and_order_of_data(weights, tool, generator):
    more = {"random": True, "generator": generator, "momentum": 0}
    np.testing.assert_allclose(weights(tool, ROUNDS, dies=[0], at=5, **more),
                               weights(tool, ROUNDS, **more), atol=1e-5)


def misused(run):
    import transformers

    from gradfold.accelerate import batches
    from gradfold.transformers import GradfoldCallback
    if run.options == "best":
        args = transformers.TrainingArguments("out", save_strategy="no",
                                              load_best_model_at_end=True)
        GradfoldCallback(transformers.Trainer(run.model, args), sync_every=2)
    if run.options == "every step":
        GradfoldCallback(None)
    accelerator = accelerated(run)
    *prepared, loader = accelerator.prepare(run.model, run.opt, run.schedule, run.loader)
    machines = int(os.environ["GRADFOLD_WORLD_SIZE"])
    for _ in range(2):
        for batch in batches(accelerator, loader, **{**ROUNDS, "min_workers": machines}):
            if run.options != "unused":
                accelerated_step(accelerator, *prepared, batch)


@pytest.mark.parametrize("how, layout, said", [
    ("best", (1,), "cannot use load_best_model_at_end"), ("twice", (1,), "pass `epochs`"),
    ("every step", (1,), "start the program with `gradfold run`"),
    ("unused", (1,), "use each batch"), ("sizes", (2, 1), "calls the scheduler [12] times")])
def test_misuse_is_refused(weights, how, layout, said):
    with pytest.raises(Failure, match=f"Error: .*{said}"):
        weights(misused, how, layout)


def program_of_the_page(machine, again, file):
    """Runs a program of the page. Only the downloads are replaced, by a small model."""
    import transformers
    transformers.AutoModelForCausalLM.from_pretrained = lambda *_, **__: base_model()
    transformers.AutoTokenizer.from_pretrained = lambda _: types.SimpleNamespace(
        encode=lambda text: [ord(character) % 32 for character in text])
    with open(PAGE, encoding="utf-8") as page:
        for text, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", page.read(), re.DOTALL):
            with open(name, "w", encoding="utf-8") as program:
                program.write(text)
    sys.path.insert(0, os.getcwd())
    import task
    before = weights_of(task.model)
    runpy.run_path(file)
    assert not np.array_equal(before, weights_of(task.model))
    return weights_of(task.model)


@pytest.mark.parametrize("tool", ["trainer", "accelerate", "lightning", "loop"])
def test_the_programs_of_the_page(address, name, tool):
    the_one(run_machines(address, name, (1, 1), program_of_the_page, file=f"with_{tool}.py"))
