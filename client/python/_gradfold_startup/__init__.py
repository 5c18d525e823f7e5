"""Runs at the start of each Python process of a worker, and at the end of each `import torch`.

An error here would stop every program that uses PyTorch. So this package needs only the standard
library. Without `gradfold run` or `gradfold worker`, it only makes the name of the backend known.
It is outside the package gradfold, whose import loads NumPy and the C library.
"""

import functools
import io
import os
import sys

_ATTEMPT_ID = "GRADFOLD_ATTEMPT_ID"
_WORKER_REPORTS = "GRADFOLD_WORKER_REPORTS"


def on_start_of_python() -> None:
    """Is called by site/sitecustomize.py, before the first line of the script."""
    if _ATTEMPT_ID in os.environ:
        from _gradfold_startup import seeds

        _print_whole_lines()
        _watch_script()
        seeds.set_initial_seeds()
    elif _WORKER_REPORTS in os.environ:
        from _gradfold_startup import worker_command

        _print_whole_lines()
        worker_command.install()
        worker_command.set_initial_seeds()


def _print_whole_lines() -> None:
    """torchrun starts Python with -u, where print() writes each of its arguments by itself. A line
    of the launcher, or of another rank, could then land between them."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.write_through:
            stream.reconfigure(line_buffering=True, write_through=False)


@functools.cache  # once in a process
def _watch_script() -> None:
    from _gradfold_startup import exceptions, integrations, launchers, sources, stacks

    exceptions.watch()
    integrations.install()
    launchers.watch()
    sources.watch()
    stacks.offer()


def on_import_of_torch() -> None:
    """Is called through PyTorch's entry point torch.backends."""
    from _gradfold_startup import backend_name

    backend_name.register_on_first_use()
    if _ATTEMPT_ID in os.environ:
        from gradfold import _worker

        _watch_script()  # a wrapper may have replaced PYTHONPATH. For seeds, it is too late
        _worker.prepare()
    elif _WORKER_REPORTS in os.environ:
        from _gradfold_startup import worker_command

        worker_command.install()  # a wrapper may have replaced PYTHONPATH
