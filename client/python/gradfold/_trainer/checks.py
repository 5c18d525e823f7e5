"""Detects training scripts that would give wrong results with elastic workers.

A worker that joins has only the state and the data. So a gradient may depend on nothing else, and
an update may change nothing else. Two general checks find most that breaks these rules:

1. `check_determinism()` computes the batches 0, 0, 1 and 0. Batch 0 must give one result.
2. `OutsideArrays` watches each array of floats that can be reached from the Trainer, and is not in
   the state. No step may change one, unless each batch derives it anew, as with pruning.
"""

import collections
import contextlib
import math
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from _gradfold_startup import patches
from gradfold._torch_utils.samples import is_close, sample_of
from gradfold._trainer import settings

Path = tuple[Any, ...]  # names of attributes, and lists with the key of an item

USE_TORCHRUN = "Without `gradfold worker` and make_elastic(), torchrun runs it on several GPUs"
# Parts of a gradient by which kernels that are not deterministic can differ
_ROUNDING, _ROUNDING_OF_16_BITS = 1e-3, 5e-2
# What a trial puts into an array. A NaN spreads through arithmetic, but a comparison swallows it.
_WRONG_VALUES = (math.nan, 1e4, -1e4)
_CHECKS_BETWEEN_TRIALS_MAX = 16  # a trial computes four batches
# The objects of these packages have no weights, but many attributes.
_OPAQUE = (
    *("accelerate", "datasets", "gradfold", "logging", "pyarrow", "threading", "tokenizers"),
    *("torch.optim", "torch.utils", "tqdm", "wandb"),
)
_NO_CONTAINERS = (type, types.ModuleType, types.FunctionType, types.MethodType)


def refusal(reason: str) -> TypeError:
    return TypeError(f"cannot make this Trainer an elastic worker: {reason}")


def _reasons(trainer: Any, is_trial: bool) -> Iterator[str]:
    """Rejects known unsupported setups, which the general checks would find late or miss."""
    args = trainer.args
    if args.world_size > 1 or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
        yield f"it has several processes, DeepSpeed or FSDP. {USE_TORCHRUN}"
    if args.n_gpu > 1:
        yield (
            f"it sees {args.n_gpu} GPUs, and multiplies its batch by that number. Start one worker "
            "for each GPU, as `gradfold worker` does"
        )
    if is_trial:
        yield "it is a trial of a hyperparameter search"
    if args.auto_find_batch_size:
        yield "with auto_find_batch_size, each worker could have different batches"
    if not getattr(args, "dataloader_in_order", True):
        yield "without dataloader_in_order, each worker has different batches"
    if any(word in str(args.optim).lower() for word in ("lomo", "layerwise")):
        yield "its optimizer makes the update within the backward pass"
    if getattr(args, "sync_ref_model", False):
        yield f"sync_ref_model changes a second model. {USE_TORCHRUN}"
    if getattr(args, "use_vllm", False):
        yield "it generates with vLLM"
    if getattr(args, "use_adaptive_entropy", False):
        yield "each worker would adapt the entropy bonus by itself. Set use_adaptive_entropy=False"
    generation = getattr(args, "steps_per_generation", None) or 1
    if generation > 1 and not hasattr(trainer, patches.TRL_GENERATED):
        yield f"it has its own way of generating for several batches. {USE_TORCHRUN}"
    if getattr(args, "num_iterations", 1) > 1 or args.gradient_accumulation_steps % generation:
        batches = math.ceil(args.gradient_accumulation_steps / generation) * generation
        yield (
            "it keeps completions for later batches, which a worker that joins would not have. Set "
            f"num_iterations=1 and gradient_accumulation_steps={batches}. That changes the "
            "training"
        )


def check_arguments(trainer: Any, is_trial: bool) -> None:
    for reason in _reasons(trainer, is_trial):
        raise refusal(reason)


def check_trained_weights(trainer: Any, weights: Iterable[torch.Tensor]) -> None:
    """Raises unless the model trains just these weights, and the optimizer has no others."""
    shared = {id(weight) for weight in weights}
    if shared != {id(weight) for weight in trainer.model.parameters() if weight.requires_grad}:
        raise refusal(
            "it changes during the training which weights are trained. Run the script once "
            "for each phase, each time as a new job"
        )
    if isinstance(settings.unwrapped(trainer.optimizer), torch.optim.SparseAdam):
        raise refusal(
            "SparseAdam needs sparse gradients, and the sum of the workers' gradients is dense. "
            "Use Adam or AdamW, and embeddings with sparse=False"
        )
    for group in trainer.optimizer.param_groups:
        if any(weight.requires_grad and id(weight) not in shared for weight in group["params"]):
            raise refusal(
                "its optimizer has weights that are not in the model, such as a layer of the loss. "
                "Make them a part of the model"
            )


# -- Check 1 --------------------------------------------------------------------------------------


