"""What the elastic loop stores of a program's state and settings, and how it compares them.

A job keeps its settings and the keys of its state until it ends. A program that other versions may
have begun adapts to them through a subclass of `Adapter`.
"""

import json
import re
import zlib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from gradfold import errors
from gradfold._arrays.trees import Tree
from gradfold._elastic.outer_step_limits import RULE

Lines = dict[str, str]  # the text of each setting, by its key

_VALUE_LENGTH = 50  # the server's error shows only the beginning of a longer value


def whole_text(value: Any) -> str:
    return json.dumps(value, sort_keys=True, default=str)


def shortened(text: str) -> str:
    """Replaces a long value by its checksum and its beginning."""
    if len(text) <= _VALUE_LENGTH:
        return text
    return f"#{zlib.crc32(text.encode()):08x} {text[:_VALUE_LENGTH]}..."


def lines_of(settings: Mapping[str, Any]) -> Lines:
    return {key: shortened(whole_text(value)) for key, value in settings.items()}


def join(lines: Lines) -> str:
    return "".join(sorted(f"{key}={text}\n" for key, text in lines.items()))


def split(text: str) -> Lines:
    pairs = (line.partition("=") for line in text.split("\n") if line)
    return {key: value for key, _, value in pairs}


def settings_text(settings: str | Mapping[str, Any], local_steps: int) -> str:
    """The server's error shows the first line that differs."""
    text = settings if isinstance(settings, str) else join(lines_of(settings))
    if local_steps > 1:
        return f"local_steps={local_steps}, with version {RULE} of their rule\n{text}"
    return text


def newer_job(job: str | None) -> errors.AlreadyExists:
    name = f"job '{job}'" if job else "the job"
    return errors.AlreadyExists(
        f"cannot continue {name}: a newer version of gradfold has begun it. Upgrade gradfold on "
        "this machine"
    )


class Variation(Protocol):
    def applied(self, number: int, weight_bits: int, seed: int) -> AbstractContextManager[None]:
        """Varies one micro-batch, as gf_variation says. seed: 0 keeps the usual seeds."""


class Adapter:
    """Stores the state as it is, and accepts only equal settings.

    Attributes:
        uncompared: The keys of the stored state whose values may differ between workers.
        variation: Lets the loop measure the rounding of a micro-batch. None: it cannot.
        kernel_options: The program's choices that change its rounding, and may differ by worker.
        exits_after_leave: The program raises SystemExit when its worker has left.
        hides_metrics: The metrics are the program's bookkeeping, and not for the dashboard.
        unchecked_arrays: How many tensors at the end of `like` are not the model's gradients.
    """

    variation: Variation | None = None
    kernel_options: object = None
    exits_after_leave = False
    hides_metrics = False
    unchecked_arrays = 0

    def __init__(self, job: str | None, state: dict[Any, Tree], uncompared: Sequence[str]) -> None:
        self.job, self.state, self.uncompared = job, state, uncompared

    @property
    def compares_programs(self) -> bool:
        """Whether a changed program is refused the result: see receipts.py."""
        return True

    def stored_state(self) -> dict[Any, Tree]:
        """Returns the state with the keys that the job's checkpoints have."""
        return self.state

    def take_loaded(self, stored: dict[Any, Tree]) -> None:
        """Gets the result of `stored_state()`, after a checkpoint was loaded into it."""

    def adapt_to_checkpoint(self, definition: str) -> None:
        """Gets the tree definition of the first checkpoint, before that is loaded."""

    def accepts_settings(self, of_job: str, own: str) -> bool:
        """Gets two different texts. With True, the worker takes that of the job."""
        rule = re.match(r"local_steps=\d+, with version (\d+) of their rule\n", of_job)
        if rule and int(rule[1]) > RULE:
            raise newer_job(self.job)
        return False
