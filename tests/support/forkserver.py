"""Starts processes as forks of one that has imported the libraries, which takes many seconds.

That process never computes with PyTorch, because no fork is possible after a backward pass."""

import multiprocessing
import os

import pytest
from harness import SUPPORT

_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(
    [
        "pytest",
        "torch",
        "torch._dynamo",
        "torch.distributed.fsdp",
        "torch.distributed.tensor",
        "transformers.trainer",
        "transformers.models.llama.modeling_llama",
        "peft",
        "pytorch_lightning",
        "gradfold.torch",
        "gradfold.distributed._backend",
        "freeze_heap",
    ]
)


def fork(target, *arguments):
    """Returns a multiprocessing.Process that has begun to call target(*arguments)."""
    process = _context.Process(target=target, args=arguments)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", SUPPORT, prepend=os.pathsep)  # the preload ignores sys.path
        process.start()
    return process
