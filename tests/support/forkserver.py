"""Starts processes as forks of one that has imported the libraries, which takes many seconds.

That process never computes with PyTorch, because no fork is possible after a backward pass."""

import multiprocessing
import multiprocessing.forkserver
import os
import sys
import threading

import pytest
from harness import SUPPORT

PYTORCH_MODULES = [
    "torch",
    "torch._dynamo",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "gradfold.distributed._backend",
]
FRAMEWORK_MODULES = [
    "transformers.trainer",
    "transformers.trainer_seq2seq",
    *(f"transformers.models.{name}.modeling_{name}" for name in ("llama", "llava", "t5")),
    "peft",
    "pytorch_lightning",
    "trl.trainer.sft_trainer",
    "gradfold._trainer",
    "gradfold.torch",
    "gradfold.transformers",
]

_patching = threading.Lock()


class ForkServer:
    """Starts at the first fork, with these further variables, and imports the modules."""

    def __init__(self, modules, variables=None):
        self._variables = variables or {}
        self._server = multiprocessing.forkserver.ForkServer()
        self._server.set_forkserver_preload(["pause_collector", "pytest", *modules, "freeze_heap"])

    def fork(self, target, *arguments):
        """Returns a multiprocessing.Process that has begun to call target(*arguments)."""
        process = multiprocessing.get_context("forkserver").Process(target=target, args=arguments)
        with _patching, pytest.MonkeyPatch.context() as patch:
            for name, value in self._variables.items():
                patch.setenv(name, value)
            patch.setenv("PYTHONPATH", SUPPORT, prepend=os.pathsep)
            # The server imports its modules with the sys.path of this process.
            patch.setattr(sys, "path", [*os.environ["PYTHONPATH"].split(os.pathsep), *sys.path])
            # multiprocessing has no option for a second server.
            connect = self._server.connect_to_new_process
            patch.setattr(multiprocessing.forkserver, "connect_to_new_process", connect)
            process.start()
        return process


# Tests share this one, because each further server would import the libraries again.
fork = ForkServer([*PYTORCH_MODULES, *FRAMEWORK_MODULES]).fork
