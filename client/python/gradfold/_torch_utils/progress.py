"""Tells the launcher how far the script has come."""

import functools

from _gradfold_startup import messages, sources
from gradfold._torch_utils import gpus
from gradfold._torch_utils.interrupt import interrupt


def on_loop() -> None:
    """Is called when a training loop begins. Files that the script reads from now on are data."""
    gpus.check_present()
    sources.stop()
    interrupt.watch()


@functools.cache  # once in a process
def on_training() -> None:
    """Is called at each sign that the script trains."""
    on_loop()
    messages.tell(messages.TrainingBegun())


def has_trained() -> bool:
    return on_training.cache_info().currsize > 0
