"""Brings a loader to the batch at which a resumed loop continues.

A stream with state_dict() is put there in constant time. But loaders read ahead, so the stream's
state at the moment of a checkpoint is of a later batch. Therefore the state is copied when the
stream passes the beginning of a step, and a checkpoint takes the copy for its own step.

Other data is read again and dropped. That can take long, so the log shows the progress.
"""

import contextlib
import copy
import logging
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from _gradfold_startup.patches import replaced
from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.serialization import to_blobs
from gradfold._torch_utils.devices import is_stateful
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_PROGRESS_SECONDS = 10.0  # time between two log lines about skipped batches
_REFILL_BATCHES = 1000  # up to this position, a shuffle buffer is rebuilt by reading again


def is_a(obj: object, *class_names: str) -> bool:
    """Like isinstance(), without an import of the classes."""
    return any(kind.__name__ in class_names for kind in type(obj).__mro__)


def is_stream(loader: object) -> bool:
    """True if the loader cannot skip samples by their indices."""
    return isinstance(getattr(loader, "dataset", None), torch.utils.data.IterableDataset)


def is_of_accelerate(loader: object) -> bool:
    return is_a(loader, "DataLoaderShard", "DataLoaderDispatcher")


def _dataset_of(loader: Any) -> Any:
    dataset = getattr(loader, "dataset", loader)
    return dataset.dataset if is_a(dataset, "IterableDatasetShard") else dataset


def _source_of(loader: Any) -> Any:
    """Returns the object whose state is the position of a stream, or None."""
    if is_stateful(loader) and not is_of_accelerate(loader):
        return loader if is_stream(loader) or not hasattr(loader, "__len__") else None
    # With workers, other processes have the state of the dataset.
    if is_stream(loader) and not loader.num_workers and is_stateful(_dataset_of(loader)):
        return _dataset_of(loader)
    return None


def _has_shuffle_buffer(obj: object) -> bool:
    """True for a shuffled stream of the package `datasets`, and for its loader."""
    parts: list[Any] = [getattr(_dataset_of(obj), "_ex_iterable", None)]
    for part in parts:  # the list grows
        if hasattr(part, "ex_iterable"):
            parts.append(part.ex_iterable)
        parts += getattr(part, "ex_iterables", [])
    return any(is_a(part, "BufferShuffledExamplesIterable") for part in parts)


def warn_of_shuffle_buffer(loaded: Iterable[object]) -> None:
    if any(hasattr(obj, "__iter__") and _has_shuffle_buffer(obj) for obj in loaded):
        logger.warning(
            "the state of a stream of `datasets` lacks its shuffle buffer. This epoch leaves out "
            "the samples that were in the buffer, so the weights will differ from those of an "
            "undisturbed run"
        )


def skip(batches: Iterator[object], count: int) -> None:
    """Reads and drops batches, and logs the progress."""
    if count > 0:
        logger.info("skipping %d batches that were trained on before the checkpoint", count)
    start_time = log_time = time.monotonic()
    for done, _ in zip(range(1, count + 1), batches):
        if time.monotonic() > log_time + _PROGRESS_SECONDS:
            log_time = time.monotonic()
            seconds = (log_time - start_time) * (count - done) / done
            logger.info("skipped %d of %d batches, about %.0f s remain", done, count, seconds)


class Stream:
    """The states of the stream of one epoch. A position is a number of batches.

    Attributes:
        start: The position at which positioned() puts the stream.
    """

    def __init__(self) -> None:
        self.start = 0
        self._states: dict[int, object] = {}  # saved states by their position
        self._source: Any = None
        self._accumulation = 1

    @property
    def has_state(self) -> bool:
        return self._source is not None

    def begin(self, loaders: Sequence[object], accumulation: int, is_resumed: bool) -> None:
        """Begins an epoch. is_resumed: it continues with the ranks and sizes of the checkpoint,
        and all ranks make this call"""
        self._source = _source_of(loaders[0]) if len(loaders) == 1 else None
        self._accumulation, self.start = accumulation, 0
        if is_resumed:
            self._choose_start(loaders[0])
        if not self.start:
            self._states = {}

    def _choose_start(self, loader: object) -> None:
        """Loaders may have collectives, so all ranks must skip the same number of batches."""
        ranks = Ranks()
        position = max(self._states, default=0) if self.has_state else 0
        if position <= _REFILL_BATCHES and _has_shuffle_buffer(self._source):
            position = 0
        is_reader = ranks.rank == 0 or not is_a(loader, "DataLoaderDispatcher")
        positions = ranks.gather(position if is_reader else None, (int, type(None)))
        if len(set(positions) - {None}) == 1:
            self.start = positions[0] or 0
        if not is_reader:
            self._source = None
        if self.start:
            warn_of_shuffle_buffer([self._source])

    @contextlib.contextmanager
    def positioned(self) -> Iterator[None]:
        """An iterator that is made in this block, and reads a batch in it, begins at `start`."""
        source = self._source
        with contextlib.ExitStack() as cleanup:
            if self.start and self.has_state:
                source.load_state_dict(copy.deepcopy(self._states[self.start]))
                if hasattr(source, "set_epoch"):  # Accelerate calls it again, which may rewind
                    cleanup.enter_context(replaced(source, "set_epoch", lambda _: None))
                if hasattr(source, "_starting_state_dict"):  # `datasets` uses it in each epoch
                    cleanup.callback(source.load_state_dict, None)
            yield

    def record(self, position: int, completed: int) -> None:
        """Notes that the stream has delivered `position` batches, of which `completed` are done."""
        is_new = position > max(self._states, default=0)
        if not (self.has_state and is_new and position % self._accumulation == 0):
            return
        try:
            state = copy.deepcopy(self._source.state_dict())
            if not self._states:
                to_blobs(state)
        except Exception:  # the training does not need this call, so it must not fail because of it
            logger.debug("cannot save the state of the stream", exc_info=True)
            self._source = None
            return
        oldest = self._newest(completed)
        self._states = {key: value for key, value in self._states.items() if key >= oldest}
        self._states[position] = state

    def _newest(self, completed: int) -> int:
        return max((position for position in self._states if position <= completed), default=0)

    def state_at(self, completed: int) -> dict[int, object]:
        """Returns what a checkpoint needs to continue after so many batches."""
        position = self._newest(completed)
        return {position: self._states[position]} if position else {}

    def load(self, states: dict[int, object]) -> None:
        self._states = copy.deepcopy(states)
