"""Under --mirror, a worker pauses before some optimizer steps, while its launcher scans."""

import contextlib
import functools
import os

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from _gradfold_startup import messages
from gradfold._util import env

_PROCESS_STEPS = 1 << 40  # a later process of a shell script counts from the next multiple


class _Steps:
    def __init__(self) -> None:
        self._count: int | None = None
        self._next_scan_step = 0

    def before_step(self, *_: object) -> None:
        if torch.compiler.is_compiling():
            return
        if self._count is None:
            self._count = _PROCESS_STEPS * messages.count(messages.CountStarts(env.MIRROR))
        self._count += 1
        if self._count >= self._next_scan_step:
            with contextlib.suppress(OSError):  # this process ends with its launcher
                request = messages.ScanPoint(messages.MIRROR_OPTION, self._count)
                self._next_scan_step = messages.ask(request)


@functools.cache  # once in a process
def install() -> None:
    if os.environ.get(env.MIRROR):
        register_optimizer_step_pre_hook(_Steps().before_step)
        with contextlib.suppress(OSError):
            messages.ask(messages.ScanPoint(messages.MIRROR_OPTION, 0))
