"""Notes how transformers or PEFT would save a model, for `gradfold export`."""

import copy
import importlib
import json
import logging
import warnings
from collections.abc import Mapping
from typing import Any, TypedDict

import torch

from gradfold._checkpoint.state.data_position import is_a
from gradfold._checkpoint.state.names import plain_name

logger = logging.getLogger(__name__)


class Layout(TypedDict):
    """A directory for from_pretrained().

    Attributes:
        loader: The class whose from_pretrained() loads the directory.
        texts: The configuration files, by their names.
        weights_file: The name of the file with the tensors.
        keys: For each key of that file, the plain name of its tensor in the model's state dict.
        prefix: Of the names within the model that from_pretrained() returns.
        base: The name or the path from which the script has loaded the model, or "".
    """

    loader: str
    texts: dict[str, str]
    weights_file: str
    keys: dict[str, str]
    prefix: str
    base: str


def layout_of(model: torch.nn.Module) -> Layout | None:
    """Returns None unless the model is, or contains, exactly one trained model of these libraries.

    A LightningModule is such a container. This function needs no other rank, and copies no tensor.
    """
    candidates = _outermost_pretrained(model, "")
    if len(candidates) > 1:  # such as a student and its teacher
        candidates = {
            prefix: part
            for prefix, part in candidates.items()
            if any(parameter.requires_grad for parameter in part.parameters())
        }
    if len(candidates) != 1:
        return None
    [(prefix, part)] = candidates.items()
    describe = _of_adapter if is_a(part, "PeftModel") else _of_transformer
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return describe(part, plain_name(prefix))
    # The library's version may differ; the training does not depend on the layout.
    except Exception:
        logger.debug("cannot describe the model for `gradfold export`", exc_info=True)
        return None


def _outermost_pretrained(module: torch.nn.Module, prefix: str) -> dict[str, torch.nn.Module]:
    if is_a(module, "PeftModel", "PreTrainedModel"):
        return {prefix: module}
    parts = {}
    for name, child in module.named_children():
        parts.update(_outermost_pretrained(child, f"{prefix}{name}."))
    return parts


def _class_of(model: torch.nn.Module) -> type:
    """fully_shard() gives a model a class of its own."""
    return next(kind for kind in type(model).__mro__ if not kind.__module__.startswith("torch."))


def _of_transformer(model: Any, prefix: str) -> Layout:
    if getattr(model, "_hf_peft_config_loaded", False):  # after add_adapter()
        return _of_adapter(model, prefix, key_prefix="base_model.model.")
    config = copy.deepcopy(model.config)
    config.architectures = [_class_of(model).__name__]
    config.dtype = str(model.dtype).removeprefix("torch.")
    texts = {"config.json": config.to_json_string()}
    if model.can_generate() and getattr(model, "generation_config", None):
        texts["generation_config.json"] = model.generation_config.to_json_string()

    # from_pretrained() ties these weights again if the file has only their source.
    parameters = {
        plain_name(name): parameter
        for name, parameter in model.named_parameters(remove_duplicate=False)
    }
    tied = {
        name
        for name, source in (getattr(model, "all_tied_weights_keys", None) or {}).items()
        if name != source and name in parameters and parameters[name] is parameters.get(source)
    }
    keys = {name: prefix + name for name in map(plain_name, model.state_dict()) if name not in tied}
    return Layout(
        loader=config.architectures[0],
        texts=texts,
        weights_file="model.safetensors",
        keys=keys,
        base=str(model.name_or_path),
        prefix=prefix,
    )


def _of_adapter(model: Any, prefix: str, key_prefix: str = "") -> Layout:
    adapters = model.active_adapters
    [adapter] = adapters() if callable(adapters) else adapters
    config = model.peft_config[adapter]
    keys = _adapter_keys(model, adapter)
    # PEFT also loads what the script trains beside the adapter, such as an embedding.
    in_adapter = set(keys.values())
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and plain_name(name) not in in_adapter:
            keys[plain_name(name)] = plain_name(name)
    options: Mapping[str, object] = config.to_dict() | {"inference_mode": True}
    return Layout(
        loader="PeftModel",
        texts={"adapter_config.json": json.dumps(options, indent=2, default=sorted)},
        weights_file="adapter_model.safetensors",
        keys={key_prefix + key: prefix + name for key, name in keys.items()},
        base="",
        prefix=prefix,
    )


def _adapter_keys(model: Any, adapter: str) -> dict[str, str]:
    """Lets PEFT choose and rename placeholders. Raises an error if PEFT computes what it saves."""
    config = model.peft_config[adapter]
    if config.peft_type == "PROMPT_TUNING":
        return {"prompt_embeddings": f"prompt_encoder.{adapter}.embedding.weight"}
    if config.is_prompt_learning or getattr(model, "tp_size", None):
        raise ValueError("PEFT would run the prompt encoder, or make collectives")
    placeholders = {
        plain_name(name): torch.empty(tensor.shape, device="meta")
        for name, tensor in model.state_dict().items()
        if isinstance(tensor, torch.Tensor)
    }
    names = {id(placeholder): name for name, placeholder in placeholders.items()}
    chosen = importlib.import_module("peft").get_peft_model_state_dict(
        model, dict(placeholders), adapter, save_embedding_layers=False
    )
    return {key: names[id(placeholder)] for key, placeholder in chosen.items()}
