"""The checks of a script's setup, and of its first batches."""

import contextlib
from collections.abc import Iterator

import torch

from gradfold._elastic import torch_state
from gradfold._training.batch_norm import Statistics
from gradfold._training.samples import Sample, sample_of
from gradfold._training.script import Script
from gradfold._training.trials import Result, Trial
from gradfold._training.weights import TrainedWeights, saved_buffers

_Samples = dict[str, Sample | None]


def check_optimizers(script: Script) -> None:
    for optimizer in map(torch_state.unwrapped, script.optimizers):
        if isinstance(optimizer, torch.optim.SparseAdam):
            raise script.refusal(
                "SparseAdam needs sparse gradients, and the sum of the workers' gradients is dense",
                "Use Adam or AdamW, and embeddings with sparse=False",
            )
        if any(kind.__module__.startswith("opacus.") for kind in type(optimizer).__mro__):
            raise script.refusal(
                "the optimizer of Opacus clips the gradient of each sample, and the workers "
                "exchange only sums of gradients",
                "Run the script with torchrun and Opacus's own support for several processes",
            )


def check_trained_weights(script: Script, weights: TrainedWeights) -> None:
    """Raises unless the workers share the gradient of each weight that is trained now."""
    shared = set(map(id, weights.by_name.values()))
    if not shared:
        raise script.refusal(
            "none of the model's weights requires a gradient", "Call requires_grad_() for some"
        )
    trained = {id(weight) for weight in script.model.parameters() if weight.requires_grad}
    # A script's own loop may freeze weights for a while, because each worker runs those lines.
    is_allowed = trained <= shared if script.has_own_loop else trained == shared
    if not is_allowed:
        raise script.refusal(
            "it changes during the training which weights are trained",
            script.wording.for_changed_weights,
        )
    groups = [group for optimizer in script.optimizers for group in optimizer.param_groups]
    optimized = [weight for group in groups for weight in group["params"]]
    if any(weight.requires_grad and id(weight) not in shared for weight in optimized):
        raise script.refusal(
            "its optimizer has weights that are not in the model, such as a layer of the loss",
            script.wording.for_outside_weights,
        )


@contextlib.contextmanager
def refusing_updates(script: Script) -> Iterator[None]:
    """Each worker computes different batches, so no batch may update the model."""

    def refuse(*_: object) -> None:
        raise RuntimeError(
            "cannot update the model inside the loop over steps.batches(). Move "
            "optimizer.step() behind that loop, and remove any accelerator.accumulate()"
        )

    with contextlib.ExitStack() as hooks:
        for optimizer in map(torch_state.unwrapped, script.optimizers):
            hooks.enter_context(optimizer.register_step_pre_hook(refuse))
        yield


def try_first_batches(script: Script, statistics: Statistics, batches: int) -> Trial[None]:
    """Computes the batches 0, 0, 1 and 0, as far as the loop has that many `batches`.

    Batch 0 must give one result, and no batch may change the model.
    """
    statistics.begin_step()
    # A layer may initialize itself from its first batch, as ActNorm does. That is right only
    # before the worker has joined, and a script's own loop begins later.
    samples = _sample_model(script, statistics) if script.has_own_loop else None
    first = yield 0
    samples = samples or _sample_model(script, statistics)
    for index in (0, 1, 0) if batches > 1 else (0,):
        result = yield index
        if index == 0:
            _check_is_repeated(script, first, result)
    _check_model_is_unchanged(script, samples, _sample_model(script, statistics))
    yield from _try_batch_norm(script, statistics)


def _check_is_repeated(script: Script, first: Result, second: Result) -> None:
    if (distance := first.distance_to(second)) > script.rounding:
        raise script.refusal(
            f"a batch was computed twice with the same seeds, and its results differ by "
            f"{distance:.1e}. So they depend on earlier batches, as through a counter, a "
            "buffer or a generator of the script's own",
            script.wording.for_history,
        )


def _sample_model(script: Script, statistics: Statistics) -> _Samples:
    """Omits the statistics of BatchNorm, which the workers combine."""
    tensors = {**dict(script.model.named_parameters()), **saved_buffers(script.model)}
    return {name: sample_of(tensors[name]) for name in tensors if name not in statistics.buffers}


def _check_model_is_unchanged(script: Script, before: _Samples, after: _Samples) -> None:
    for name, sample in after.items():
        if sample != before.get(name, sample):
            raise script.refusal(
                f"a batch changes {script.quoted(('model', name))}, which is saved with the "
                "model. Each worker would have different values",
                script.wording.for_history,
            )


def _try_batch_norm(script: Script, statistics: Statistics) -> Trial[None]:
    if name := (yield from statistics.find_unchainable_layer()):
        raise script.refusal(
            f"the running statistics of {script.quoted(('model', name))} do not follow from its "
            "momentum and its number of calls",
            script.wording.for_history,
        )
