"""Small training scripts, and what `Steps` and the Trainer must do with each.

A *situation* changes an ordinary script. test_situations.py runs each in both loops: without
gradfold, with one worker, and with a worker that leaves and a successor in a new process.
"""

import copy
import dataclasses
import functools
import os
import types
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim import lr_scheduler, swa_utils

BATCH, ACCUMULATION = 4, 4
RATE = 0.02


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm = nn.Conv2d(3, 4, 3), nn.Identity()
        self.second, self.head = nn.Conv2d(4, 4, 3, bias=False), nn.Linear(16, 3)
        self.extra_loss = lambda hidden: 0

    def forward(self, images, labels):
        hidden = self.second(self.norm(self.first(images).tanh())).flatten(1)
        loss = nn.functional.cross_entropy(self.head(hidden), labels)
        return {"loss": loss + self.extra_loss(hidden)}


def _fused_adam(weights):
    """The Trainer's default."""
    return torch.optim.AdamW(weights, RATE, fused=True)


@dataclasses.dataclass
class Script:
    """One step is one epoch. `is_successor` is True for the worker that continues the job."""

    is_successor: bool
    model: Net
    rows: object
    optimizer: Callable = _fused_adam
    before_step: Callable[[int], object] = lambda step: None
    after_update: Callable[[int], object] = lambda step: None
    after_training: Callable[[], object] = lambda: None
    drops: Callable[[dict], bool] = lambda batch: False
    state: dict = dataclasses.field(default_factory=dict)  # only Steps has such an argument
    loader_processes: int = 0
    scheduler: Callable = lambda optimizer: None  # only in a script's own loop, as is the next one
    kept: object = None  # a variable that is not in the model
    backward: Callable = lambda steps, loss: steps.backward(loss)  # only with Steps
    before_batch: Callable = lambda trainer: None  # in a Trainer's training_step(), as is the next
    after_batch: Callable = lambda trainer: None
    after_substep: Callable[[], object] = lambda: None  # in a Trainer's callback
    arguments: dict = dataclasses.field(default_factory=dict)  # of a Trainer


def new_script(is_successor):
    torch.manual_seed(0)
    images = torch.randn(BATCH * ACCUMULATION, 3, 6, 6)
    labels = images.mean((2, 3)).argmax(1)
    rows = [{"images": image, "labels": label} for image, label in zip(images, labels)]
    return Script(is_successor, Net(), rows)


# -- The table -------------------------------------------------------------------------------------


class Outcome(NamedTuple):
    kind: str
    pattern: str = ""  # of the error or the warning


RIGHT = Outcome("right")  # the plain script's model, the same bits after a restart, and no warning
SAME_BITS = Outcome("same bits")  # as RIGHT, for a script with random numbers


def refused(pattern):
    return Outcome("refused", pattern)


def warned(pattern):
    return Outcome("warned", pattern)


SITUATIONS = {}  # by name: the function, and the outcome for each loop


NO_TRAINER = Outcome("no trainer")  # the situation exists only in a script's own loop
NO_STEPS = Outcome("no steps")  # the situation exists only in a Trainer


def situation(outcome, trainer=None):
    """`trainer` is the Trainer's outcome, if docs/checks.md says that it differs."""

    def register(change):
        outcomes = {"steps": outcome, "trainer": trainer or outcome}
        SITUATIONS[change.__name__] = change, outcomes
        return change

    return register


def _teach_with(model, teacher):
    model.extra_loss = lambda hidden: (hidden @ (model.head.weight - teacher()).T).square().mean()


# -- Sound scripts ---------------------------------------------------------------------------------


@situation(RIGHT)
def nothing_unusual(script):
    pass


@situation(RIGHT)
def channels_last(script):
    script.model.to(memory_format=torch.channels_last)


@situation(RIGHT)
def weight_stored_by_columns(script):
    head = script.model.head
    head.weight = nn.Parameter(head.weight.detach().T.contiguous().T)


@situation(RIGHT)
def complex_weights(script):
    model = script.model
    model.filter = nn.Parameter(torch.randn(3, 9, dtype=torch.complex64).T.contiguous().T)
    model.extra_loss = lambda hidden: (torch.fft.rfft(hidden) @ model.filter.T).abs().mean() / 10
    script.optimizer = lambda weights: torch.optim.AdamW(weights, RATE)


