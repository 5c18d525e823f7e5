"""Writes an exported model in the format that the name of the output asks for."""

import contextlib
import importlib
import json
import logging
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import BinaryIO

import torch

from gradfold._checkpoint.export.model import Model
from gradfold._checkpoint.export.pretrained import Layout
from gradfold._checkpoint.state.variables import hashes
from gradfold._checkpoint.storage.local_store import NewFile

logger = logging.getLogger(__name__)

_TORCH_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".pkl", ".tar")
# Suffixes of model formats that export does not write.
_UNKNOWN_SUFFIXES = (".gguf", ".onnx", ".h5", ".npz", ".msgpack", ".zip")
_DTYPES = {  # maps dtypes to their names in safetensors
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.float8_e4m3fn: "F8_E4M3",
    torch.float8_e5m2: "F8_E5M2",
    torch.complex64: "C64",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


def write(model: Model, output: str) -> int:
    """Returns the number of tensors that were written.

    Raises:
        ValueError: The model does not fit the format.
        OSError: A file cannot be written, or exists already.
    """
    path = Path(output)
    suffix = "" if output.endswith(os.sep) or path.is_dir() else path.suffix.lower()
    if suffix in _UNKNOWN_SUFFIXES:
        raise ValueError(f"{suffix} is not supported. Name a directory, or a .safetensors or .pt")
    if suffix in _TORCH_SUFFIXES:
        with _new_file(path) as stream:
            torch.save(model.weights, stream)
    elif suffix == ".safetensors":
        _write_safetensors(model.weights, path)
    elif model.layout:
        return _write_pretrained(model, model.layout, path)
    else:
        _write_safetensors(model.weights, path / "model.safetensors")
        logger.info("the checkpoint has no configuration for from_pretrained(), only weights")
    if model.frozen:
        _warn_of_frozen(model)
    return len(model.weights)


def _warn_of_frozen(model: Model) -> None:
    advice = (
        "Build the model as the script does, with its adapters if it has any, and load the file "
        "with strict=False"
    )
    if model.layout and model.frozen.keys().isdisjoint(model.layout["keys"].values()):
        advice = f"For {model.layout['loader']}.from_pretrained(), name a directory: -o DIR"
    logger.warning("checkpoints omit frozen parameters, here %d. %s", len(model.frozen), advice)


def _write_pretrained(model: Model, layout: Layout, directory: Path) -> int:
    names = layout["keys"].values()
    weights = model.weights
    if not model.frozen.keys().isdisjoint(names):
        weights = weights | _frozen_of_base(model, layout)
    if missing := sorted(set(names) - weights.keys()):
        raise ValueError(
            f"from_pretrained() needs the frozen parameter {missing[0]}, which neither the "
            "checkpoint nor a base model on this machine has. Name a "
            ".safetensors file, and load it with strict=False into the model that the script builds"
        )
    for name in (layout["weights_file"], *layout["texts"]):
        if name != os.path.basename(name) or not name.endswith((".json", ".safetensors")):
            # The checkpoint may be forged.
            raise ValueError(f"the checkpoint names the file {name!r}")
        _check_free(directory / name)
    tensors = {key: weights[name] for key, name in layout["keys"].items()}
    _write_safetensors(tensors, directory / layout["weights_file"])
    for name, text in layout["texts"].items():
        with _new_file(directory / name) as stream:
            stream.write(text.encode())
    if outside := [name for name in model.weights if not name.startswith(layout["prefix"])]:
        logger.warning(
            "the directory has only the model '%s', and lacks tensors such as %s. A .safetensors "
            "file has all of them",
            layout["prefix"].removesuffix("."),
            outside[0],
        )
    logger.info(
        "%s.from_pretrained() loads this directory. It lacks the tokenizer, with any added tokens",
        layout["loader"],
    )
    if layout["loader"] == "PeftModel":
        logger.warning(
            "the directory lacks the frozen base model. If the script has changed that, as by "
            "resize_token_embeddings() or a merged adapter, use the script's own save_pretrained()"
        )
    return len(tensors)


def _frozen_of_base(model: Model, layout: Layout) -> dict[str, torch.Tensor]:
    """Returns the parameters of the base model that are equal to the omitted ones."""
    if not layout["base"]:
        return {}
    try:
        loader = getattr(importlib.import_module("transformers"), layout["loader"])
        base = loader.from_pretrained(
            layout["base"],
            dtype=json.loads(layout["texts"]["config.json"])["dtype"],
            local_files_only=True,
            trust_remote_code=False,
        )
    except Exception as error:
        logger.warning("cannot load the base model '%s': %s", layout["base"], error)
        return {}
    tensors = {layout["prefix"] + name: tensor for name, tensor in base.state_dict().items()}
    return {
        name: tensors[name]
        for name, expected in model.frozen.items()
        if name in tensors and hashes(tensors[name]) == expected
    }


def _write_safetensors(tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    """Writes one tensor after the other. Unlike the library, this accepts tied weights."""
    for name, tensor in tensors.items():
        is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
        if not is_plain or tensor.dtype not in _DTYPES:
            raise ValueError(f"safetensors cannot store {name}. Name a .pt file")
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())  # keeps all aligned
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    offset = 0
    for name in names:
        tensor = tensors[name]
        header[name] = {
            "dtype": _DTYPES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, offset + tensor.nbytes],
        }
        offset += tensor.nbytes
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    with _new_file(path) as stream:
        stream.write(len(encoded).to_bytes(8, "little") + encoded)
        for name in names:
            if tensors[name].numel():
                elements = tensors[name].contiguous().as_strided([tensors[name].numel()], [1])
                stream.write(elements.view(torch.uint8).numpy().data)


def _check_free(path: Path) -> None:
    if os.path.lexists(path):
        raise FileExistsError(f"'{path}' exists. Delete it, or name a different output")


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[BinaryIO]:
    _check_free(path)
    with contextlib.closing(NewFile(path.parent)) as file:
        with open(file.descriptor, "wb", closefd=False) as stream:
            yield stream
        file.commit(path)
