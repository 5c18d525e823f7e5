"""What must be equal for all workers of a Trainer. The server names the first key that differs."""

import json
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from gradfold._client.leaves import is_instance
from gradfold._trainer import checks, state

# Arguments with these beginnings or ends change neither the model nor the log.
_LOCAL_BEGINNINGS = (
    *("_", "activation_", "dataloader_pin", "dataloader_prefetch", "dataset_num_proc", "ddp_"),
    *("disable_tqdm", "gradient_checkpointing", "hub_", "local_rank", "log_level", "log_on_each"),
    *("model_init_kwargs", "overwrite_", "project", "push_to_hub", "report_to", "resume_from"),
    *("run_name", "save_", "tf32", "torch_compile", "torch_empty", "trackio_", "use_cpu"),
)
_LOCAL_ENDS = ("_dir", "_path", "_version", "use_cache")
_ROWS = 10_000  # of a larger dataset, evenly spaced


def _plain(value: Any) -> Any:
    """The order of a set differs between processes, and so does the text of most objects."""
    if isinstance(value, (set, frozenset)):
        return sorted(map(str, value))
    return getattr(value, "__name__", type(value).__name__)


def _entries(prefix: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Without a prefix, the values are the Trainer's arguments."""
    local = (
        ("_", "gradient_checkpointing", "activation_checkpointing") if prefix else _LOCAL_BEGINNINGS
    )
    return {
        f"{prefix}{name}": json.loads(json.dumps(value, default=_plain, skipkeys=True))
        for name, value in values.items()
        if not (name.startswith(local) or name.endswith(_LOCAL_ENDS))
    }


def _bytes_of(tensor: torch.Tensor) -> Any:
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy()


def add_batch(hasher: xxhash.xxh32, batch: Any) -> None:
    """Of floats, only the shape is used: machines may round differently when they make them."""
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf":
        batch = torch.tensor(batch)
    if isinstance(batch, torch.Tensor):
        hasher.update(repr(tuple(batch.shape)).encode())
        if not (batch.is_floating_point() or batch.is_sparse):
            hasher.update(_bytes_of(batch))
    elif isinstance(batch, Mapping):
        add_batch(hasher, [batch[key] for key in sorted(batch, key=str)])
    elif isinstance(batch, (list, tuple)):
        for child in batch:
            add_batch(hasher, child)
    elif isinstance(batch, (str, int)):
        hasher.update(repr(batch).encode())


def _describe_dataset(dataset: Any) -> Any:
    if isinstance(dataset, dict):
        return {name: _describe_dataset(part) for name, part in dataset.items()}
    if not hasattr(dataset, "__len__"):
        return type(dataset).__name__
    if not is_instance(dataset, "datasets", "Dataset"):
        return f"{len(dataset)} rows"
    # Images and sounds have paths, which may differ between machines.
    columns = [name for name, kind in dataset.features.items() if "decode=" not in repr(kind)]
    rows = dataset.with_format("arrow", columns=sorted(columns))
    hasher, chosen = xxhash.xxh32(), range(0, len(dataset), len(dataset) // _ROWS + 1)
    for first in range(0, len(chosen) if columns else 0, 100):
        hasher.update(repr(sorted(rows[chosen[first : first + 100]].to_pydict().items())).encode())
    return f"{len(dataset)} rows, checksum {hasher.hexdigest()}"


def _frozen_weights(trainer: Any, trained: Iterable[torch.Tensor]) -> dict[str, str]:
    """Has a checksum for the model, and for each further one, such as a reference or a teacher."""
    hashers: dict[str, xxhash.xxh3_64] = {}
    seen = {id(weight) for weight in trained}
    for path, module in checks.reachable(trainer, ()):
        if not isinstance(module, torch.nn.Module) or id(module) in seen:
            continue
        seen.update(id(part) for part in module.modules())
        hasher = hashers.setdefault(f"the frozen weights of {path[0]}", xxhash.xxh3_64())
        for value in module.state_dict(keep_vars=True).values():
            is_plain = isinstance(value, torch.Tensor) and type(value.data) is torch.Tensor
            if is_plain and id(value) not in seen and not (value.is_meta or value.is_sparse):
                hasher.update(_bytes_of(value.data))
    return {name: f"checksum {hasher.hexdigest()}" for name, hasher in hashers.items()}


def of_trainer(trainer: Any, trained: Iterable[torch.Tensor], first_batches: int) -> dict[str, Any]:
    """`first_batches` is their checksum."""
    args, model = trainer.args, trainer.model
    settings = _entries("", args.to_dict())
    if args.load_best_model_at_end:  # the best model is one that was saved
        settings |= {"save_steps": args.save_steps, "save_strategy": args.save_strategy}
    if hasattr(getattr(model, "config", None), "to_dict"):
        settings |= _entries("model.config.", model.config.to_dict())
    for name, config in getattr(model, "peft_config", {}).items():
        settings |= _entries(f"peft_config.{name}.", config.to_dict())
    for callback in state.callbacks_with_state(trainer):
        settings |= _entries(f"{type(callback).__name__}.", callback.state().get("args", {}))
    for number, group in enumerate(trainer.optimizer.param_groups):
        numbers = {
            name: value for name, value in group.items() if isinstance(value, (float, tuple))
        }
        settings |= _entries(f"the optimizer's group {number}: ", numbers)
    return (
        settings
        | _frozen_weights(trainer, trained)
        | {
            "the class of the Trainer": type(trainer).__name__,
            "the data for evaluation": _describe_dataset(trainer.eval_dataset),
            "the data for training": _describe_dataset(trainer.train_dataset),
            "the data of the first step": f"checksum {first_batches:08x}",
        }
    )
