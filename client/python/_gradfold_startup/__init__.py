"""Runs at the start of each Python process of a worker, and at the end of each `import torch`.

An error here would stop every program that uses PyTorch. So this package needs only the standard
library. Without `gradfold worker`, it only makes the name of the backend known.
It is outside the package gradfold, whose import loads NumPy and the C library.

Only pytest loads pytest_plugin.py. It would warn that `import torch` has already imported this
package, without this marker: PYTEST_DONT_REWRITE.
"""

import io
import os
import sys

_WORKER_REPORTS = "GRADFOLD_WORKER_REPORTS"


def on_start_of_python() -> None:
    """Is called by site/sitecustomize.py, before the first line of the script."""
    if _WORKER_REPORTS in os.environ:
        from _gradfold_startup import worker_command

        _print_whole_lines()
        worker_command.install()
        worker_command.set_initial_seeds()


def _print_whole_lines() -> None:
    """With `python -u`, print() writes each of its arguments by itself. A line of another worker
    could then land between them."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.write_through:
            stream.reconfigure(line_buffering=True, write_through=False)


def on_import_of_torch() -> None:
    """Is called through PyTorch's entry point torch.backends."""
    from _gradfold_startup import backend_name

    backend_name.register_on_first_use()
    if _WORKER_REPORTS in os.environ:
        from _gradfold_startup import worker_command

        worker_command.install()  # a wrapper may have replaced PYTHONPATH
