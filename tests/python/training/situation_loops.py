"""Runs a script of situations.py in a plain loop or in a Trainer. Each run is a new process."""

import os
import sys
import traceback
from unittest import mock

import situations
import torch
import transformers
from situations import ACCUMULATION, BATCH

import gradfold.transformers
from gradfold.torch import Steps

STEPS, FIRST_WORKER_STEPS = 10, 5


def _optimizer_of(script):
    return script.optimizer(list(script.model.parameters()))


def _without_steps(script, optimizer, loader):
    for step in range(STEPS):
        script.before_step(step)
        optimizer.zero_grad()
        for batch in loader:
            if not script.drops(batch):
                (script.model(**batch)["loss"] / ACCUMULATION).backward()
        optimizer.step()
        script.after_update(step)


def _in_own_loop(script, job, leaves, _):
    optimizer = _optimizer_of(script)
    script.scheduler(optimizer)
    loader = torch.utils.data.DataLoader(script.rows, BATCH, num_workers=script.loader_processes)
    if job is None:
        _without_steps(script, optimizer, loader)
        return
    state = script.state | {"optimizer": optimizer}
    steps = Steps(script.model, loader, ACCUMULATION, state, job=job)
    for step in steps.until(STEPS):
        script.before_step(step)
        for batch in steps.batches():
            if not script.drops(batch):
                script.backward(steps, script.model(**batch)["loss"])
        optimizer.step()
        script.after_update(step)
        if leaves and step + 1 == FIRST_WORKER_STEPS:
            steps.loop.leave()


def _in_trainer(script, job, leaves, folder):
    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            script.before_step(state.global_step)

        def on_substep_end(self, args, state, control, **_):
            script.after_substep()

        def on_step_end(self, args, state, control, **_):
            script.after_update(state.global_step - 1)
            control.should_training_stop |= leaves and state.global_step == FIRST_WORKER_STEPS

    class Trainer(transformers.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            if script.drops(inputs):  # as GLiNER does if the GPU is out of memory
                return torch.zeros(())
            script.before_batch(self)
            loss = super().training_step(model, inputs, num_items_in_batch)
            script.after_batch(self)
            return loss

    arguments = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=BATCH,
        max_steps=STEPS,
        train_sampling_strategy="sequential",
        dataloader_num_workers=script.loader_processes,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        **{"gradient_accumulation_steps": ACCUMULATION} | script.arguments,
    )
    trainer = Trainer(
        script.model,
        arguments,
        train_dataset=script.rows,
        callbacks=[Callback()],
        optimizers=(_optimizer_of(script), None),
    )
    if job is not None:
        gradfold.transformers.make_elastic(trainer, job)
    trainer.train()


LOOPS = {"steps": _in_own_loop, "trainer": _in_trainer}


def _no_trial(*_):
    return
    yield


# What replaces a check in a mutation test
STUBS = {"nothing": lambda *_: None, "false": lambda *_: False, "no trial": _no_trial}


def work(folder, address, job, role, loop, name, mutation):
    """Writes the files `log` and `result`. The result is the model's numbers, or an error's text.

    Args:
        role: "alone", "first" for a worker that leaves early, or "successor".
        mutation: None, or a function's path in gradfold and a key of STUBS.
    """
    with open(folder / "log", "w", encoding="utf-8") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    os.environ["GRADFOLD_SERVER"] = address
    torch.set_num_threads(1)
    torch.multiprocessing.set_start_method("fork", force=True)  # for the loader's processes
    if mutation:
        mock.patch(f"gradfold.{mutation[0]}", STUBS[mutation[1]]).start()
    script = situations.new_script(is_successor=role == "successor")
    situations.SITUATIONS[name][0](script)
    try:
        LOOPS[loop](script, job, role == "first", str(folder))
        script.after_training()
        tensors = [*script.model.parameters(), *script.model.buffers()]
        result = torch.cat([own.detach().to(torch.complex128).flatten() for own in tensors])
    except SystemExit:  # the first worker has left
        result = None
    except Exception as error:
        traceback.print_exc()
        result = str(error)
    torch.save(result, folder / "result")
