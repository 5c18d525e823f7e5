"""Lets the workers share a pass over a loader, such as an evaluation.

Each worker gets the results of all batches, in order. The server is only a cache for them: see
result_cache.py. While the next result is missing, a worker does the first of these that it can:

1. It computes a batch that it has claimed, or claims further ones.
2. It waits briefly for a download that contains the result.
3. It computes the missing batch itself, because it has nothing else to do.

So no rule has to decide whether a worker is dead, and a slow one delays nobody. Each batch has its
own seeds, so its result does not depend on who computes it.

What can go wrong:
  - The server fails, or a result cannot be sent. The worker computes the rest alone.
  - The function leaves traces, such as a list of predictions. Each worker therefore begins its
    first pass with the same two batches, and computes all batches if the second has left any.
  - Workers make different passes. Those have different names in the cache, or else the sketches of
    their weights or the surveys of their data differ.

Tests: tests/python/e2e/test_shared_evaluation.py
"""

import collections
import itertools
import json
import math
import time
import weakref
from collections.abc import Callable, Generator, Hashable, Iterable
from typing import NamedTuple

import torch
import xxhash

from gradfold import errors
from gradfold._elastic.log import log_line
from gradfold._elastic.loop import ElasticLoop
from gradfold._training import sketches
from gradfold._training.data import index_reader, loaders, seeds
from gradfold._training.data.batches import Batch, checksum_of, floats_of
from gradfold._training.data.index_reader import BatchLoader, Indices
from gradfold._training.data.survey import Digest, Survey
from gradfold._training.passes import packed_results, traces
from gradfold._training.passes.packed_results import CannotPack
from gradfold._training.passes.result_cache import SHARES_MAX, ResultCache
from gradfold._training.weights import TrainedWeights

NOT_INDEXED = "its loader is no DataLoader of an indexed dataset"

_CHECKED_BATCHES = 2  # the first one may fill caches, so only the second one counts
_REQUESTS_PER_SHARE = 20  # a share lasts as long as so many requests, of which its claim needs two
# As fractions of the norm. Unequal GPUs round their updates differently.
_ROUNDING_OF_WEIGHTS, _ROUNDING_OF_DATA = 1e-5, 1e-3


class Task(NamedTuple):
    """What a pass computes.

    Attributes:
        loader: One that `index_reader.can_read()`.
        compute: Gets a batch and whether it is the last one. Returns the result.
        kind: Equal for passes that run the same code, which is checked only once.
        options: All else that the results depend on, besides the weights and the data.
        snapshot: Describes the objects that `compute` must not change.
    """

    loader: loaders.Loader
    compute: Callable[[Batch, bool], object]
    kind: Hashable
    options: object
    snapshot: Callable[[], traces.Snapshot]


class _Unpacked(NamedTuple):
    """A result as the function has returned it."""

    value: object


