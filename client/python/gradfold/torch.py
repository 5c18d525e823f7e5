"""gradfold for a plain PyTorch training loop. docs/pytorch.md is the guide."""

import contextlib
import math
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from _gradfold_startup import worker_command
from gradfold._client import trees
from gradfold._elastic.log import log_line
from gradfold._elastic.loop import ElasticLoop
from gradfold._torch_utils import batch_norm, data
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
    accelerate = _accelerate_state()
    if accelerate is not None and accelerate.num_steps not in (1, accumulation):
        raise ValueError(
            f"accumulation is {accumulation}, but accelerator.backward() divides each loss by "
            f"{accelerate.num_steps}. Pass accumulation=accelerator.gradient_accumulation_steps"
        )
    if accelerate is not None and accelerate.num_steps != accumulation:
        log_line(
            "accelerator.backward() does not divide the loss, because the Accelerator has "
            f"gradient_accumulation_steps=1. Set it to {accumulation}, unless your script divides "
            "each loss itself",
            is_warning=True,
        )
    for name in env.MICROBATCHES, env.LOCAL_STEPS:
        if os.environ.get(name):
            log_line(f"{name} applies only to a Trainer, and Steps ignores it", is_warning=True)


def _length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:
        return None


def _detached(value: torch.Tensor | float) -> torch.Tensor | float:
    return value.detach() if isinstance(value, torch.Tensor) else value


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
        steps = Steps(None, loader, model, accumulation=8, state={"optimizer": optimizer})
        for step in steps.until(epochs * steps.steps_in_epoch):
            for images, labels in steps.batches():
                loss = criterion(model(images), labels) / 8
                loss.backward()
                steps.report(loss)
            optimizer.step()
        ```

    Args:
        job: The name of the training. None takes $GRADFOLD_JOB, which `gradfold worker` sets.
        loader: A DataLoader, also one that Accelerate has prepared, or any other iterable that
            starts anew in each epoch. With a DataLoader of an indexed dataset, a worker loads
            only its own share of the batches. Otherwise each worker reads all batches.
        model: The model, on its final device. Its trained weights and its buffers belong to the
            job's state. Its frozen weights do not, and must be equal on all workers.
        accumulation: The number of batches in a step. The last step of an epoch can have fewer.
        state: Everything else that an update changes, such as the optimizer, a scheduler, a
            GradScaler, or a moving average of the weights. See `gradfold.ElasticLoop`.
        seed: Determines the order of the data, the augmentation and the dropout.
        **options: Further arguments of `gradfold.ElasticLoop`, such as `checkpoint_dir`.

    Attributes:
        epoch: The epoch of the current step, from 0.
        ends_epoch: After `batches()`, whether the current step is the last one of its epoch.
        state: A copy of the given dict. Read and change plain values, such as a best score, here.
        loop: The underlying `gradfold.ElasticLoop`, for `is_replay`, `loss()` and `finish()`.

    Raises:
        TypeError: Other workers could not read the same data, or an optimizer has weights that are
            not in the model.
        ValueError: There is no job name, or `accumulation` or `state` is invalid.
        gradfold.AlreadyExists: The job has a different model, data, `accumulation` or `seed`.
    """

    def __init__(
        self,
        job: str | None,
        loader: Any,
        model: torch.nn.Module,
        accumulation: int,
        state: dict[str, Any],
        seed: int = 0,
        **options: Any,
    ) -> None:
        job = job or os.environ.get(env.JOB)
        if not job:
            raise ValueError(
                "cannot choose a job: run the script with `gradfold worker --job NAME`, or pass a "
                "name to Steps"
            )
        if taken := [key for key in _OWN_KEYS if key in state]:
            raise ValueError(f"cannot use {taken} as keys of `state`, because Steps uses them")
        _check_setup(accumulation)
        self._job, self._model = job, model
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
        if self._adopt_scalers():  # a GradScaler must see the overflows, to skip those steps
            options.setdefault("non_finite", "propagate")

        self._data = StepBatches(loader, seed, accumulation, _refuse_loader, log_line)
        self._position.first_floats = self._data.first_floats
        self.epoch, self.ends_epoch = 0, False
        self._step, self._steps_made = 0, 0
        self._loss: torch.Tensor | float | None = None
        self._metrics: dict[str, torch.Tensor | float] = {}
        self._frozen_samples: dict[str, Any] = {}
        self._was_training = False
        self._has_warned_of_length = False
        settings = {"seed": seed, "batches in an epoch": self._stated_length, **self._data.settings}
        self.loop = ElasticLoop(
            None,
            job,
            self.state,
            {
                "gradients": self._weights,
                "batch_norm": self._batch_norm.to_push(None, accumulation),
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
                "cannot count the steps of an epoch: the loader has no length. Give until() a "
                "number of steps, and use `steps.ends_epoch`"
            )
        return math.ceil(batches / self._accumulation)

    def until(self, count: int) -> Iterator[int]:
        """Yields the numbers of the steps until the job has made `count` steps.

        A worker that joins begins at the job's step. Numbers can also be skipped or repeated: see
        `gradfold.ElasticLoop.is_replay`. Afterwards, the model is the job's result.

        Raises:
            SystemExit: The worker has left the job, as after SIGTERM under `gradfold worker`. So
                the lines after the loop never save a model that is only partly trained.
            TypeError: The script changes a frozen weight, or which weights are trained.
        """
        worker_command.end_turn()  # a script may train in several stages
        self._clear_gradients()
        with contextlib.closing(self._data), contextlib.closing(self.loop.steps(count)) as numbers:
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
            self._loss, self._metrics = None, {}
            self._seed_all("batch", index)
            with self._checked_batch():
                yield batch
            gradients = {name: weight.grad for name, weight in self._weights.items()}
            statistics = self._batch_norm.to_push(index, self._accumulation)
            arrays = {"gradients": gradients, "batch_norm": statistics}
            self.loop.push(index, arrays, self._loss, metrics=self._metrics)
            del gradients, arrays  # the next batch needs the memory
            self._clear_gradients()
        self._take_sums()
        self._position.load_state_dict(self._data.next_position().state_dict())
        self.ends_epoch = self._position.epoch > self.epoch
        self._check_length()
        self._seed_all("update")

    def report(self, loss: torch.Tensor | float, **metrics: torch.Tensor | float) -> None:
        """Notes the loss of the current batch. `loop.loss()` then returns the sum over the step.

        Args:
            loss: A number, or a tensor with one element.
            **metrics: Further numbers, such as `accuracy=0.9`, if Steps has got `metrics=True`.
                `loop.metrics()` returns their means over the step's batches.
        """
        self._loss = _detached(loss)
        self._metrics = {name: _detached(value) for name, value in metrics.items()}

    # -- The parts of a step -----------------------------------------------------------------------

    def _seed_all(self, *place: Any) -> None:
        """Random numbers must follow from the place in the training, and not from the worker."""
        data.seed_all(data.seed_of(self._seed, self._step, *place))

    def _clear_gradients(self) -> None:
        for weight in self._weights.values():
            weight.grad = None

    def _adopt_scalers(self) -> bool:
        """Returns True if the script scales its loss."""
        scalers = [part for part in self._parts if isinstance(part, torch.amp.GradScaler)]
        for optimizer in self._optimizers:  # Accelerate keeps its scaler there
            scaler = getattr(optimizer, "scaler", None)
            if isinstance(scaler, torch.amp.GradScaler) and scaler not in scalers:
                self.state["loss scale"] = scaler
                scalers.append(scaler)
        device = next(iter(self._weights.values())).device
        for scaler in scalers:  # a scaler starts at its first loss, but a worker may get no batch
            scaler.scale(torch.zeros((), device=device))
        return any(scaler.is_enabled() for scaler in scalers)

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
            message = f"cannot make step {self._step} of job '{self._job}': {error}"
            raise RuntimeError(message) from None

    def _end_step(self) -> None:
        self._clear_gradients()
        self._steps_made += 1
        self._check_trained_weights()
        if self._steps_made <= _EARLY_STEPS or self._steps_made % _CHECK_EVERY == 0:
            self._check_frozen_weights()

    def _take_sums(self) -> None:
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
        if length is None or self._position.batches < length or self._has_warned_of_length:
            return
        self._has_warned_of_length = True
        log_line(
            f"the epoch has more than the {length} batches that len(loader) reports, so "
            "steps_in_epoch is too small, and the training may end before its last epoch does",
            is_warning=True,
        )

    def _check_before_batches(self) -> None:
        if any(weight.grad is not None for weight in self._weights.values()):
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
            yield
        accelerate = _accelerate_state()
        if accelerate is not None and not accelerate.sync_gradients:
            raise RuntimeError(
                "cannot use accelerator.accumulate() with Steps, which accumulates the gradients "
                "itself. Remove that line, and move optimizer.step() behind the loop over "
                "steps.batches()"
            )
