"""Fills a model from the file of `gradfoldctl export`."""

import json
import os
from dataclasses import dataclass

import numpy as np
import torch
import xxhash
from numpy.typing import NDArray
from torch import nn

from gradfold._client.optimizers import Uniform
from gradfold._client.rows import Rows
from gradfold._training.weights import as_real
from gradfold._wrapper import model_nodes
from gradfold._wrapper.embeddings import ServerEmbeddings, Tensors


def _mixed(words: NDArray[np.uint32]) -> NDArray[np.uint32]:
    words = (words ^ words >> 16) * np.uint32(0x85EBCA6B)
    words = (words ^ words >> 13) * np.uint32(0xC2B2AE35)
    return words ^ words >> 16


def _first_values(name: str, init: Uniform, ids: torch.Tensor, width: int) -> torch.Tensor:
    """The formula of uniform_fill() in common/fold/update.c, which the stored format fixes."""
    name_key = xxhash.xxh3_64_intdigest(name.encode(), seed=init.seed)
    keys = ids.numpy().view(np.uint64)[:, None] + np.uint64(name_key)
    keys = (keys ^ keys >> 30) * np.uint64(0xBF58476D1CE4E5B9)
    keys = (keys ^ keys >> 27) * np.uint64(0x94D049BB133111EB)
    keys ^= keys >> 31
    columns = np.arange(width, dtype=np.uint32) * np.uint32(0x9E3779B9)
    bits = _mixed(_mixed(keys.astype(np.uint32) + columns) ^ (keys >> 32).astype(np.uint32))
    return torch.from_numpy(init.low + (init.high - init.low) * 2.0**-24 * (bits >> 8))


@dataclass
class _Table:
    name: str  # of the node
    init: Uniform
    ids: torch.Tensor  # ascending
    places: torch.Tensor  # the index in `values` for each of the ids
    values: torch.Tensor

    def rows(self, ids: torch.Tensor) -> torch.Tensor:
        first = torch.searchsorted(self.ids, ids)
        is_stored = first < torch.searchsorted(self.ids, ids, right=True)
        width = self.values.shape[1]
        rows = self.values.new_empty(len(ids), width)
        rows[is_stored] = self.values[self.places[first[is_stored]]]
        rows[~is_stored] = _first_values(self.name, self.init, ids[~is_stored], width).to(rows)
        return rows


@dataclass
class _Tables:
    by_name: dict[str, _Table]

    def __call__(self, ids: Tensors) -> Tensors:
        return {table: self.by_name[table].rows(ids[table]) for table in ids}


def _mismatch(nodes: model_nodes.ModelNodes, tensors: Tensors, saved: Tensors) -> str | None:
    shapes = {name: as_real(tensor).shape for name, tensor in tensors.items()}
    for module, names in nodes.tables.items():
        for table, name in names.items():
            rows = saved[f"{name}.ids"].numel() if f"{name}.ids" in saved else 0
            shapes[f"{name}.ids"] = torch.Size([rows])
            shapes[name] = torch.Size([rows, module.tables[table]])
    for name in shapes | saved:
        if name not in saved:
            return f"it lacks {name!r}"
        if name not in shapes:
            return f"the model lacks {name!r}"
        if saved[name].shape != shapes[name]:
            return f"{name!r} has the shape {tuple(saved[name].shape)}, not {tuple(shapes[name])}"
    return None


def _read_table(module: ServerEmbeddings, name: str, saved: Tensors, job: str) -> _Table:
    """A file of --weights-only does not describe its job, so the module's `init` applies."""
    init = module.init
    for node in json.loads(job).get("nodes", ()):
        if node.get("name") == name and "init" in node:
            low, high, seed = (node["init"][key] for key in ("low", "high", "seed"))
            init = Uniform(low, high, int(seed))
    ids, places = saved[f"{name}.ids"].sort()
    return _Table(name, init, ids, places, saved[name])


def load_export(model: nn.Module, path: str | os.PathLike[str]) -> None:
    """Fills a model from an export of its job, so that it needs no server.

    The tables of `ServerEmbeddings` are then in the host's memory. An id that they lack gets the
    values that the server would give. A `ServerOptimizer` can train the model further in a new job.

    Args:
        model: Built as for `ServerOptimizer`.
        path: A file of `gradfoldctl export`, with or without `--weights-only`.

    Raises:
        ValueError: The file and the model have different tensors. The model is unchanged.
    """
    import safetensors  # the rest of gradfold.torch works without it

    nodes = model_nodes.ModelNodes(model)
    with safetensors.safe_open(path, "pt") as file:
        job = (file.metadata() or {}).get("job", "{}")
        own = "gradfold.checksum", "gradfold.steps", "gradfold.steps.ids"
        # A whole export has the nodes' names, and marks an optimizer's state with "/". A file of
        # --weights-only has the model's names, which can contain any character.
        has_state = "nodes" in json.loads(job)
        keys = [key for key in file.keys() if key not in own and not (has_state and "/" in key)]
        saved = {model_nodes.node_name(key): file.get_tensor(key) for key in keys}
    tensors = nodes.weights | nodes.buffers()
    if mismatch := _mismatch(nodes, tensors, saved):
        raise ValueError(f"cannot load '{path}': {mismatch}. Build the model as for its training")
    model_nodes.load(tensors, saved)
    for module, names in nodes.tables.items():
        tables = {table: _read_table(module, name, saved, job) for table, name in names.items()}
        module._read_rows = _Tables(tables)
        module._loaded = {
            table: Rows(saved[f"{name}.ids"], saved[name]) for table, name in names.items()
        }
