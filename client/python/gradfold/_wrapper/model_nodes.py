"""Which tensors of a model the server holds, and under which names."""

import re
from collections.abc import Mapping

import torch
from torch import nn

from gradfold._training.weights import as_real, saved_buffers
from gradfold._wrapper.embeddings import ServerEmbeddings, Tensors


def node_name(path: str) -> str:
    """Replaces each character that is not allowed in a node's name by `-` and its hex code."""
    return re.sub(r"[^A-Za-z0-9._-]", lambda match: f"-{ord(match[0]):x}", path)


def held_dtype(tensor: torch.Tensor) -> torch.dtype:
    return torch.float64 if tensor.dtype.to_real() == torch.float64 else torch.float32


def as_held(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the values as the server holds them, without a copy if the dtype is the same."""
    return as_real(tensor.detach().to_dense()).to(held_dtype(tensor))


def _can_be_held(tensor: torch.Tensor) -> bool:
    """False for counters, quantized weights, and masks with infinities."""
    if tensor.layout != torch.strided or not (tensor.is_floating_point() or tensor.is_complex()):
        return False
    return tensor.requires_grad or bool(as_held(tensor).isfinite().all())


class ModelNodes:
    """Finds the weights, buffers and tables of a model. A tied weight has only its first name.

    Attributes:
        weights: By the name of the node, including frozen weights.
        tables: For each ServerEmbeddings, the names of the nodes by those of its tables.
        given_names: Maps each node's name to the name of its parameter, buffer or table.
    """

    def __init__(self, model: nn.Module) -> None:
        if not isinstance(model, nn.Module):
            raise TypeError(f"model must be a torch.nn.Module, not {type(model).__name__}")
        self._model = model
        self.given_names: dict[str, str] = {}
        self.tables = {
            module: {table: self._add_name(f"{path}.{table}") for table in module.tables}
            for path, module in model.named_modules()
            if isinstance(module, ServerEmbeddings)
        }
        placeholders = {module.placeholder for module in self.tables}
        self.weights: Tensors = {
            self._add_name(path): weight
            for path, weight in model.named_parameters()
            if _can_be_held(weight) and weight not in placeholders
        }
        self._buffer_paths = {
            self._add_name(path): path
            for path, buffer in saved_buffers(model).items()
            if _can_be_held(buffer)
        }

    def _add_name(self, path: str) -> str:
        """Returns the node's name. A compiled model gets the names of the plain one."""
        path = ".".join(part for part in path.split(".") if part not in ("", "_orig_mod"))
        name = node_name(path)
        self.given_names[name] = path
        return name

    def buffers(self) -> Tensors:
        """Looks the buffers up again, because a forward pass may assign a new tensor to one."""
        return {name: self._model.get_buffer(path) for name, path in self._buffer_paths.items()}


@torch.no_grad()
def load(tensors: Mapping[str, torch.Tensor], values: Mapping[str, torch.Tensor]) -> None:
    """Copies held values to the tensors, which keep their device, dtype and order in memory."""
    for name, tensor in tensors.items():
        as_real(tensor).copy_(values[name])