@situation(RIGHT)
def batch_norm(script):
    script.model.norm = nn.BatchNorm2d(4)


@situation(RIGHT)
def frozen_layer(script):
    script.model.first.requires_grad_(False)


@situation(RIGHT)
def pruned_layer(script):
    prune.l1_unstructured(script.model.head, "weight", 0.3)


@situation(RIGHT)
def activations_kept_for_a_plot(script):
    def keep(hidden):
        script.model.activations = hidden.detach()
        return 0

    script.model.extra_loss = keep


@situation(RIGHT)
def cache_derived_in_each_batch(script):
    model = script.model
    model.normalized = nn.functional.normalize(model.head.weight.detach())

    def with_cache(hidden):
        model.normalized = nn.functional.normalize(model.head.weight.detach())
        return (hidden @ model.normalized.T).square().mean()

    model.extra_loss = with_cache


@situation(RIGHT)
def cache_that_each_batch_resets_after_an_evaluation(script):
    """As the dynamic rotary embeddings of transformers do."""
    model = script.model
    model.table, model.is_extended = torch.arange(16.0).cos(), False

    def with_table(hidden):
        if model.is_extended:
            model.table, model.is_extended = torch.arange(16.0).cos(), False
        return (hidden * model.table).square().mean()

    def evaluate(step):
        if step == 3:
            model.table, model.is_extended = model.table / 2, True

    model.extra_loss, script.after_update = with_table, evaluate


@situation(RIGHT)
def lazy_module_that_is_never_called(script):
    script.model.unregistered = [nn.LazyLinear(3)]


class _Described(nn.Identity):
    """Saves a description, as a quantized layer does."""

    def __init__(self):
        super().__init__()
        self.description = {"bits": 4, "levels": torch.arange(16.0)}

    def get_extra_state(self):
        return self.description

    def set_extra_state(self, description):
        self.description = description


@situation(RIGHT)
def constant_extra_state(script):
    script.model.norm = _Described()


@situation(RIGHT)
def state_dict_with_copies(script):
    def save_copies(module, entries, prefix, _):
        entries[f"{prefix}weight"] = module.weight.detach().clone()
        entries[f"{prefix}offset"] = entries.pop(f"{prefix}bias").detach()

    script.model.head.register_state_dict_post_hook(save_copies)


@situation(RIGHT)
def configuration_with_a_local_folder(script):
    folder = "/srv/base" if script.is_successor else "./models/base"
    names = {"model_name": "encoder" if script.is_successor else "models/encoder"}
    values = {"encoder": {"_name_or_path": folder, "parts": [{"source": folder}]}, **names}
    script.model.config = types.SimpleNamespace(to_dict=lambda: values)


class _RowsWithNoise(torch.utils.data.Dataset):
    """Replaces its generator at its first call in each process, as AlbumentationsX does."""

    def __init__(self, rows):
        self._rows, self._generator, self._process = rows, np.random.default_rng(0), os.getpid()

    def __len__(self):
        return len(self._rows)

    def __getitem__(self, number):
        if self._process != os.getpid():
            self._generator = np.random.default_rng(torch.initial_seed())
            self._process = os.getpid()
        row = self._rows[number]
        return row | {"images": row["images"] + self._generator.random()}


@situation(SAME_BITS)
def transform_replaces_its_generator(script):
    script.rows, script.loader_processes = _RowsWithNoise(script.rows), 1


# -- Scripts that only one of the loops can share --------------------------------------------------


