"""Gives a worker the batches of a step, wherever in the data that step lies."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from typing import Any

from gradfold._torch_utils.data import Reader

_SKIPPING_SECONDS = 10  # between two progress messages


@dataclasses.dataclass
class Position:
    """Where a step begins in the data. It is a part of the job's state.

    Attributes:
        batches: The number of batches that the epoch has before the step.
        checksum: Of those batches. It is 0 at the beginning of an epoch.
    """

    epoch: int = 0
    batches: int = 0
    checksum: int = 0

    def state_dict(self) -> dict[str, int]:
        return dataclasses.asdict(self)

    def load_state_dict(self, saved: dict[str, int]) -> None:
        vars(self).update(saved)


class StepBatches:
    """Reads a batch only when it is needed, so that the loader prefetches during the computing.

    The batches of the current step are kept, because a worker can get them in any order, and can
    repeat a step.
    """

    def __init__(self, reader: Reader, accumulation: int, log: Callable[[str], None]) -> None:
        self._reader, self._accumulation, self._log = reader, accumulation, log
        self._iterator: Iterator[Any] | None = None
        self._has_ended = False  # the iterator has no further batch
        self._first = 0  # the number of the current step's first batch in its epoch
        # From that batch on: what the reader has returned, and the epoch's checksum before each.
        self._items: list[Any] = []
        self._checksums = [0]

    def _read_until(self, count: int) -> bool:
        """Returns False if the epoch ends before `_items` has that length."""
        assert self._iterator is not None
        while len(self._items) < count and not self._has_ended:
            items = self._reader.read(self._iterator, 1)
            self._has_ended = not items
            self._items += items
            self._checksums += [self._reader.checksum] * len(items)
        return len(self._items) >= count

    def go_to(self, position: Position) -> bool:
        """Begins a step. Returns False if the data do not lead to that position."""
        is_ahead = self._reader.epoch == position.epoch and self._first <= position.batches
        if self._iterator is None or not is_ahead:
            self.close()  # so that the processes of two epochs never run together
            self._iterator = self._reader.open_epoch(position.epoch)
            self._has_ended, self._first, self._checksums = False, 0, [0]
        told_at = time.monotonic()
        while self._first < position.batches and self._read_until(1):
            del self._items[0], self._checksums[0]
            self._first += 1
            if time.monotonic() > told_at + _SKIPPING_SECONDS:
                told_at = time.monotonic()
                self._log(
                    f"reading the data that the job has used in this epoch: batch "
                    f"{self._first:,} of {position.batches:,}"
                )
        return self._read_until(1) and self._checksums[0] == position.checksum

    def has(self, index: int) -> bool:
        """The last step of an epoch can be short."""
        return self._read_until(index + 1)

    def load(self, index: int) -> Any:
        return self._reader.load(self._items[index], self._first + index)

    def next_position(self) -> Position:
        """Reads one batch beyond the step, because a stream does not know its length."""
        if not self.has(self._accumulation):
            return Position(self._reader.epoch + 1)
        batches = self._first + self._accumulation
        return Position(self._reader.epoch, batches, self._checksums[self._accumulation])

    def close(self) -> None:
        """Ends the loader's processes."""
        self._iterator, self._items = None, []
