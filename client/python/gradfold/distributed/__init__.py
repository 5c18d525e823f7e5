"""gradfold as a backend of torch.distributed: `init_process_group("gradfold")`.

Scripts need not import this package. PyTorch finds it through entry points.

The ranks meet in `_bootstrap`, and start their servers in `_private_servers`. A bucket of DDP then
takes this way: `_backend` gets the call, `_work` queues it, `_collectives` describes it, `_pieces`
copies it to the host, and `_group` submits it to the communicator of the C library.
client/collectives/engine.h tells the rest. `_comm_hook` takes part only with gradient compression.
"""

import re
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


def register() -> None:
    """Registers the backend with torch.distributed. An installed gradfold needs no such call.

    Raises:
        RuntimeError: PyTorch is too old, or lacks a private name that the backend needs.
    """
    check_pytorch()
    patches.BACKEND.require()
    import torch

    from gradfold._torch_utils import compat
    from gradfold.distributed import _subgroups

    def create(options: compat.BackendOptions) -> Any:
        # Imported late, because register() may run during `import torch`.
        from gradfold.distributed import _backend

        return _backend.create(options)

    device = torch.accelerator.current_accelerator()
    compat.register_backend(create, ["cpu", device.type] if device else ["cpu"])
    _subgroups.install()
