"""Reports the exception that ends a process, so that the terminals of all machines can show it."""

import sys
from collections.abc import Callable
from typing import Any, NoReturn

from _gradfold_startup import patches
from _gradfold_startup.messages import Raised, tell

_has_failed_collective = False


def watch() -> None:
    sys.addaudithook(_on_event)  # libraries replace sys.excepthook

    def exit(status: Any = None, /) -> NoReturn:
        """Hydra and argparse catch an exception, print it, and exit."""
        handled = sys.exc_info()[1]
        if isinstance(status, str):
            tell(Raised(f"SystemExit: {status}"))
        elif status and isinstance(handled, Exception):
            report_exception(handled)
        original(status)

    if patches.EXIT_REPORT.is_available():
        original: Callable[[Any], NoReturn] = patches.wrap(sys, "exit", exit)


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "sys.excepthook" and isinstance(arguments[2], Exception):
        report_exception(arguments[2])


def report_exception(error: Exception) -> None:
    paragraph = str(error).strip().partition("\n\n")[0]  # PyTorch appends stacks to some errors
    text = " ".join(f"{type(error).__name__}: {paragraph}".split())
    tell(Raised(text, _is_consequence(error)))


def note_failed_collective() -> None:
    """Is called when a future gets the error of a collective. PyTorch loses its type there."""
    global _has_failed_collective
    _has_failed_collective = True


def _is_consequence(error: BaseException) -> bool:
    """Returns True if this rank has only waited for another one, or has heard of its failure."""
    if getattr(error, "is_of_other_rank", False):
        return True
    if _has_failed_collective and type(error) is RuntimeError:
        return True
    kinds = type(error).__mro__
    is_ours = any(kind.__module__ == "gradfold.errors" for kind in kinds)
    if is_ours or any(kind.__name__ == "DistError" for kind in kinds):
        return True
    return error.__cause__ is not None and _is_consequence(error.__cause__)
