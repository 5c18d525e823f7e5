"""Scripts with unusual data, callbacks and checkpoints, for test_trainer_lifecycle.py."""

import itertools
import multiprocessing
import os
import traceback

import datasets
import numpy as np
import torch
import transformers
from torch.nn.utils import parametrizations, prune

import gradfold.transformers

ROWS = np.random.default_rng(0).standard_normal((22, 5)).astype("f")  # 4 steps; the last is short
STEPS = 10
NOISE = np.random.default_rng()


class Model(torch.nn.Module):
    def __init__(self, seed=0, head_seed=0, scale=1.0, width=16):
        super().__init__()
        torch.manual_seed(seed)
        self.frozen, self.body = torch.nn.Linear(4, 4), torch.nn.Linear(4, width)
        torch.manual_seed(0)
        self.frozen.reset_parameters()
        self.frozen.requires_grad_(False).weight.mul_(scale)
        torch.manual_seed(head_seed)
        self.head = torch.nn.Linear(width, 1)

    def forward(self, x, labels):
        x = x if x.is_floating_point() else x / 1000
        return {"loss": (self.head(self.body(self.frozen(x)).tanh()) - labels).square().mean()}


def _row(index, noise=0.0):
    return {"x": torch.tensor(ROWS[index, :4]) + noise, "labels": torch.tensor(ROWS[index, 4:])}


class Rows:
    def __init__(self, noise=lambda: 0.0):
        self.noise, self.reads = noise, 0

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        self.reads += 1
        return _row(index, self.noise())


def _stream(seed):
    rows = datasets.Dataset.from_dict({"x": ROWS[:, :4], "labels": ROWS[:, 4:]})
    return rows.to_iterable_dataset(2).shuffle(seed=seed, buffer_size=5)


def _paired():
    first, second = np.random.RandomState(3), np.random.RandomState(3)
    return Rows(lambda: first.rand() - second.rand())


DATA = {
    "plain": Rows,
    "global generator": lambda: Rows(lambda: float(torch.rand(()))),
    "unseeded variable": lambda: Rows(lambda: NOISE.random()),
    "paired generators": _paired,
    "stream": lambda: _stream(0),
    "unseeded stream": lambda: _stream(None),
    "counter": lambda: Rows(itertools.count().__next__),
}


def _prune(model):
    prune.l1_unstructured(model.body, "weight", 0.5)


def _prune_rare_layer(model):
    """The first batch skips the layer, as it may skip an expert."""
    model.rare = torch.nn.Linear(4, 4)
    prune.l1_unstructured(model.rare, "weight", 0.5)

    def call_after_first_update(_, inputs):
        if not torch.equal(model.head.bias, first_bias):
            return inputs[0] + model.rare(inputs[0])

    first_bias = model.head.bias.detach().clone()
    model.body.register_forward_pre_hook(call_after_first_update)


def _with_array(write, reads_first=False, is_read=True):
    """Each forward pass calls write(model), which sets `model.array`, and adds that array."""

    def change(model):
        def add_array(_, __, output):
            before = model.array.clone()
            write(model)
            return output + (before if reads_first else model.array) if is_read else None

        model.array = model.body.bias.detach().clone()
        model.norm = torch.nn.BatchNorm1d(16)
        model.body.register_forward_hook(add_array)
        model.body.register_forward_hook(lambda _, __, output: output + model.norm(output) / 8)

    return change


def _assign(function):
    return lambda model: setattr(model, "array", function(model.array, model.body.bias.detach()))


def _average_after_warm_up(model):
    """The average is a plain copy until the fifth set of weights."""
    seen = vars(model).setdefault("seen_weights", set())
    seen.add(model.body.bias.sum().item())
    if len(seen) < 5:
        model.array.copy_(model.body.bias.data)
    else:
        model.array.lerp_(model.body.bias.data, 0.1)


def _fill_cache_after_update(model):
    if vars(model).get("cached_version") != model.body.bias._version:
        model.cached_version = model.body.bias._version
        model.array = model.body.bias.detach().clone()


DERIVED = {
    "pruning": _prune,
    "pruning of a rare layer": _prune_rare_layer,
    "weight_norm": lambda model: torch.nn.utils.weight_norm(model.body),
    "parametrized weight_norm": lambda model: parametrizations.weight_norm(model.body),
    "a new array": _with_array(_assign(lambda _, bias: bias.clone())),
    "an array in place": _with_array(lambda model: model.array.data.copy_(model.body.bias)),
    "a cache": _with_array(_fill_cache_after_update),
    "a view": _with_array(_assign(lambda _, bias: bias[:])),
}
WITH_HISTORY = {
    "an average": _with_array(_assign(lambda old, bias: (old + bias) / 2)),
    "a rounded average": _with_array(_assign(lambda old, bias: 0.9 * old + 0.1 * bias)),
    "an average in place": _with_array(lambda model: model.array.lerp_(model.body.bias.data, 0.1)),
    "an unread average": _with_array(_assign(lambda old, bias: (old + bias) / 2), is_read=False),
    "the last batch's copy": _with_array(_assign(lambda _, bias: bias.clone()), reads_first=True),
    "an average after a warm-up": _with_array(_average_after_warm_up),
    "a maximum": _with_array(_assign(lambda old, bias: torch.where(old > bias, old, bias))),
    "spectral_norm": lambda model: torch.nn.utils.spectral_norm(model.body),
    "parametrized spectral_norm": lambda model: parametrizations.spectral_norm(model.body),
}


