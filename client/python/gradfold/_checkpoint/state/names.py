"""Lets a checkpoint fit a model with and without torch.compile() and activation checkpointing.

These wrappers put a word into the names of parameters and modules. A *plain* name lacks such words.
A checkpoint has the names of the model that saved it, and gets those of the model that loads it.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from gradfold._checkpoint.serialization import StateDict
from gradfold._checkpoint.state.state_dict import FROZEN

WRAPPER_TYPES = ("OptimizedModule", "CheckpointWrapper", "OffloadWrapper")
_WRAPPER_WORDS = ("_orig_mod", "_checkpoint_wrapped_module")


def plain_name(name: str) -> str:
    return ".".join(word for word in name.split(".") if word not in _WRAPPER_WORDS)


class Spelling:
    """Translates names into those of one model. A module is preferred to its wrapper."""

    def __init__(self, names: Iterable[str]) -> None:
        self._by_plain_name = {plain_name(name): name for name in names}

    def of(self, name: str) -> str:
        """Returns the name itself if the model has none like it."""
        return self._by_plain_name.get(plain_name(name), name)

    def of_keys(self, values: Mapping[str, Any]) -> StateDict:
        return {self.of(name): value for name, value in values.items()}

    def of_members(self, values: Mapping[str, Any]) -> StateDict:
        """Takes attributes or buffers, if this object has the names of modules."""
        renamed = {}
        for name, value in values.items():
            module, _, member = name.rpartition(".")
            renamed[f"{self.of(module)}.{member}".removeprefix(".")] = value
        return renamed


def respell(state: StateDict, objects: list[object]) -> None:
    """Gives a state of TrainingState the names that these objects have, in place."""
    models = torch.nn.ModuleList(obj for obj in objects if isinstance(obj, torch.nn.Module))
    parameters = Spelling(name for name, _ in models.named_parameters())
    modules = Spelling(name for name, _ in models.named_modules())
    _respell_frozen(state["objects"], parameters)
    for obj, saved in zip(objects, state["objects"]):
        if isinstance(obj, torch.nn.Module):
            _replace_keys(saved, Spelling(obj.state_dict()))
        elif isinstance(obj, torch.optim.Optimizer):
            saved["groups"] = [list(map(parameters.of, names)) for names in saved["groups"]]
        elif isinstance(saved, dict) and "pytorch-lightning_version" in saved:
            _replace_keys(saved["state_dict"], Spelling(models[0].state_dict()))
    for part in ("gradients", "trained", "frozen"):
        state[part] = parameters.of_keys(state[part])
    modes = {plain_name(modules.of(name)): mode for name, mode in state["modes"].items()}
    state["modes"] = {
        name: modes.get(plain_name(name), module.training)
        for name, module in models.named_modules()
    }
    state["attributes"] = modules.of_members(state["attributes"])
    for model, buffers in zip(models, state["buffers"]):
        own_modules = Spelling(name for name, _ in model.named_modules())
        buffers["numbers"] = own_modules.of_keys(buffers["numbers"])
        for part in ("filled", "replaced"):
            buffers[part] = own_modules.of_members(buffers[part])


def _replace_keys(values: StateDict, spelling: Spelling) -> None:
    renamed = spelling.of_keys(values)
    values.clear()
    values.update(renamed)


def _respell_frozen(value: object, parameters: Spelling) -> None:
    if isinstance(value, dict) and FROZEN in value:
        value[FROZEN] = parameters.of(value[FROZEN])
    elif isinstance(value, (dict, list, tuple)):
        for item in value.values() if isinstance(value, dict) else value:
            _respell_frozen(item, parameters)
