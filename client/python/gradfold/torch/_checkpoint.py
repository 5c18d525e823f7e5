"""Saves and loads the state of a worker. A checkpoint contains numbers and text, never code: see
_state.py."""

import math
import os
from typing import Any, Dict, Optional

import numpy as np
import torch

from ._devices import device_of, load_state, placed
from ._joined import OneOrMore, as_one
from ._state import pieces, unpack, without_functions
from ._training import describe_optimizer, load_optimizer, round_of
from ._wrapped import WrappedOptimizer

_PARTS = ("model", "optimizer")
_HEAD = b"gradfold checkpoint\n"


def save_checkpoint(path: str, model: torch.nn.Module, optimizer: OneOrMore, **more: Any) -> None:
    """Saves the model, the optimizer and further values, such as `step=…` or
    `schedule=scheduler.state_dict()`. Call it after `step()`. If the process is killed meanwhile,
    the old file remains. A power failure may damage the file."""
    if any(hasattr(part, "unshard") for part in model.modules()):
        raise TypeError("cannot save a model with FSDP2: use torch.distributed.checkpoint")
    more = {key: without_functions(value) for key, value in more.items()}
    content = {"model": model.state_dict(),
               "optimizer": describe_optimizer(model, as_one(optimizer)), **more}
    data = pieces(content)
    temporary = f"{path}.{os.urandom(8).hex()}.new"  # several workers may save to one path
    with open(temporary, "wb") as file:
        file.write(_HEAD)
        file.writelines(piece.data for piece in data)
    os.replace(temporary, path)


def load_checkpoint(path: str, model: torch.nn.Module,
                    optimizer: OneOrMore) -> Optional[Dict[str, Any]]:
    """Restores the model and the plain optimizer, before it is wrapped. Returns the further values
    and "round", the number of steps so far, or None if there is no such file. Tensors that were
    saved from a device come back on the device of the model."""
    if isinstance(optimizer, WrappedOptimizer):
        raise TypeError(f"cannot load '{path}' now: load the checkpoint before you make the "
                        f"{type(optimizer).__name__}. The other workers may be ahead of the file")
    try:
        data = np.memmap(path, np.uint8, "r")
        if bytes(data[:len(_HEAD)]) != _HEAD:
            raise ValueError("the file has another head")
        content = unpack(data[len(_HEAD):], growth=math.inf)
    except FileNotFoundError:
        return None
    except (TypeError, ValueError) as error:
        raise ValueError(f"cannot load '{path}': the file is damaged, or save_checkpoint() did not "
                         "write it") from error
    device = device_of(model)
    load_state(model, content["model"], device)
    optimizer = as_one(optimizer)
    load_optimizer(model, optimizer, content["optimizer"])
    return {"round": round_of(optimizer),
            **{key: placed(value, None, device) for key, value in content.items()
               if key not in _PARTS}}
