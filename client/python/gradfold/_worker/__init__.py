"""Connects the layers in a training process. PyTorch calls this module through entry points."""

import logging
import os

from gradfold import distributed
from gradfold._util import env
from gradfold._util.log import log_to_stderr

logger = logging.getLogger(__name__)


def prepare() -> None:
    """Runs during `import torch` in each process that `gradfold run` has started."""
    log_to_stderr("gradfold")
    try:
        distributed.check_pytorch()
    except RuntimeError as error:  # the script has started another Python, which must not fail
        logger.debug("%s", error)
        return
    from gradfold._worker import first_step, scan_points
    from gradfold.distributed import _backend_choice, _init_method

    is_native = bool(os.environ.get(env.IS_NATIVE))
    first_step.install()
    scan_points.install()
    _backend_choice.install()
    _init_method.explain_waits(is_native)
    if not is_native:
        register_backend("gloo")
        register_backend("nccl")
        _init_method.serve_workers()


def register_backend(name: str = "gradfold") -> None:
    """Registers the backend, with DiLoCo on top if the environment asks for it."""
    distributed.register(name, before_new_group=_install_diloco)


def _install_diloco() -> None:
    if os.environ.get(env.SYNC_EVERY):
        from gradfold._diloco import hooks  # imports FSDP, which needs a fully imported torch

        hooks.install()
