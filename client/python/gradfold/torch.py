"""gradfold for a plain PyTorch training loop. docs/pytorch.md is the guide."""

import contextlib
import functools
import math
import os
import sys
from collections.abc import Generator, Iterator, Mapping
from typing import Any, NamedTuple

import torch

from _gradfold_startup import worker_command
from gradfold._client import trees
from gradfold._elastic.log import log_line
from gradfold._elastic.loop import ElasticLoop
from gradfold._torch_utils import batch_norm, data
from gradfold._torch_utils.loss_scale import LossScale
from gradfold._torch_utils.samples import sample_of
from gradfold._torch_utils.step_batches import DifferentData, Position, SkippingStopped, StepBatches
from gradfold._util import env

__all__ = ["Steps"]

_OWN_KEYS = ("weights", "buffers", "data position", "loss scale")
# The frozen weights are compared in a worker's first steps, and then at an interval.
_EARLY_STEPS, _CHECK_EVERY = 3, 64
_SIGTERM_STATUS = 143


def _refuse_loader(reason: str) -> TypeError:
    return TypeError(f"cannot use this DataLoader: {reason}")


def _accelerate_state() -> Any:
    """Returns the accumulation's state in Accelerate, or None if the script has no Accelerator."""
    module = sys.modules.get("accelerate.state")
    return module.GradientState() if module and module.is_initialized() else None


def _check_arguments(
    model: Any, loader: Any, state: Mapping[str, Any], options: Mapping[str, Any]
) -> None:
    if not isinstance(model, torch.nn.Module):
        raise TypeError(f"model must be a torch.nn.Module, not {type(model).__name__}")
    if taken := [key for key in _OWN_KEYS if key in state]:
        raise ValueError(f"cannot use {taken} as keys of `state`, because Steps uses them")
    for part in (*state.values(), *trees.flatten(state)[0]):
        if part is loader or isinstance(part, torch.utils.data.DataLoader):
            raise ValueError(
                "cannot keep a loader in `state`: Steps saves and restores the position in the "
                "data itself. Remove the loader from `state`"
            )
    if "local_steps" in options:
        raise TypeError(
            "cannot use local_steps with Steps, which exchanges the gradients in every step. Use "
            "gradfold.local_steps.LocalSteps with an ElasticLoop: see docs/slow-links.md"
        )


def _check_setup(accumulation: int) -> None:
    if not isinstance(accumulation, int) or accumulation < 1:
        raise ValueError(
            f"accumulation is {accumulation!r}, but must be a whole number of at least 1"
        )
    distributed = torch.distributed
    if (
        distributed.is_available()
        and distributed.is_initialized()
        and distributed.get_world_size() > 1
    ):
        raise TypeError(
            "cannot use Steps in a script with several processes, as under torchrun or `accelerate "
            "launch`. Run it with `gradfold worker`, which starts one worker for each GPU"
        )
    for name in env.MICROBATCHES, env.LOCAL_STEPS:
        if os.environ.get(name):
            log_line(f"{name} applies only to a Trainer, and Steps ignores it", is_warning=True)


def _check_divisor_of_accelerate(accumulation: int) -> None:
    """For a script that does not use `Steps.backward()`."""
    accelerate = _accelerate_state()
    if accelerate is not None and accelerate.num_steps not in (1, accumulation):
        raise ValueError(
            f"accumulation is {accumulation}, but accelerator.backward() divides each loss by "
            f"{accelerate.num_steps}. Call steps.backward() in its place"
        )
    if accelerate is not None and accelerate.num_steps != accumulation:
        log_line(
            "accelerator.backward() does not divide the loss, because the Accelerator has "
            "gradient_accumulation_steps=1. Call steps.backward() in its place, unless your script "
            "divides each loss itself",
            is_warning=True,
        )


def _length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:
        return None


def _detached(value: torch.Tensor | float) -> torch.Tensor | float:
    return value.detach() if isinstance(value, torch.Tensor) else value


