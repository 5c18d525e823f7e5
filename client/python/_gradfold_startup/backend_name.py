"""Lets `init_process_group("gradfold")` work without an import, also before PyTorch 2.14."""

import sys
from typing import Any


def register_on_first_use() -> None:
    """Does what newer versions do with the entry point torch.distributed.backends. Registering the
    name at once would change how PyTorch creates the groups of other programs."""
    backend: Any = getattr(sys.modules.get("torch.distributed"), "Backend", None)
    if backend is None or hasattr(backend, "_ensure_backend_registered"):
        return
    from _gradfold_startup import patches  # only older versions pay for this import

    def new(cls: type, name: object) -> object:
        if "gradfold" in str(name).lower():
            from gradfold import distributed

            distributed.register()
        return original(cls, name)

    original = patches.wrap(backend, "__new__", new)
