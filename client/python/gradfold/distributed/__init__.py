"""gradfold as a backend of torch.distributed: `init_process_group("gradfold")`.

Scripts need not import this package, because PyTorch finds it through entry points.

The ranks find each other in `_bootstrap`, and start their servers in `_private_servers`. When DDP
reduces a bucket of gradients, the bucket passes through these modules:

1. `_backend` receives PyTorch's call, and `_work` queues it.
2. `_collectives` describes the operation, and `_pieces` copies the tensor to the host.
3. `_group` submits it to the C library, which runs it as client/collectives/engine.h describes.

`_comm_hook` is used only for gradient compression.
"""

from typing import Any

from _gradfold_startup import patches


def register() -> None:
    """Registers the backend with torch.distributed. An installed gradfold needs no such call.

    Raises:
        RuntimeError: PyTorch is too old, or lacks a private name that the backend needs.
    """
    import torch

    patches.check_pytorch()
    patches.BACKEND.require()

    from gradfold._torch_utils import compat
    from gradfold.distributed import _subgroups

    def create(options: compat.BackendOptions) -> Any:
        # Imported late, because register() may run during `import torch`.
        from gradfold.distributed import _backend

        return _backend.create(options)

    device = torch.accelerator.current_accelerator()
    compat.register_backend(create, ["cpu", device.type] if device else ["cpu"])
    _subgroups.install()
