"""Connects the layers in a training process. PyTorch calls this module through entry points."""

import logging
import os

from _gradfold_startup import patches
from _gradfold_startup.messages import MIRROR_OPTION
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
    from gradfold._worker import scan_points

    if not _has_names_of_backend():
        scan_points.install()  # --mirror needs no private name
        return
    from gradfold._worker import first_step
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


def _has_names_of_backend() -> bool:
    """Returns False, with a warning, if the script must run as under torchrun.

    Raises:
        RuntimeError: A name is missing, and an option or a checkpoint needs the backend.
    """
    reason = patches.BACKEND.unsupported_reason()
    if reason is None:
        return True
    if os.environ.get(env.BACKEND) == "gradfold":
        raise patches.refusal(f"cannot use --backend gradfold: {reason}")
    if os.environ.get(env.SYNC_EVERY):
        raise patches.refusal(f"cannot use --sync-every: {reason}")
    if os.environ.get(env.COMPRESSION, "none") != "none":
        raise patches.refusal(f"cannot use --compression: {reason}")
    if _machine_has_checkpoint():
        raise patches.refusal(f"cannot resume this job from its checkpoint: {reason}")
    return patches.BACKEND.is_available()


def _machine_has_checkpoint() -> bool:
    from gradfold._checkpoint.storage.local_store import LocalStore, saved_files

    if not os.environ.get(env.CHECKPOINTS):
        return False
    store = LocalStore.from_json(os.environ[env.CHECKPOINTS])
    files = saved_files(store.directory.glob(f"generation{store.generation}-loop*"))
    script_files = store.mirror_directory(MIRROR_OPTION)  # the script resumes from these itself
    return bool(store.complete_snapshots()) or any(file.parent != script_files for file in files)


def register_backend(name: str = "gradfold") -> None:
    """Registers the backend, with DiLoCo on top if the environment asks for it."""
    distributed.register(name, before_new_group=_install_diloco)


def _install_diloco() -> None:
    if os.environ.get(env.SYNC_EVERY):
        from gradfold._diloco import hooks  # imports FSDP, which needs a fully imported torch

        hooks.install()