class _Pass:
    """One pass of one worker. It is alone until `share_through()`."""

    def __init__(
        self,
        task: Task,
        batch_loader: BatchLoader,
        seed: int,
        device: torch.device,
        tell_alone: Callable[[str], None],
    ) -> None:
        self._task, self._batch_loader, self._seed = task, batch_loader, seed
        self._device, self._tell_alone = device, tell_alone
        seeds.seed_all(batch_loader.seed)  # a sampler may shuffle
        self.indices: list[Indices] = list(index_reader.indices_of(task.loader))
        self._cache: ResultCache | None = None
        self._workers = 1
        self._loaded: dict[int, Batch] = {}
        self._results: dict[int, bytes | _Unpacked] = {}
        self._shares: collections.deque[range] = collections.deque()  # claimed, and not stored
        self._batch_seconds: float | None = None  # of the last batch, with its loading

    @property
    def is_shared(self) -> bool:
        return self._cache is not None

    def peek(self, number: int) -> Batch:
        """Returns a batch, and keeps it for its computation."""
        if number not in self._loaded:
            self._loaded[number] = self._load([number])
        return self._loaded[number]

    def survey(self) -> Survey:
        def read() -> Generator[Batch]:
            batch_loader = BatchLoader(self._task.loader, self._batch_loader.seed)
            return batch_loader.load_sample(self.indices, first=0)

        return Survey(read, len(self.indices), at_least=1)

    def find_trace(self) -> str | None:
        """Computes the first batches. Returns the name of an object that the last has changed."""
        *first_numbers, last = range(_CHECKED_BATCHES)
        for number in first_numbers:
            self._compute([number])
        self.peek(last)  # what the loading changes is no trace of the function
        before = self._task.snapshot()
        self._compute([last])
        return traces.first_change(before, self._task.snapshot())

    def share_through(self, cache: ResultCache, workers: int) -> None:
        self._cache, self._workers = cache, workers
        for number, result in list(self._results.items()):
            if isinstance(result, _Unpacked):
                self._keep(number, result.value)

    def continue_alone(self, reason: str) -> None:
        self._tell_alone(reason)
        self.close(has_failed=True)

    def close(self, has_failed: bool = False) -> None:
        if self._cache is not None:
            self._cache.close(has_failed)
        self._cache = None

    def result(self, number: int) -> object:
        """Call it for each batch, in order."""
        while number not in self._results:
            try:
                wanted = self._next_batches(number)
            except (errors.Error, ValueError) as error:
                self.continue_alone(f"the server has failed: {error}")
                continue
            if wanted:
                self._compute(wanted)
        # A share of this worker may still need the result.
        result = self._results[number] if self._cache else self._results.pop(number)
        if isinstance(result, _Unpacked):
            return result.value
        try:
            return packed_results.unpack(result, self._device)
        except ValueError as error:
            self.continue_alone(f"it cannot read the result of another worker: {error}")
            self._results.pop(number, None)
            return self.result(number)

    def _load(self, numbers: Iterable[int]) -> Batch:
        wanted = ((number, self.indices[number]) for number in numbers)
        return self._batch_loader.load(wanted, oldest=0)[0]

    def _compute(self, numbers: list[int]) -> None:
        """Computes the first of these batches, and prefetches the others."""
        start, number = time.monotonic(), numbers[0]
        batch = self._loaded.pop(number) if number in self._loaded else self._load(numbers)
        seeds.seed_all(seeds.seed_of(self._seed, number))
        self._keep(number, self._task.compute(batch, number == len(self.indices) - 1))
        self._batch_seconds = time.monotonic() - start
        self._store_complete_shares()

    def _keep(self, number: int, value: object) -> None:
        """Bytes hold no memory of a GPU, unlike a result that is a view of the logits."""
        self._results[number] = _Unpacked(value)
        if self._cache is None:
            return
        try:
            self._results[number] = packed_results.pack(value, self._cache.batch_bytes_max)
        except CannotPack as reason:
            self.continue_alone(str(reason))

    def _store_complete_shares(self) -> None:
        while self._cache and self._shares and not self._missing(self._shares[0]):
            share = self._shares.popleft()
            results = [self._results[number] for number in share]
            self._cache.store(share, [result for result in results if isinstance(result, bytes)])

    def _missing(self, numbers: Iterable[int]) -> list[int]:
        """Returns as many of the batches without a result as the loader can use."""
        missing = (number for number in numbers if number not in self._results)
        return list(itertools.islice(missing, 1 + self._batch_loader.depth))

    def _next_batches(self, needed: int) -> list[int]:
        """Returns the batches to compute next, or none if the caller should look again."""
        cache = self._cache
        if cache is None:
            return self._missing(range(needed, len(self.indices)))
        for number, result in cache.take_results().items():
            self._results.setdefault(number, result)
        if needed in self._results:
            return []
        claimed = self._missing(itertools.chain(*self._shares))
        # Near the end, a worker claims nothing for its loader alone, because others would be idle.
        fair_count = cache.unclaimed // (2 * self._workers)
        if cache.unclaimed > 0 and len(claimed) <= min(self._batch_loader.depth, fair_count):
            if share := cache.claim(self._share_size(cache, fair_count)):
                self._shares.append(share)
                self._store_complete_shares()  # the check may have computed its batches
            return []
        if claimed:
            return claimed
        cache.refresh()
        if cache.wait_for(needed, self._batch_seconds or 0):
            return []
        return [needed]

    def _share_size(self, cache: ResultCache, fair_count: int) -> int:
        """Small shares end together, and lose little in a failure. But each costs two requests."""
        smallest = math.ceil(len(self.indices) / SHARES_MAX)
        if not self._batch_seconds:
            return smallest
        worthwhile = int(_REQUESTS_PER_SHARE * cache.request_seconds / self._batch_seconds)
        return max(smallest, min(worthwhile, fair_count))