def _distance(first: Sequence[torch.Tensor | None], second: Sequence[torch.Tensor | None]) -> float:
    """Relative to the size of the first. An overflow of float16 in both counts as equal."""
    apart = size = 0.0
    for a, b in zip(first, second):
        if a is None or b is None:
            apart += 0 if a is b else math.inf
            continue
        a, b = (value.to_dense().float().nan_to_num(0, 0, 0) for value in (a, b))
        apart += float((a - b).norm()) ** 2
        size += float(a.norm()) ** 2
    return math.sqrt(apart / size) if size else apart


def distance_of(first: Sequence[Any], second: Sequence[Any]) -> float:
    """Compares two lists of a loss and its gradients."""
    return max(_distance(first[:1], second[:1]), _distance(first[1:], second[1:]))


def rounding_of(trainer: Any) -> float:
    has_16_bits = trainer.args.fp16 or trainer.args.bf16
    has_16_bits |= any(weight.element_size() <= 2 for weight in trainer.model.parameters())
    return _ROUNDING_OF_16_BITS if has_16_bits else _ROUNDING


def check_determinism(trainer: Any, batches: int, compute: Callable[[int], list[Any]]) -> None:
    """`compute` returns the loss and the gradients of a batch, with the seeds of that batch."""
    first, rounding = compute(0), rounding_of(trainer)
    for index in (0, 1, 0) if batches > 1 else (0,):
        distance = distance_of(first, compute(index))
        if index == 0 and distance > rounding:
            raise refusal(
                f"a batch was computed twice with the same seeds, and its results differ by "
                f"{distance:.1e}. So they depend on earlier batches, as through a counter, a "
                f"buffer or a generator of the script's own. {USE_TORCHRUN}"
            )


# -- Check 2 --------------------------------------------------------------------------------------


def _children(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict):
        return (((key,), child) for key, child in list(value.items()))
    if isinstance(value, (list, tuple, collections.deque)):
        return (((index,), child) for index, child in enumerate(value))
    if isinstance(value, _NO_CONTAINERS) or type(value).__module__.startswith(_OPAQUE):
        return ()
    attributes = dict(getattr(value, "__dict__", {}))
    if isinstance(value, torch.nn.Module):
        attributes = {name: child for name, child in attributes.items() if name != "_modules"}
        attributes.update(value.named_children())
    return attributes.items()


def reachable(trainer: Any, skipped: Iterable[Any]) -> Iterator[tuple[Path, Any]]:
    """Yields each object that attributes and items lead to, once. The model comes first."""
    data = trainer.train_dataset, trainer.eval_dataset, trainer.processing_class
    own = trainer.optimizer, trainer.lr_scheduler, trainer.state, trainer.args
    seen = {id(value) for value in (*skipped, *data, *own)}
    for root in (("model",), trainer.model), ((), trainer):
        queue: collections.deque[tuple[Path, Any]] = collections.deque([root])
        while queue:
            path, value = queue.popleft()
            if value is None or isinstance(value, (str, int, float)) or id(value) in seen:
                continue
            seen.add(id(value))
            yield path, value
            if not isinstance(value, (torch.Tensor, np.ndarray)):
                queue.extend(((*path, key), child) for key, child in _children(value))


def _owner(path: Path) -> Path:
    """The attribute that holds the array, or its list."""
    while path and isinstance(path[-1], tuple):
        path = path[:-1]
    return path


def _path_text(path: Path) -> str:
    parts = [part[0] if isinstance(part, tuple) else part for part in path]
    return ".".join(str(part) for part in parts if part not in ("_parameters", "_buffers"))


def _is_derived_by_pytorch(owner: Any, name: Any) -> bool:
    """True for the weight of a layer that is pruned or normalized by one of PyTorch's hooks.

    A trial cannot show that if its batch skips the layer, as with experts or LayerDrop.
    """
    if not isinstance(owner, torch.nn.Module):
        return False
    return any(
        (isinstance(hook, BasePruningMethod) and hook._tensor_name == name)
        or (isinstance(hook, (SpectralNorm, WeightNorm)) and hook.name == name)
        for hook in owner._forward_pre_hooks.values()
    )


def _memory_of(value: Any) -> int | None:
    """Returns a number that a tensor shares with its views."""
    is_plain = isinstance(value, torch.Tensor) and type(value.data) is torch.Tensor
    return value.untyped_storage().data_ptr() if is_plain and not value.is_sparse else None


@contextlib.contextmanager
def _filled(arrays: Iterable[Any], value: float) -> Iterator[None]:
    tensors = [torch.as_tensor(array).data for array in arrays]
    copies = [tensor.to("cpu", copy=True) for tensor in tensors]
    try:
        for tensor in tensors:
            tensor.fill_(value)
        yield
    finally:
        for tensor, copy in zip(tensors, copies):
            tensor.copy_(copy)


def _norms(result: Sequence[Any]) -> list[Any]:
    """Shrinks a loss and its gradients, because two sets of gradients may not fit on the GPU."""
    return [None if value is None else value.to_dense().float().norm() for value in result]