class Stop(transformers.TrainerCallback):
    def __init__(self, event, step, flags=("should_training_stop",)):
        def stop(args, state, control, **_):
            if state.global_step == step:
                vars(control).update(dict.fromkeys(flags, True))

        setattr(self, event, stop)


class SharedStop(Stop, transformers.trainer_callback.ExportableState):
    def state(self):
        return {"args": {}, "attributes": {}}


class _Watch(transformers.TrainerCallback):
    """Also changes the weights between epochs, which no worker may do twice."""

    def __init__(self, interrupts_at):
        self.epoch_ends, self.steps, self._interrupts_at = [], [], interrupts_at

    def on_step_begin(self, args, state, control, **_):
        self.steps.append(state.global_step)
        if state.global_step == self._interrupts_at:
            self._interrupts_at = None
            raise KeyboardInterrupt

    def on_epoch_end(self, args, state, control, model, **_):
        self.epoch_ends.append(state.global_step)
        model.head.bias.data *= 0.5


def _row_with_nan():
    rows = [_row(index) for index in range(len(ROWS))]
    rows[13]["x"][0] = float("nan")
    return rows


DATA["a row with a NaN"] = _row_with_nan


class _DropNan(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, model, **_):
        if model.head.bias.grad.isnan().any():
            model.zero_grad()


class _Card(transformers.TrainerCallback):
    def on_log(self, args, state, control, card, **_):
        card.append(state.global_step)


def _wrap_events(trainer):
    """Gives the callbacks a further argument, as SetFit does. Returns the events of the wrapper."""
    handler, events = trainer.callback_handler, []

    def call_event(event, *args, **kwargs):
        events.append(event)
        return type(handler).call_event(handler, event, *args, card=[], **kwargs)

    trainer.add_callback(_Card())
    vars(handler).update(call_event=call_event)
    return events


def _collate_as_text(rows):
    """Without floating-point inputs, each worker reads all batches."""
    batch = transformers.default_data_collator(rows)
    return batch | {"x": (1000 * batch["x"]).long()}


def _train(job, data="plain", model=None, stop=None, resume=None, interrupts_at=None, **changes):
    non_finite, wraps_events = changes.pop("non_finite", None), changes.pop("wraps_events", False)
    collate = _collate_as_text if changes.pop("is_text", False) else None
    global NOISE
    NOISE = np.random.default_rng()  # a fork would inherit its parent's
    usual = {"max_steps": STEPS, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 3}
    usual |= {"learning_rate": 0.03, "eval_strategy": "steps", "eval_steps": 2, "logging_steps": 1}
    usual |= {"output_dir": "out", "save_strategy": "no", "report_to": [], "use_cpu": True}
    rows, watch = DATA[data](), _Watch(interrupts_at)
    model = Model(**model or {})
    for name in changes.pop("arrays", ()):
        (DERIVED | WITH_HISTORY)[name](model)
    trainer = transformers.Trainer(
        model,
        transformers.TrainingArguments(disable_tqdm=True, **usual | changes),
        data_collator=collate,
        train_dataset=rows,
        eval_dataset=Rows(rows.noise) if isinstance(rows, Rows) else Rows(),
        callbacks=[watch, _DropNan(), *([stop[0](*stop[1:])] if stop else [])],
    )
    events = _wrap_events(trainer) if wraps_events else []
    if job:
        gradfold.transformers.make_elastic(trainer, job, non_finite=non_finite)
    try:
        trainer.train(resume)
    except KeyboardInterrupt:
        trainer.train()
    weights = torch.cat([value.flatten() for value in model.state_dict().values()]).tolist()
    return {"weights": weights, "reads": getattr(rows, "reads", 0), "events": events, **vars(watch)}


def run(folder, variables, job, options):
    """Writes the files "log" and "result"."""
    os.chdir(folder)
    os.environ |= variables
    multiprocessing.set_start_method("fork", force=True)  # for the loader, as in a script
    torch.set_num_threads(1)
    with open("log", "w", encoding="utf-8") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    try:
        result = _train(job, **options)
    except Exception:
        result = {"error": traceback.format_exc()}
    torch.save(result, "result")