class SharedPasses:
    """The passes of one worker.

    Args:
        seed: That of the job.
        weights: Workers share results only if these are equal, except for rounding.
    """

    def __init__(self, seed: int, weights: TrainedWeights) -> None:
        self._seed, self._weights = seed, weights
        self._device = next(iter(weights.by_name.values())).device
        self._traces: dict[Hashable, str | None] = {}  # what the check has found, by Task.kind
        self._calls: collections.Counter[str] = collections.Counter()  # of the current step
        self._began_step_in_company = False
        self._told: set[str] = set()
        # For each kind of data: this worker's survey first, and whether each survey is like it
        self._surveys: dict[Hashable, dict[str, bool]] = {}
        self._persistent: weakref.WeakKeyDictionary[loaders.Loader, BatchLoader]
        self._persistent = weakref.WeakKeyDictionary()

    def begin_step(self, loop: ElasticLoop) -> None:
        self._calls.clear()
        self._began_step_in_company = loop.info.workers > 1

    def close(self) -> None:
        """Ends the loaders' persistent processes."""
        for batch_loader in self._persistent.values():
            batch_loader.end_processes()

    def tell_alone(self, reason: str) -> None:
        """Logs each kind of reason once. What follows a colon is only a detail."""
        kind = "".join(filter(str.isalpha, reason.partition(": ")[0]))
        if kind not in self._told:
            self._told.add(kind)
            log_line(f"this worker computes an evaluation alone, because {reason}", is_warning=True)

    def run(self, task: Task, step: int, loop: ElasticLoop | None) -> Generator[object]:
        """Yields the result of each batch, in order. Close the generator if you leave it early.

        Args:
            loop: None computes all batches here, with the same results.
        """
        seed = seeds.seed_of(self._seed, "evaluation", step)
        batch_loader = self._batch_loader_of(task.loader)
        current = _Pass(task, batch_loader, seed, self._device, self.tell_alone)
        has_ended = False
        try:
            is_worthwhile = len(current.indices) > _CHECKED_BATCHES
            if loop is not None and self._has_company(loop) and is_worthwhile:
                self._share(current, task, step, loop)
            yield from map(current.result, range(len(current.indices)))
            has_ended = True
        finally:
            current.close(has_failed=not has_ended)
            if not has_ended or task.loader not in self._persistent:
                batch_loader.end_processes()
            seeds.seed_all(seed)  # each worker has drawn different numbers

    def _has_company(self, loop: ElasticLoop) -> bool:
        """True if another worker may make this pass too, or may have made it before it left."""
        return loop.info.workers > 1 or self._began_step_in_company or loop.is_replay

    def _batch_loader_of(self, loader: loaders.Loader) -> BatchLoader:
        """The seed is the same in each pass, so that persistent processes can keep it."""
        if loader in self._persistent:
            return self._persistent[loader]
        batch_loader = BatchLoader(loader, seeds.seed_of(self._seed, "load an evaluation"))
        if getattr(loaders.base_of(loader), "persistent_workers", False):
            self._persistent[loader] = batch_loader
        return batch_loader

    def _share(self, current: _Pass, task: Task, step: int, loop: ElasticLoop) -> None:
        coordinator = loop._coordinator()
        if coordinator is None:
            return
        first_batch = current.peek(0)  # its computation may change it
        name = self._name_of(current, task, first_batch)
        own = [
            sketches.sketch_of(self._weights.by_name.values()),
            sketches.sketch_of(floats_of(first_batch)),
        ]
        if task.kind not in self._traces:
            self._traces[task.kind] = current.find_trace()
        if changed := self._traces[task.kind]:
            self.tell_alone(f"a batch changes {changed}, and each worker needs all such changes")
            return
        try:
            cache = ResultCache(coordinator, step, name, len(current.indices))
            current.share_through(cache, max(loop.info.workers, 1))
            kind_of_data = name.partition(".")[0], *own[1]
            if current.is_shared and not (
                _is_like_first_worker(cache, *own)
                and self._has_same_data(current, cache, kind_of_data)
            ):
                current.continue_alone("its weights or its data differ from another worker's")
        except (errors.Error, ValueError) as error:
            current.continue_alone(f"the server has failed: {error}")

    def _has_same_data(self, current: _Pass, cache: ResultCache, kind: Hashable) -> bool:
        """Reads the data only in the first pass, or if the first worker has a new survey."""
        survey = None
        if kind not in self._surveys:
            survey = current.survey()
            self._surveys[kind] = {survey.summary()[-1].as_text(): True}
        verdicts = self._surveys[kind]
        first = cache.agree_on("survey", next(iter(verdicts)))
        if first not in verdicts:
            digest = Digest(*json.loads(first))
            verdicts[first] = not (survey or current.survey()).differs_from([digest, digest])
        return verdicts[first]

    def _name_of(self, current: _Pass, task: Task, first_batch: Batch) -> str:
        """A result names the device only as "not the CPU", so its type is a part of the name."""
        description = (
            *(task.kind, task.options, self._device.type, len(current.indices)),
            checksum_of(current.indices),
            checksum_of(first_batch, with_floats=False),
        )
        digest = xxhash.xxh64_hexdigest(repr(description).encode())
        self._calls[digest] += 1  # a script may change something else between two equal passes
        return f"{digest}.{self._calls[digest]}"


def _is_like_first_worker(
    cache: ResultCache, weights: sketches.Sketch, floats: sketches.Sketch
) -> bool:
    first = json.loads(cache.agree_on("sketches", json.dumps([*weights, *floats])))
    return (
        sketches.distance_of(weights, first[: len(weights)]) <= _ROUNDING_OF_WEIGHTS
        and sketches.distance_of(floats, first[len(weights) :]) <= _ROUNDING_OF_DATA
    )