class OutsideArrays:
    """Check 2. `state` returns the objects that the workers share."""

    def __init__(self, trainer: Any, state: Callable[[], Iterable[Any]]) -> None:
        self._trainer, self._state = trainer, state
        self._scratch: set[Path] = set()  # attributes that each batch writes anew
        self._derived: set[Path] = set()  # arrays that followed from the state in the last trial
        self._checks = 0
        self._next_trial = 0  # the check at which the derived arrays are tried again
        self._samples = self._take_samples()

    def _take_samples(self) -> dict[Path, tuple[Any, ...]]:
        arrays = reachable(self._trainer, self._state())
        return {path: sample for path, value in arrays if (sample := sample_of(value))}

    def _changed(self) -> list[Path]:
        before, self._samples = self._samples, self._take_samples()
        return [
            path
            for path, (shape, elements) in self._samples.items()
            if path in before
            and before[path][0] == shape
            and before[path][1] != elements
            and _owner(path) not in self._scratch
        ]

    def _saved_with_model(self, paths: list[Path]) -> list[Path]:
        names = {f"model.{name}" for name in self._trainer.model.state_dict()}
        return [path for path in paths if _path_text(path) in names]

    def _with_history(self, paths: list[Path], compute: Callable[[], list[Any]]) -> list[Path]:
        """Returns those of the changed arrays that may depend on earlier steps.

        That a batch writes an array proves nothing, because it may update a moving average. So the
        batch also begins with wrong values in the arrays, as on a worker that has just joined. It
        must give its usual result, and leave the usual values in the arrays.
        """
        objects = dict(reachable(self._trainer, self._state()))
        shared = set(map(_memory_of, self._state())) - {None}
        paths = [path for path in paths if _memory_of(objects[path]) not in shared]
        if saved := self._saved_with_model(paths):  # the workers would save different models
            return saved
        paths = [path for path in paths if not _is_derived_by_pytorch(objects[path[:-1]], path[-1])]
        if not paths:
            return []
        usual_result, usual_samples = self._try_batch(paths, compute)
        rounding = rounding_of(self._trainer)
        for value in _WRONG_VALUES:
            objects = dict(reachable(self._trainer, self._state()))
            paths = [path for path in paths if sample_of(objects.get(path))]
            try:
                with _filled((objects[path] for path in paths), value):
                    wrong_samples = {path: sample_of(objects[path]) for path in paths}
                    result, samples = self._try_batch(paths, compute)
            except Exception:  # the script has noticed the value, or an array is read-only
                return paths
            for path in paths:
                # A router may no longer send this batch to an expert that has passed a trial.
                is_skipped = path in self._derived and samples[path] == wrong_samples[path]
                is_usual = samples[path] and is_close(usual_samples[path], samples[path], rounding)
                if not is_usual and not is_skipped:
                    return [path]
            if not distance_of(usual_result, result) <= rounding:
                return paths
        return []

    def _try_batch(
        self, paths: list[Path], compute: Callable[[], list[Any]]
    ) -> tuple[list[Any], dict[Path, Any]]:
        """Returns the norms of the batch's result, and samples of the arrays that it leaves."""
        # As after a load, a cache that watches the weights must be filled again.
        torch.autograd.graph.increment_version(list(self._trainer.model.parameters()))
        result = _norms(compute())
        objects = dict(reachable(self._trainer, self._state()))
        return result, {path: sample_of(objects.get(path)) for path in paths}

    def check_batches(self) -> None:
        """Call it after the determinism check has shown that scratch memory changes no result."""
        before = self._samples
        for path in self._saved_with_model(self._changed()):
            raise refusal(
                f"each batch changes 'trainer.{_path_text(path)}', which is not a trained "
                f"weight. Each worker would have different values. {USE_TORCHRUN}"
            )
        # Before the first update, a moving average of the weights changes only by rounding.
        self._scratch = {
            _owner(path)
            for path, sample in self._samples.items()
            if path not in before or not is_close(before[path], sample, _ROUNDING)
        }

    def check_steps(self, compute: Callable[[], list[Any]], is_last: bool) -> None:
        """`compute` returns the loss and the gradients of one batch, and changes no state."""
        changed = self._changed()
        self._checks += 1
        # A moving average may begin as a plain copy, so one trial does not settle the matter.
        if self._checks >= self._next_trial or is_last:
            self._next_trial = self._checks + min(self._checks, _CHECKS_BETWEEN_TRIALS_MAX)
        else:
            changed = [path for path in changed if path not in self._derived]
        if not changed:
            return
        for path in self._with_history(changed, compute):
            raise refusal(
                f"its steps change 'trainer.{_path_text(path)}', which is not a trained weight, "
                "such as a moving average. A worker that joins would not have that value. "
                f"{USE_TORCHRUN}"
            )
        self._derived.update(changed)

    def accept_changes(self) -> None:
        """For what an evaluation has left, such as its predictions."""
        self._samples = self._take_samples()
