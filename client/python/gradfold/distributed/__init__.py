"""gradfold as a backend of torch.distributed: `init_process_group("gradfold")`.

Scripts need not import this package. PyTorch finds it through entry points.

`_names` decides which groups get this backend. A bucket of DDP then takes this way: `_backend` gets
the call, `_work` queues it, `_collectives` describes it, `_pieces` copies it to the host, and
`_group` submits it to the communicator of the C library. client/comm/engine.h tells the rest.
`_comm_hook` takes part only with gradient compression.
"""

import re
from collections.abc import Callable
from typing import Any

from _gradfold_startup import patches

OLDEST_PYTORCH = (2, 9)


def check_pytorch() -> None:
    """Raises RuntimeError if the backend cannot work with this PyTorch."""
    import torch

    version = tuple(map(int, re.findall("[0-9]+", torch.__version__)[:2]))
    if version < OLDEST_PYTORCH:
        raise RuntimeError(
            f"cannot use gradfold as a backend of PyTorch {torch.__version__}: it needs "
            f"{'.'.join(map(str, OLDEST_PYTORCH))} or newer. Upgrade PyTorch"
        )


def register(name: str = "gradfold", *, before_new_group: Callable[[], None] | None = None) -> None:
    """Registers the backend with torch.distributed. An installed gradfold needs no such call.

    Args:
        name: The name for `init_process_group()`. It may replace "gloo" or "nccl".
        before_new_group: Is called before each process group is created.

    Raises:
        RuntimeError: PyTorch is too old, or lacks a private name that the backend needs.
    """
    check_pytorch()
    patches.BACKEND.require()
    import torch

    from gradfold._torch_utils import compat
    from gradfold.distributed import _backend_choice

    def create(options: compat.BackendOptions) -> Any:
        # Imported late, because register() may run during `import torch`.
        from gradfold.distributed import _backend

        if before_new_group is not None:
            before_new_group()
        return _backend.create(_backend_choice.asked_name(), options)

    device = torch.accelerator.current_accelerator()
    compat.register_backend(create, ["cpu", device.type] if device else ["cpu"])
    _backend_choice.replace(name)
