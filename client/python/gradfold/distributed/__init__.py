"""gradfold as a backend of torch.distributed: `init_process_group("gradfold")`.

Programs need not import this package. PyTorch finds it through entry points.
"""

import re
from typing import Any

OLDEST_PYTORCH = (2, 14)


def check_pytorch() -> None:
    """Raises RuntimeError if the backend cannot work with this PyTorch."""
    import torch

    version = tuple(map(int, re.findall("[0-9]+", torch.__version__)[:2]))
    if version < OLDEST_PYTORCH:
        raise RuntimeError(
            f"cannot use gradfold as a backend of PyTorch {torch.__version__}: it needs "
            f"{'.'.join(map(str, OLDEST_PYTORCH))} or newer. Upgrade PyTorch"
        )


def register(name: str = "gradfold") -> None:
    """Makes the backend available under a name, which may be that of one of PyTorch's own. Raises
    RuntimeError if PyTorch is too old."""
    check_pytorch()
    import torch

    from gradfold._torch_utils import internals

    def create(options: Any, own_options: Any) -> Any:
        from gradfold.distributed import (
            _backend,  # only now, because register() may run during `import torch`
        )

        return _backend.create(name, options, own_options)

    device = torch.accelerator.current_accelerator()
    internals.register_backend(name, create, ["cpu", device.type] if device else ["cpu"])


def prepare_worker() -> None:
    """Called during `import torch` in each process that `gradfold run` has started."""
    try:
        check_pytorch()
    except RuntimeError:  # the program has started another Python: `import torch` must not fail
        return
    from gradfold.distributed._store import serve_workers

    register("gloo")
    register("nccl")
    serve_workers()
