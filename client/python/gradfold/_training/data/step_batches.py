"""Gives a worker the batches of a step, wherever in the data that step lies."""

import bisect
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from gradfold._elastic.log import log_line
from gradfold._training.data import index_reader, loaders
from gradfold._training.data.batches import Batch, checksum_of, copy_of
from gradfold._training.data.index_reader import IndexReader

_SKIPPING_SECONDS = 10  # between two progress messages


class DifferentData(Exception):
    """This worker's data are not those of the job. The text says what to do."""


class SkippingStopped(Exception):
    """The worker has to leave before it has reached the job's position in the data."""


class PrefetchingLoop(Protocol):
    """What prefetching needs of the ElasticLoop."""

    def _forecast(self) -> tuple[int, range]: ...

    def _report_load(self, waited_seconds: float, load_seconds: float, loaders: int) -> None: ...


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

    def load_state_dict(self, saved: Mapping[str, int]) -> None:
        vars(self).update(saved)


def split(units: int, count: int) -> list[range]:
    """Returns `count` consecutive shares of nearly equal size, or fewer if one would be empty."""
    count = min(count, units)
    ends = [number * units // count for number in range(count + 1)]
    return [range(begin, end) for begin, end in itertools.pairwise(ends)]


def _expected_microbatches(index: int, loop: PrefetchingLoop, count: int) -> Iterator[int]:
    """The numbers count from the beginning of the current step, and continue through later ones."""
    assignment_end, part = loop._forecast()
    yield from range(index, assignment_end)
    if index in part:  # a worker takes from other parts only when its own is done
        yield from range(assignment_end, part.stop)
    if part:
        for first in itertools.count(count, count):
            yield from range(first + part.start, first + part.stop)


def expected_places(
    place: int, loop: PrefetchingLoop, current: Sequence[range], later: Sequence[range]
) -> Iterator[int]:
    """Yields `place`, and then the batches that the worker will probably need, in ascending order.

    The numbers count from the beginning of the current step, and continue through later steps.

    Args:
        current: The batches of each micro-batch of the current step.
        later: The same for a whole step.
    """
    yield place
    index = bisect.bisect_right(current, place, key=lambda share: share.start) - 1
    for expected in _expected_microbatches(index, loop, len(later)):
        steps, index = divmod(expected, len(later))
        if steps > 0:
            yield from (steps * later[-1].stop + own for own in later[index])
        elif index < len(current):
            yield from (own for own in current[index] if own > place)


def _order_of(batches: list[Batch]) -> int:
    """Labels show the order even if the floats are augmented, unless all batches have the same."""
    labels = {checksum_of([batch], with_floats=False) for batch in batches[:-1]}
    return checksum_of(batches, with_floats=len(labels) < 2)


class StepBatches:
    """Reads a batch only when it is needed, so that the loader prefetches during the computing.

    The batches of the current step are kept, because a worker can get them in any order, and can
    repeat a step. Of an indexed dataset, only the indices are read and kept.

    Attributes:
        settings: What other workers must have, too, to read the same batches.
        first_step: The batches of step 0. Its user may empty this list.
        first_floats: A sketch of the floats in those batches.
        batch_checksums: One for each batch that has been read since the current step began.
        survey: Of epoch 0. It may read further batches only before the first `go_to()`.
    """

    def __init__(
        self,
        loader: loaders.Loader,
        seed: int,
        accumulation: int,
        refusal: Callable[[str], Exception],
        report: Callable[[str, str], None],
    ) -> None:
        kind = IndexReader if index_reader.can_read(loader) else loaders.Reader
        self._reader = reader = kind(loader, seed, accumulation, refusal)
        self._accumulation, self._report = accumulation, report
        self.settings = dict(reader.settings)
        if not isinstance(reader, IndexReader):
            self.settings["dataloader_num_workers"] = reader.processes
        self.first_floats = reader.first_floats
        # None: the order of the epochs needs no check, or has had it.
        self._first_order = _order_of(reader.first_step) if reader.is_stream else None
        self.first_step, reader.first_step = reader.first_step, []
        self.survey = reader.survey()
        self._iterator: Iterator[Batch] | None = None
        self._has_ended = False  # the iterator has no further batch
        self._first = 0  # the number of the current step's first batch in its epoch
        # From that batch on: what the reader has returned, and the epoch's checksum before each.
        self._items: list[Batch] = []
        self._checksums = [0]
        self.batch_checksums: list[int] = []

    def _read_until(self, count: int) -> bool:
        """Returns False if the epoch ends before `_items` has that length."""
        assert self._iterator is not None
        while len(self._items) < count and not self._has_ended:
            items = self._reader.read(self._iterator, 1)
            self._has_ended = not items
            self._items += items
            self._checksums += [self._reader.checksum] * len(items)
            self.batch_checksums += [checksum_of(item, with_floats=False) for item in items]
        return len(self._items) >= count

    def go_to(
        self, position: Position, wants_to_leave: Callable[[], bool], has_other_data: bool
    ) -> None:
        """Begins a step. With `has_other_data`, the position's checksum is not compared.

        Raises:
            DifferentData: The data do not lead to that position.
            SkippingStopped: `wants_to_leave()` was true while earlier steps were being read.
        """
        is_ahead = self._reader.epoch == position.epoch and self._first <= position.batches
        if self._iterator is None or not is_ahead:
            self._open_epoch(position.epoch)
        self._skip_to(position.batches, wants_to_leave)
        has_batch = self._read_until(1)
        if not has_batch or (self._checksums[0] != position.checksum and not has_other_data):
            raise DifferentData(
                f"in epoch {position.epoch}, this worker reads different data than the job has "
                "read, or none. Give all workers the same files, and make each pass over the data "
                "start from the beginning"
            )
        if self._first_order is not None and position.epoch > 0 and position.batches == 0:
            self._check_order()

    def _open_epoch(self, epoch: int) -> None:
        self.close()  # so that the processes of two epochs never run together
        self._iterator = self._reader.open_epoch(epoch)
        self._has_ended, self._first, self._checksums = False, 0, [0]

    def _skip_to(self, first: int, wants_to_leave: Callable[[], bool]) -> None:
        """From one step to the next, the batches are read already, so no such step is given up."""
        told_at = time.monotonic()
        while self._first < first:
            if not self._items and wants_to_leave():
                raise SkippingStopped
            if not self._read_until(1):
                return
            del self._items[0], self._checksums[0], self.batch_checksums[0]
            self._first += 1
            if time.monotonic() > told_at + _SKIPPING_SECONDS:
                told_at = time.monotonic()
                log_line(
                    f"reading the data that the job has used in this epoch: batch "
                    f"{self._first:,} of {first:,}"
                )

    def _check_order(self) -> None:
        """A stream that counts its passes in a persistent process loses that count here."""
        self._read_until(self._accumulation)
        first_order, self._first_order = self._first_order, None
        if _order_of(self._items[: self._accumulation]) != first_order:
            return
        epoch = self._reader.epoch
        reason = (
            f"epoch {epoch} begins with the same batches as epoch 0. The loader's processes "
            "restart in each epoch, even with persistent_workers=True"
        )
        remedy = (
            "If the stream should be shuffled anew, give its dataset a method set_epoch(epoch), "
            "and derive the order from that number"
        )
        is_wrong = False
        if self._reader.was_persistent:
            self.close()
            is_wrong = self._reader.needs_persistent_processes()
            self._open_epoch(epoch)
        if is_wrong:
            self._report(reason, remedy)
        else:
            log_line(f"{reason}. {remedy}", is_warning=True)

    def has(self, index: int) -> bool:
        """The last step of an epoch can be short."""
        return self._read_until(index + 1)

    def load(self, index: int, loop: PrefetchingLoop, shares: Sequence[range]) -> Batch:
        """Returns a batch of the loop's current micro-batch. The program may change it.

        Args:
            shares: The batches of each micro-batch of a whole step.
        """
        reader = self._reader
        if not isinstance(reader, IndexReader):
            return copy_of(self._items[index])  # the batch may have to be computed again
        places = itertools.takewhile(self.has, expected_places(index, loop, shares, shares))
        wanted = ((self._first + place, self._items[place]) for place in places)
        batch, waited_seconds, load_seconds = reader.batch_loader.load(wanted, self._first)
        loop._report_load(waited_seconds, load_seconds, reader.processes)
        return batch

    def load_for_trial(self, index: int) -> Batch:
        """Like `load()`, for a batch that the loop has not asked for. It prefetches nothing."""
        if not isinstance(self._reader, IndexReader):
            return copy_of(self._items[index])
        wanted = [(self._first + index, self._items[index])]
        return self._reader.batch_loader.load(wanted, self._first)[0]

    def next_position(self) -> Position:
        """Reads one batch beyond the step, because a stream does not know its length."""
        if not self.has(self._accumulation):
            return Position(self._reader.epoch + 1)
        batches = self._first + self._accumulation
        return Position(self._reader.epoch, batches, self._checksums[self._accumulation])

    def close(self) -> None:
        """Ends the loader's processes."""
        self._iterator, self._items, self.batch_checksums = None, [], []
        if isinstance(self._reader, IndexReader):
            self._reader.batch_loader.end_processes()