@situation(RIGHT, trainer=refused("changes during the training which weights are trained"))
def layer_frozen_in_the_first_steps(script):
    script.before_step = lambda step: script.model.first.requires_grad_(step >= 2)


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.teacher.weight'"))
def teacher_in_the_state(script):
    model = script.model
    model.teacher = script.state["teacher"] = copy.deepcopy(model.head).requires_grad_(False)
    _teach_with(model, lambda: model.teacher.weight)
    script.after_update = lambda _: model.teacher.weight.lerp_(model.head.weight.detach(), 0.1)


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.teacher'"))
def buffer_that_the_update_changes(script):
    model = script.model
    model.register_buffer("teacher", model.head.weight.detach().clone())
    _teach_with(model, lambda: model.teacher)
    script.after_update = lambda _: model.teacher.lerp_(model.head.weight.detach(), 0.1)


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.mask'"))
def array_set_from_the_step_number(script):
    model = script.model
    model.mask = torch.zeros(16)
    model.extra_loss = lambda hidden: (hidden * model.mask).square().mean()
    script.before_step = lambda step: model.mask.copy_(torch.arange(16) < 4 * (step // 3))


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.predictions'"))
def predictions_left_in_the_model(script):
    def evaluate(_):
        script.model.predictions = script.model.head(torch.ones(2, 16)).detach()

    script.after_update = evaluate


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.predictions'"))
def expanded_predictions_left_in_the_model(script):
    def evaluate(_):
        script.model.predictions = script.model.head.bias.detach().clone().expand(2, 3)

    script.after_update = evaluate


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.predictions'"))
def predictions_of_inference_mode_left_in_the_model(script):
    @torch.inference_mode()
    def evaluate(_):
        script.model.predictions = script.model.head(torch.ones(2, 16))

    script.after_update = evaluate


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.ranking'"))
def reversed_numpy_array_left_in_the_model(script):
    def evaluate(_):
        script.model.ranking = np.sort(script.model.head.bias.detach().numpy())[::-1]

    script.after_update = evaluate


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.table'"))
def cache_that_an_evaluation_extends(script):
    model = script.model
    model.table = torch.cat([torch.arange(16.0).cos(), torch.zeros(16)])
    model.extra_loss = lambda hidden: (hidden * model.table[:16]).square().mean()
    script.after_update = lambda step: step == 3 and model.table.copy_(torch.arange(32.0).cos())


@situation(RIGHT, trainer=refused("its steps change 'trainer.model.teacher'"))
def view_of_a_numpy_array_in_the_state(script):
    model = script.model
    script.state["teacher"] = model.head.weight.detach().numpy().copy()
    model.teacher = torch.from_numpy(script.state["teacher"])
    _teach_with(model, lambda: model.teacher)
    script.after_update = lambda _: model.teacher.lerp_(model.head.weight.detach(), 0.1)


@situation(RIGHT, trainer=refused("started with different weights"))
def successor_draws_other_trained_weights(script):
    if script.is_successor:
        for layer in script.model.first, script.model.second:
            layer.reset_parameters()


def _train_copy_of_head(script):
    from peft.utils import ModulesToSaveWrapper

    head = script.model.head
    if script.is_successor:
        head.reset_parameters()
    script.model.head = ModulesToSaveWrapper(head, "default")
    script.after_training = lambda: [nn.init.zeros_(weight) for weight in head.parameters()]
    return head


@situation(RIGHT, trainer=Outcome("warned after a restart", "started with different weights"))
def peft_trains_a_copy_of_a_head_without_a_seed(script):
    _train_copy_of_head(script)


@situation(refused("a batch changes 'model.head.bias'"), trainer=RIGHT)
def layer_initializes_itself_from_the_data(script):
    model = script.model
    model.register_buffer("is_initialized", torch.tensor(False))

    def center(head, inputs):
        if not model.is_initialized:
            head.bias.data.copy_(-(inputs[0].detach() @ head.weight.data.T).mean(0))
            model.is_initialized.fill_(True)

    model.head.register_forward_pre_hook(center)


@situation(RIGHT, trainer=warned("a batch of step 0 has left no gradient"))
def batch_dropped_without_a_gradient(script):
    dropped = script.rows[BATCH]["images"]
    script.drops = lambda batch: torch.equal(batch["images"][0], dropped)


# -- Workers that differ ---------------------------------------------------------------------------


@situation(refused("different frozen weights in 'model.first.weight'"))
def successor_has_other_frozen_weights(script):
    script.model.first.requires_grad_(False)
    if script.is_successor:
        script.model.first.reset_parameters()


@situation(refused("different frozen weights in 'model.head.original_module.weight'"))
def peft_trains_a_copy_of_a_tied_head_without_a_seed(script):
    model = script.model
    model.tied = nn.ParameterList([_train_copy_of_head(script).weight])
    _teach_with(model, lambda: model.tied[0])


@situation(refused("has read different data"))
def successor_scales_its_images_differently(script):
    if script.is_successor:
        script.rows = [row | {"images": row["images"] * 0.5 + 0.5} for row in script.rows]


def _change_last_row_of_successor(script, **values):
    script.rows = 8 * script.rows
    if script.is_successor:
        script.rows[-1] = script.rows[-1] | values


@situation(refused("has read different data.*GRADFOLD_CONTINUE_ANYWAY=5"))
def successor_has_one_stale_label(script):
    _change_last_row_of_successor(script, labels=(script.rows[-1]["labels"] + 1) % 3)


@situation(refused("has read different data"))
def successor_has_one_blank_image(script):
    _change_last_row_of_successor(script, images=torch.zeros(3, 6, 6))


@situation(RIGHT)
def successor_rounds_its_images_differently(script):
    script.model.first.register_forward_pre_hook(lambda _, inputs: inputs[0].round(decimals=1))
    for row in script.rows:
        row["images"] = row["images"].round(decimals=1) * (1 + 1e-6 * script.is_successor)


@situation(
    refused("started with 0.02 as lr in group 0 of optimizer 0, and this worker has 0.01"),
    trainer=refused("the optimizer's group 0: "),
)
def successor_has_another_learning_rate(script):
    if script.is_successor:
        script.optimizer = lambda weights: torch.optim.AdamW(weights, RATE / 2, fused=True)


# -- Batches that depend on earlier batches --------------------------------------------------------


@situation(refused("computed twice with the same seeds"))
def counter_in_the_forward_pass(script):
    calls = iter(range(1, 10**6))
    script.model.extra_loss = lambda hidden: next(calls) / 50 * hidden.square().mean()


@situation(refused("computed twice with the same seeds"))
def center_in_an_unsaved_buffer(script):
    model = script.model
    model.register_buffer("center", torch.zeros(16), persistent=False)

    def centered(hidden):
        loss = (hidden - model.center).square().mean()
        model.center = model.center.lerp(hidden.detach().mean(0), 0.1)
        return loss

    model.extra_loss = centered


def _remember_batches(script, is_used):
    """A mean over the memory does not change if one batch is only repeated."""
    memory = []

    def with_memory(hidden):
        memory.append(hidden.detach())
        del memory[:-6]
        return (hidden @ torch.cat(memory).T).square().mean() if is_used() else 0

    script.model.extra_loss = with_memory


@situation(refused("computed twice with the same seeds"))
def loss_with_a_memory_bank(script):
    _remember_batches(script, lambda: True)


@situation(warned("micro-batch . of step 8"))
def queue_used_from_a_later_step(script):
    steps = []
    script.before_step = steps.append
    _remember_batches(script, lambda: steps and steps[-1] >= 7)


@situation(refused("a batch changes '(trainer.)?model.norm.running_mean'"))
def instance_norm_with_statistics(script):
    script.model.norm = nn.InstanceNorm2d(4, track_running_stats=True)


@situation(refused("a batch changes '(trainer.)?model.calls'"))
def saved_counter_of_calls(script):
    script.model.register_buffer("calls", torch.tensor(0))
    script.model.extra_loss = lambda _: 0 * script.model.calls.add_(1)


class _BatchNormWithOwnRate(nn.BatchNorm2d):
    def forward(self, inputs):
        self.num_batches_tracked += 1
        buffers = self.running_mean, self.running_var
        return nn.functional.batch_norm(inputs, *buffers, self.weight, self.bias, True, 0.6)


@situation(refused("statistics of '(trainer.)?model.norm' do not follow from its momentum"))
def batch_norm_with_its_own_rate(script):
    script.model.norm = _BatchNormWithOwnRate(4)


class _Calibrating(nn.Module):
    """Measures the range of its inputs, and saves it under its weight's name, as in Brevitas."""

    def __init__(self):
        super().__init__()
        self.scale, self.calls = nn.Parameter(torch.ones(())), 0
        self.register_buffer("seen", torch.zeros(()), persistent=False)

    def forward(self, inputs):
        self.calls += 1
        self.seen.lerp_(inputs.detach().abs().max() / 2, 0.1)
        return inputs + 0 * self.scale

    def _save_to_state_dict(self, entries, prefix, keep_vars):
        if self.calls > 0:
            entries[f"{prefix}scale"] = self.seen


@situation(refused("the entry 'norm.scale' of the model's state_dict.. changes"))
def layer_saves_its_calibration(script):
    script.model.norm = _Calibrating()


@situation(RIGHT, NO_TRAINER)
def changing_extra_state_in_the_state(script):
    changing_extra_state(script)
    script.state["norm"] = script.model.norm


@situation(refused("the entry 'norm._extra_state' of the model's state_dict.. changes"))
def changing_extra_state(script):
    script.model.norm = norm = _Described()
    script.after_update = lambda step: norm.description.update(bits=step)


# -- Updates that change something outside of the state --------------------------------------------


def _average_in_a_tensor(script):
    model = script.model
    model.teacher = model.head.weight.detach().clone()
    _teach_with(model, lambda: model.teacher)
    return lambda _: model.teacher.lerp_(model.head.weight.detach(), 0.1)


@situation(refused("its steps change '(trainer.)?model.teacher'"))
def average_updated_after_each_step(script):
    script.after_update = _average_in_a_tensor(script)


@situation(refused("its steps change '(trainer.)?model.teacher'"))
def average_updated_before_each_step(script):
    script.before_step = _average_in_a_tensor(script)


@situation(refused("its steps change '(trainer.)?model.teacher'"))
def average_updated_in_every_sixth_step(script):
    update = _average_in_a_tensor(script)
    script.after_update = lambda step: step % 6 == 5 and update(step)


@situation(refused("its steps change '(trainer.)?model.average.weight'"))
def frozen_average_that_no_batch_reads(script):
    model = script.model
    model.average = copy.deepcopy(model.head).requires_grad_(False)
    script.after_update = lambda _: model.average.weight.lerp_(model.head.weight.detach(), 0.1)


# -- Variables of a script's own loop --------------------------------------------------------------


def _schedule(script, make, advance=lambda scheduler, step: scheduler.step(), is_saved=False):
    def create(optimizer):
        script.kept = make(optimizer)
        script.state |= {"scheduler": script.kept} if is_saved else {}

    script.scheduler, script.after_update = create, lambda step: advance(script.kept, step)


def _halving(optimizer):
    return lr_scheduler.StepLR(optimizer, 3, 0.5)


@situation(refused("scheduler 'script.kept', which is not in `state`.*ANYWAY=0"), NO_TRAINER)
def forgotten_scheduler(script):
    _schedule(script, _halving)


@situation(refused("the scheduler 'script.kept"), NO_TRAINER)
def forgotten_chain_of_schedulers(script):
    _schedule(script, lambda own: lr_scheduler.ChainedScheduler([_halving(own)]))


@situation(RIGHT, NO_TRAINER)
def scheduler_in_the_state(script):
    _schedule(script, _halving, is_saved=True)


@situation(RIGHT, NO_TRAINER)
def scheduler_that_is_told_the_step(script):
    make = functools.partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=4)
    _schedule(script, make, lambda scheduler, step: scheduler.step(step + 1))


@situation(RIGHT, NO_TRAINER)
def scheduler_that_only_multiplies_the_rate(script):
    _schedule(script, lambda own: lr_scheduler.ExponentialLR(own, 0.9))


def _keep_average(script):
    average = swa_utils.AveragedModel(script.model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn())
    script.kept, script.after_update = average, lambda _: average.update_parameters(script.model)


@situation(refused("moving average of the weights in 'script.kept"), NO_TRAINER)
def forgotten_average(script):
    _keep_average(script)


@situation(refused("moving average of the weights in 'script.kept"), NO_TRAINER)
def forgotten_average_in_a_dict_before_each_step(script):
    weights = script.model.state_dict()
    script.kept = average = copy.deepcopy(weights)
    script.before_step = lambda _: average.update(
        {name: 0.9 * average[name] + 0.1 * weights[name] for name in weights}
    )


@situation(RIGHT, NO_TRAINER)
def average_in_the_state(script):
    _keep_average(script)
    script.state["average"] = script.kept


@situation(RIGHT, NO_TRAINER)
def copies_of_the_weights_for_evaluations(script):
    model = script.model
    script.kept = [copy.deepcopy(model).to(kind) for kind in (torch.float32, torch.bfloat16) * 2]

    def copy_weights(step):
        for own in script.kept[: 2 + 2 * (step % 2)]:
            own.load_state_dict(model.state_dict())

    script.before_step = copy_weights


# -- A script's own backward pass, under Accelerate -----------------------------------------------


def _accelerate(script, used, reported=lambda loss: loss):
    import accelerate

    accelerator = accelerate.Accelerator(cpu=True)

    def backward(steps, loss):
        accelerator.backward(used(loss))
        if reported:
            steps.report(reported(loss))

    script.backward = backward


@situation(RIGHT, NO_TRAINER)
def accelerate_gets_a_divided_loss(script):
    _accelerate(script, lambda loss: loss / ACCUMULATION)


@situation(RIGHT, NO_TRAINER)
def accelerate_gets_a_loss_that_is_divided_early(script):
    _accelerate(script, lambda loss: (loss / ACCUMULATION).exp().log())


@situation(RIGHT, NO_TRAINER)
def accelerate_gets_a_loss_that_is_multiplied_back_in_place(script):
    _accelerate(script, lambda loss: loss.div_(ACCUMULATION), lambda loss: loss.mul_(ACCUMULATION))


@situation(refused("does not divide the loss.*It has got"), NO_TRAINER)
def accelerate_gets_an_undivided_mean(script):
    _accelerate(script, lambda loss: (loss * BATCH) / BATCH)


@situation(refused("does not divide the loss.*It has got"), NO_TRAINER)
def accelerate_gets_an_undivided_loss_with_an_unreported_term(script):
    _accelerate(script, lambda loss: loss - 0.1 * loss.square())


@situation(refused("reports no loss to compare"), NO_TRAINER)
def accelerate_gets_a_loss_that_is_not_reported(script):
    _accelerate(script, lambda loss: loss, reported=None)


# -- A Trainer's own training_step() ---------------------------------------------------------------

_CHANGES_GRAD = refused("training_step.. changes `.grad`")


def _clip(script, norm=0.1):
    return nn.utils.clip_grad_norm_(script.model.parameters(), norm)


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_clipped_by_a_limit_that_it_has_not_reached(script):
    script.after_batch = lambda _: _clip(script, 100)


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_scaled_through_its_data(script):
    script.after_batch = lambda _: script.model.head.weight.grad.data.mul_(0.9)


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_cleared_before_each_batch(script):
    script.before_batch = lambda _: script.model.zero_grad()


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_clipped_after_the_last_batch(script):
    script.after_batch = lambda trainer: trainer.accelerator.sync_gradients and _clip(script)


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_clipped_in_one_later_step(script):
    script.after_batch = lambda trainer: trainer.state.global_step == 6 and _clip(script)


@situation(NO_STEPS, _CHANGES_GRAD)
def gradient_scaled_by_a_schedule_that_begins_at_one(script):
    head = script.model.head
    script.after_batch = lambda trainer: head.weight.grad.mul_(0.9**trainer.state.global_step)


@situation(NO_STEPS, refused("changes `.grad` between the batches"))
def gradient_clipped_by_a_callback_between_batches(script):
    script.after_substep = lambda: _clip(script)


@situation(NO_STEPS, RIGHT)
def gradient_masked_after_each_batch(script):
    script.model.norm = nn.BatchNorm2d(4)
    script.model.first.bias.requires_grad_(False)  # BatchNorm would leave it only rounding errors
    script.after_batch = lambda _: script.model.head.weight.grad[0].zero_()


@situation(NO_STEPS, RIGHT)
def gradient_measured_after_each_batch(script):
    script.after_batch = lambda _: script.model.head.weight.grad.norm().item()


@situation(NO_STEPS, warned("can keep only 1 of 2 workers busy"))
def gradient_clipped_in_steps_of_one_batch(script):
    script.arguments["gradient_accumulation_steps"] = 1
    script.after_batch = lambda _: _clip(script)


# -- Weights and optimizers ------------------------------------------------------------------------


@situation(refused("changes during the training which weights are trained"))
def layer_unfrozen_later(script):
    script.model.first.requires_grad_(False)
    script.after_update = lambda step: script.model.first.requires_grad_(step >= 1)


@situation(refused("optimizer has weights that are not in the model"))
def temperature_outside_of_the_model(script):
    temperature = nn.Parameter(torch.ones(()))
    script.model.extra_loss = lambda hidden: (temperature * hidden).square().mean()
    script.optimizer = lambda weights: _fused_adam([*weights, temperature])


@situation(refused("SparseAdam needs sparse gradients"))
def sparse_adam(script):
    script.optimizer = torch.optim.SparseAdam


@situation(refused("Opacus clips the gradient of each sample"))
def opacus(script):
    from opacus.optimizers import DPOptimizer

    options = {"noise_multiplier": 0.0, "max_grad_norm": 1.0, "expected_batch_size": BATCH}
    script.optimizer = lambda weights: DPOptimizer(torch.optim.SGD(weights, RATE), **options)