class _Outcome(NamedTuple):
    """What the script can read once the batches of a step have ended."""

    loss: float | None  # None: the script has recorded no loss
    metrics: dict[str, float]
    should_report: bool


class _Buffers:
    """The buffers of the model's state_dict(). A layer may replace its tensor at any time."""

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        # Wrappers, as for activation checkpointing, have other names in state_dict().
        saved = model.state_dict(keep_vars=True)
        saved_ids = {id(tensor) for tensor in saved.values()}
        buffers = model.named_buffers()
        self._names = [name for name, own in buffers if name in saved or id(own) in saved_ids]

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {name: self._model.get_buffer(name) for name in self._names}

    def load_state_dict(self, saved: Mapping[str, torch.Tensor]) -> None:
        for name, buffer in self.state_dict().items():
            buffer.copy_(saved[name])


class Steps:
    """Lets any number of workers share the gradient accumulation of a plain PyTorch loop.

    Start the script once for each GPU of each machine, at any time, and kill any worker. All
    workers end with the same model. `Steps` seeds each batch and each update, tracks the position
    in the data, and combines BatchNorm's running statistics.

    Example:
        ```python
        steps = Steps(model, loader, accumulation=8, state={"optimizer": optimizer})
        for step in steps.until(epochs=5):
            for images, labels in steps.batches():
                steps.backward(criterion(model(images), labels))
            optimizer.step()
            if steps.should_report:
                print(step, steps.loss)
        ```

    Args:
        model: The model, on its final device. Its trained weights and its buffers belong to the
            job's state. Its frozen weights do not, and must be equal on all workers.
        loader: A DataLoader, also one that Accelerate has prepared, or any other iterable that
            starts anew in each epoch. With a DataLoader of an indexed dataset, a worker loads
            only its own share of the batches. Otherwise each worker reads all batches.
        accumulation: The number of batches in a step. The last step of an epoch can have fewer.
        state: Everything else that an update changes, such as the optimizer, a scheduler, a
            GradScaler, or a moving average of the weights. See `gradfold.ElasticLoop`.
        job: The name of the training. None takes $GRADFOLD_JOB, which `gradfold worker` sets.
        seed: Determines the order of the data, the augmentation and the dropout.
        **options: Further arguments of `gradfold.ElasticLoop`, such as `checkpoint_dir`.

    Attributes:
        epoch: The epoch of the current step, from 0.
        ends_epoch: After `batches()`, whether the current step is the last one of its epoch.
        state: A copy of the given dict. Read and change plain values, such as a best score, here.
        loop: The underlying `gradfold.ElasticLoop`, for example for `leave()`.

    Raises:
        TypeError: Other workers could not read the same data, an optimizer has weights that are
            not in the model, or `local_steps` is given.
        ValueError: There is no job name, or `accumulation` or `state` is invalid.
        gradfold.AlreadyExists: The job has a different model, data, `accumulation` or `seed`.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        loader: Any,
        accumulation: int,
        state: dict[str, Any],
        *,
        job: str | None = None,
        seed: int = 0,
        **options: Any,
    ) -> None:
        _check_arguments(model, loader, state, options)
        _check_setup(accumulation)
        self._model = model
        self._stated_length = _length_of(loader)
        self._accumulation, self._seed = accumulation, seed
        self._weights = {name: own for name, own in model.named_parameters() if own.requires_grad}
        self._batch_norm = batch_norm.Statistics(model)
        self._position = Position()
        self.state = {
            "weights": self._weights,
            "buffers": _Buffers(model),
            "data position": self._position,
            **state,
        }
        self._parts = trees.flatten(state)[0]
        self._optimizers = [part for part in self._parts if isinstance(part, torch.optim.Optimizer)]
        self._check_trained_weights()
        device = next(iter(self._weights.values())).device
        self._loss_scale = LossScale(self._parts, device)
        if self._loss_scale.hidden_scalers:
            self.state["loss scale"] = self._loss_scale.hidden_scalers
        if self._loss_scale.is_enabled:  # a GradScaler must see the overflows, to skip those steps
            options.setdefault("non_finite", "propagate")

        self._data = StepBatches(loader, seed, accumulation, _refuse_loader, log_line)
        self._position.first_floats = self._data.first_floats
        self.epoch, self.ends_epoch = 0, False
        self._step, self._steps_made = 0, 0
        self._loss: torch.Tensor | float | None = None
        self._metrics: dict[str, torch.Tensor | float] = {}
        self._is_in_batch = False
        self._has_divided = False  # backward() was called for the current batch
        self._outcome: _Outcome | None = None
        self._calls_of_until = 0
        self._has_checked_divisor = False
        self._frozen_samples: dict[str, Any] = {}
        self._was_training = False
        self._checks_length = False
        # A batch pushes this zero if backward() has divided its loss: see _take_sums().
        self._mark = torch.zeros(1, device=device)
        settings = {"seed": seed, "batches in an epoch": self._stated_length, **self._data.settings}
        self.loop = ElasticLoop(
            None,
            job or None,
            self.state,
            {
                "gradients": self._weights,
                "batch_norm": self._batch_norm.to_push(None, accumulation),
                "divided": self._mark,
            },
            accumulation,
            reduction="sum",
            settings=settings | {"settings": options.pop("settings", "")},
            **options,
        )

    @property
    def steps_in_epoch(self) -> int:
        """The number of steps in an epoch, according to `len(loader)`.

        Raises:
            TypeError: The loader reads a stream without a length.
        """
        batches = self._stated_length
        if batches is None:
            raise TypeError(
                "cannot count the steps of an epoch: the loader has no length. Use "
                "until(epochs=...) and `steps.ends_epoch`"
            )
        return math.ceil(batches / self._accumulation)

    def until(self, count: int | None = None, *, epochs: int | None = None) -> Iterator[int]:
        """Yields the numbers of the steps until the job has made `count` steps, or `epochs` epochs.

        Call it once, for the whole training. A worker that joins begins at the job's step. Numbers
        can also be skipped or repeated: see `should_report`. Afterwards, the model is the job's
        result. An epoch ends when the loader does, whatever its length says.

        Raises:
            ValueError: The job has trained for more epochs already.
            SystemExit: The worker has left the job, as after SIGTERM under `gradfold worker`. So
                the lines after the loop never save a model that is only partly trained.
            TypeError: The script changes a frozen weight, or which weights are trained.
        """
        numbers = self._numbers_until(count, epochs)
        self._warn_of_second_loop()
        worker_command.end_turn()  # a script may train in several stages
        self._clear_gradients()
        with contextlib.closing(self._data), contextlib.closing(numbers):
            for step in numbers:
                self._begin_step(step)
                yield step
                self._end_step()
        if self.loop.has_left:
            raise SystemExit(_SIGTERM_STATUS)
        worker_command.wait_for_turn()

    def batches(self) -> Iterator[Any]:
        """Yields the batches that this worker computes in the current step, which may be none.

        Call `backward()` for each, and make the update after the loop. Each weight's `.grad` is
        then the sum over all batches of the step, from all workers.

        Raises:
            RuntimeError: The script uses `accelerator.accumulate()`, makes its update inside of
                this loop, or calls `backward()` before it. Or this worker's data differ from those
                of the other workers.
            gradfold.NonFinite: A gradient or a reported loss is NaN or infinite.
        """
        self._check_before_batches()
        self._go_to_step()
        self._batch_norm.begin_step()
        for index in self.loop.microbatches():
            if not self._data.has(index):
                self.loop.push(index, None)
                continue
            batch = self._data.load(index, self.loop)
            self._loss, self._metrics, self._has_divided = None, {}, False
            self._seed_all("batch", index)
            with self._checked_batch():
                yield batch
            gradients = {name: weight.grad for name, weight in self._weights.items()}
            statistics = self._batch_norm.to_push(index, self._accumulation)
            mark = self._mark if self._has_divided else None
            arrays = {"gradients": gradients, "batch_norm": statistics, "divided": mark}
            self.loop.push(index, arrays, self._loss, metrics=self._metrics)
            del gradients, arrays  # the next batch needs the memory
            self._clear_gradients()
        batches = sum(map(self._data.has, range(self._accumulation)))
        self._take_sums(batches)
        self._take_outcome(batches)
        self._position.load_state_dict(self._data.next_position().state_dict())
        self.ends_epoch = self._position.epoch > self.epoch
        self._check_length()
        self._seed_all("update")

    def backward(self, loss: torch.Tensor, **metrics: torch.Tensor | float) -> None:
        """Computes the gradients of the current batch, and records its loss.

        The step's gradient becomes the mean over its batches, also in the short last step of an
        epoch. A GradScaler that `state` contains or leads to scales the loss.

        Args:
            loss: The batch's loss, neither divided nor scaled. Several calls for a batch add up.
            **metrics: Further numbers, such as `accuracy=0.9`, if Steps has got `metrics=True`.

        Raises:
            RuntimeError: There is no current batch, the loss is scaled already, or `state` has
                several GradScalers.
        """
        self._record("backward", loss, metrics)
        self._has_divided = True
        self._loss_scale.backward(loss, self._accumulation)

    def report(self, loss: torch.Tensor | float, **metrics: torch.Tensor | float) -> None:
        """Only records the loss, for a script that divides it and computes the gradients itself.

        The arguments are those of `backward()`, so pass the loss before its division.
        """
        self._record("report", loss, metrics)

    @property
    def should_report(self) -> bool:
        """After `batches()`: True if this worker should log, evaluate or save for this step.

        Without a fault, it is True once for each step, on one worker. The other workers do not
        wait for that one. If it must skip steps to catch up, it logs a warning.
        """
        return self._outcome_for("should_report").should_report

    @property
    def loss(self) -> float:
        """After `batches()`: the mean loss of the step's batches, from all workers.

        A batch without a loss counts as 0, as it does in the gradient. The mean is NaN for a worker
        that has missed the step's sums. A checkpoint then replaces its state, and `should_report`
        is False.
        """
        loss = self._outcome_for("loss").loss
        if loss is None:
            raise RuntimeError(
                f"cannot read steps.loss: no batch of step {self._step} has recorded a loss. Pass "
                "each loss to steps.backward() or steps.report()"
            )
        return loss

    @property
    def metrics(self) -> dict[str, float]:
        """After `batches()`: for each name, the mean of the step's batches that have given it."""
        return self._outcome_for("metrics").metrics

    def finish(self) -> None:
        """Ends the job early and permanently, for all workers. Call it at the end of a step.

        Either all workers call it, or the one with `should_report`. In the second case, the result
        can include steps that the others have made meanwhile. The call is ignored if this worker
        only catches up on a step after which the job has continued.
        """
        if self.loop.should_report or not self.loop.is_replay:
            self.loop.finish()

    # -- The parts of a step -----------------------------------------------------------------------

    def _seed_all(self, *place: Any) -> None:
        """Random numbers must follow from the place in the training, and not from the worker."""
        data.seed_all(data.seed_of(self._seed, self._step, *place))

    def _clear_gradients(self) -> None:
        for weight in self._weights.values():
            weight.grad = None

    def _has_gradients(self) -> bool:
        return any(weight.grad is not None for weight in self._weights.values())

    def _record(
        self, caller: str, loss: torch.Tensor | float, metrics: Mapping[str, torch.Tensor | float]
    ) -> None:
        if not self._is_in_batch:
            raise RuntimeError(
                f"cannot call steps.{caller}() outside of the loop over steps.batches()"
            )
        self._loss = _detached(loss) + (0.0 if self._loss is None else self._loss)
        self._metrics |= {name: _detached(value) for name, value in metrics.items()}

    def _numbers_until(self, count: int | None, epochs: int | None) -> Generator[int, None, None]:
        self._checks_length = count is not None
        if count is not None and epochs is None:
            return self.loop.steps(count)
        if count is not None or epochs is None:
            raise TypeError("until() needs either a number of steps, or epochs=NUMBER")
        if not isinstance(epochs, int) or epochs < 0:
            raise ValueError(f"epochs is {epochs!r}, but must be a whole number of at least 0")
        return self.loop._steps_by_state(functools.partial(self._count_steps, epochs))

    def _count_steps(self, epochs: int, step: int) -> int | None:
        """Returns `step` if the epochs are done, and otherwise an estimate of all steps, or None.

        The position belongs to the state, so all workers end at the same step.
        """
        epoch, batches = self._position.epoch, self._position.batches
        if (epoch, batches) > (epochs, 0):
            raise ValueError(
                f"cannot train until {epochs} epochs are done: the job has gone beyond "
                "that already. The number counts from the job's beginning, so make one loop for "
                "all epochs. For a different training, choose a different job name"
            )
        if epoch == epochs:
            return step
        if self._stated_length is None:
            return None
        in_this_epoch = max(self.steps_in_epoch - batches // self._accumulation, 1)
        return step + in_this_epoch + (epochs - epoch - 1) * self.steps_in_epoch

    def _begin_step(self, step: int) -> None:
        self._step, self.epoch, self.ends_epoch = step, self._position.epoch, False
        if self._steps_made == 0:
            self._frozen_samples = self._sample_frozen_weights()
        self._seed_all("step")

    def _go_to_step(self) -> None:
        """The data is read only now, so that it has what the script has set for this epoch."""
        try:
            self._data.go_to(self._position, lambda: self.loop._wants_to_leave)
        except SkippingStopped:  # the worker has only loaded a checkpoint, so it loses nothing
            raise SystemExit(_SIGTERM_STATUS) from None
        except DifferentData as error:
            message = f"cannot make step {self._step}: {error}"
            raise RuntimeError(message) from None

    def _end_step(self) -> None:
        self._outcome = None
        self._loss_scale.check_update()
        self._clear_gradients()
        self._steps_made += 1
        self._check_trained_weights()
        if self._steps_made <= _EARLY_STEPS or self._steps_made % _CHECK_EVERY == 0:
            self._check_frozen_weights()

    def _take_outcome(self, batches: int) -> None:
        total = self.loop.loss()
        loss = None if total is None else total / batches
        if loss is None and self.loop.is_replay:  # the server may no longer have the step
            loss = math.nan
        self._outcome = _Outcome(loss, self.loop.metrics(), self.loop.should_report)

    def _outcome_for(self, name: str) -> _Outcome:
        if self._outcome is None:
            raise RuntimeError(
                f"cannot read steps.{name} here: it is known only within a step, after the loop "
                "over steps.batches()"
            )
        return self._outcome

    def _take_sums(self, batches: int) -> None:
        """backward() has divided by `accumulation`, so the sums of a short step are corrected here.

        To know the real number earlier, a worker would have to wait for all batches of a stream.
        """
        sums = self.loop.mean()
        if self._step == 0 and all(gradient is None for gradient in sums["gradients"].values()):
            raise RuntimeError(
                "cannot make step 0: no batch has left a gradient. Inside the loop over "
                "steps.batches(), call backward(), and do not call zero_grad() after it"
            )
        for name, weight in self._weights.items():
            gradient = sums["gradients"][name]
            # See findings/fused_optimizers_ignore_strides.sh.
            if gradient is not None and gradient.stride() != weight.stride():
                gradient = torch.empty_like(weight).copy_(gradient)
            if (
                gradient is not None
                and sums["divided"] is not None
                and batches < self._accumulation
            ):
                gradient.mul_(self._accumulation / batches)
            weight.grad = gradient
        self._batch_norm.end_step(sums["batch_norm"])

    # -- Mistakes that would silently give wrong weights -------------------------------------------

    def _check_trained_weights(self) -> None:
        shared = {id(weight) for weight in self._weights.values()}
        if not shared:
            raise TypeError("cannot train this model: none of its weights requires a gradient")
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        weights = [*self._model.parameters(), *(own for group in groups for own in group["params"])]
        if any(weight.requires_grad and id(weight) not in shared for weight in weights):
            raise TypeError(
                "cannot share the gradients of all trained weights: some are not in the model, or "
                "were frozen when Steps was created. Pass one module with all of them, such as "
                "nn.ModuleList([model, criterion]), and freeze weights only afterwards"
            )

    def _sample_frozen_weights(self) -> dict[str, Any]:
        in_state = {id(part) for part in (*self._parts, *self._weights.values())}
        for part in self._parts:
            if isinstance(part, torch.nn.Module):
                in_state.update(map(id, part.parameters()))
        weights = self._model.named_parameters()
        return {name: sample_of(weight) for name, weight in weights if id(weight) not in in_state}

    def _check_frozen_weights(self) -> None:
        for name, sample in self._sample_frozen_weights().items():
            if sample != self._frozen_samples.get(name, sample):
                raise TypeError(
                    f"cannot share this training: it changes the frozen weight '{name}', which a "
                    "worker that joins would not get. Add that weight's module to `state`"
                )

    def _check_length(self) -> None:
        """Each process of a stream ends with a short batch, which len(loader) does not count."""
        length = self._stated_length
        if length is None or self._position.batches < length or not self._checks_length:
            return
        self._checks_length = False
        log_line(
            f"the epoch has more than the {length} batches that len(loader) reports, so "
            "steps_in_epoch is too small, and the training may end before its last epoch does. Use "
            "until(epochs=...)",
            is_warning=True,
        )

    def _warn_of_second_loop(self) -> None:
        self._calls_of_until += 1
        if self._calls_of_until == 2:
            log_line(
                "until() is called a second time. A worker that joins or restarts later will fail "
                "in the first call, because the job has gone beyond it. Make one loop for the "
                "whole training, with until(epochs=...), `steps.epoch` and `steps.ends_epoch`",
                is_warning=True,
            )

    def _check_before_batches(self) -> None:
        if self._has_gradients():
            raise RuntimeError(
                f"cannot make step {self._step}: backward() was called before steps.batches(), so "
                "those gradients would be lost. Call it inside that loop, or after it"
            )
        if self._was_training and not self._model.training:
            log_line(
                f"the model is in evaluation mode in step {self._step}. If that is left over from "
                "an evaluation, call model.train() at the beginning of each step",
                is_warning=True,
            )
        self._was_training = self._model.training

    @contextlib.contextmanager
    def _checked_batch(self) -> Iterator[None]:
        """Each worker computes different batches, so no batch may update the model."""

        def refuse_update(*_: object) -> None:
            raise RuntimeError(
                "cannot update the model inside the loop over steps.batches(). Move "
                "optimizer.step() behind that loop, and remove any accelerator.accumulate()"
            )

        with contextlib.ExitStack() as hooks:
            for optimizer in self._optimizers:
                unwrapped = getattr(optimizer, "optimizer", optimizer)  # Accelerate wraps it
                hooks.enter_context(unwrapped.register_step_pre_hook(refuse_update))
            self._is_in_batch = True
            try:
                yield
            finally:
                self._is_in_batch = False
        accelerate = _accelerate_state()
        if accelerate is not None and not accelerate.sync_gradients:
            raise RuntimeError(
                "cannot use accelerator.accumulate() with Steps, which accumulates the gradients "
                "itself. Remove that line, and move optimizer.step() behind the loop over "
                "steps.batches()"
            )
        has_own_backward = not self._has_divided and self._has_gradients()
        if has_own_backward and not self._has_checked_divisor:
            self._has_checked_divisor = True
            _check_divisor_of_accelerate(self._accumulation)
