"""Accelerate offers DeepSpeed and FSDP only on GPUs. install() lets it take the CPU for one."""

import os

from _gradfold_startup.imports import after_import


def _patch_accelerate(accelerate):
    import torch

    state, kind = accelerate.PartialState, accelerate.DistributedType.MULTI_GPU
    torch._C._get_accelerator = lambda: torch.device("cpu")
    state._prepare_backend = lambda *_, **__: ("gloo", kind)
    state.set_device = lambda self: setattr(self, "device", torch.device("cpu"))


def _patch_deepspeed(module):
    module.build_shm_op = lambda: None  # an operator for inference, which would be compiled


def install():
    os.environ["DS_ACCELERATOR"] = "cpu"
    after_import("accelerate", _patch_accelerate)
    after_import("deepspeed.comm.torch", _patch_deepspeed)
