"""gradfold as a backend of torch.distributed: `init_process_group("gradfold")`.

Programs need not import this package. PyTorch finds it through entry points.
"""


def register(name: str = "gradfold") -> None:
    """Makes the backend available under a name. Raises RuntimeError if PyTorch is too old."""
    from ._backend import register_as
    register_as(name)


def prepare_worker() -> None:
    """Called during `import torch` in each process that `gradfold run` has started."""
