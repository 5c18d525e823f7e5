"""Loads only those batches of an indexed dataset that a worker computes, and prefetches them.

The worker reads the indices of all batches from the sampler, which is cheap. A second DataLoader
loads the batches that the worker asks for, with the options of the script's loader. A batch's
random numbers follow from its place in the epoch, so it does not matter which process of which
worker loads it. A wrong expectation of what the worker will compute costs only time.
"""

import contextlib
import copy
import itertools
import random
import sys
import time
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Sized
from typing import NamedTuple, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from gradfold._training import references
from gradfold._training.data import loaders, seeds, survey
from gradfold._training.data.batches import Batch, copy_of

_OPTIONS = "num_workers", "pin_memory", "timeout", "multiprocessing_context", "prefetch_factor"
_SURVEYED_ROWS_MAX = 200_000  # a survey chooses among the first rows of the sampler

# Generators, each with the `seeds.state_key()` that it had when it was first seen.
_KnownGenerators = dict[references.Path, tuple[seeds.RandomGenerator, bytes | float]]
Indices = object  # what a sampler yields for one batch


class _Request(NamedTuple):
    number: int  # the batch's place in its epoch
    indices: Indices


_Loaded = tuple[int, Batch, float]  # a batch's number, the batch, and the seconds of its loading


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    """A loader process has one thread, and a sum over several threads is rounded differently."""
    threads = torch.get_num_threads()
    if threads == 1:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


class _SeededBatches(Dataset[_Loaded | None]):
    """The dataset of the second DataLoader, for one epoch. Each loader process has a copy."""

    def __init__(self, loader: DataLoader[object], seed: int, generators: _KnownGenerators) -> None:
        self._dataset, self._collate = loader.dataset, loader.collate_fn
        self._start_process = loader.worker_init_fn
        self._is_batched = loader.batch_sampler is not None
        self._seed = seed
        self.generators = generators
        self._search: seeds.GeneratorSearch | None = None

    def start_process(self, process: int) -> None:
        """The script's code expects its own dataset in get_worker_info()."""
        object.__setattr__(torch.utils.data.get_worker_info(), "dataset", self._dataset)
        if self._start_process is not None:
            self._start_process(process)

    def find_generators(self) -> bool:
        """Returns True if there is one in a new place.

        The process that loads must search. Only it has the generators that `worker_init_fn`
        creates, and under spawn it has its own global variables.
        """
        earlier = self._search.generators if self._search else {}
        self._search = seeds.GeneratorSearch((self._dataset, self._collate))
        keys = {id(generator): key for generator, key in self.generators.values()}
        self.generators = {
            path: (held, keys[id(held)] if id(held) in keys else seeds.state_key(held))
            for path, held in self._search.generators.items()
        }
        return any(path not in earlier for path in self.generators)

    def __getitem__(self, request: _Request | None) -> _Loaded | None:
        if request is None:
            return None
        is_first = self._search is None
        if self._needs_search():  # the script may have replaced a transform
            self.find_generators()
        with _one_thread():
            loaded = self._load(request)
            # A dataset or a collator may create a generator only when it needs one.
            if not is_first and not self._needs_search():
                return loaded
            seeded = self.generators
            has_new_generators = self.find_generators()
            # At its first call in a process, a transform may also replace a generator that it had,
            # as the Compose of AlbumentationsX does.
            if has_new_generators or (is_first and self._has_replaced(seeded)):
                return self._load(request)
            return loaded

    def _has_replaced(self, earlier: _KnownGenerators) -> bool:
        return any(held is not earlier[path][0] for path, (held, _) in self.generators.items())

    def _needs_search(self) -> bool:
        return self._search is None or self._search.is_outdated()

    def _load(self, request: _Request) -> _Loaded:
        start = time.monotonic()
        # A seed follows from the path, because each process may have created different generators.
        # Equal generators stay equal, such as one for images and one for their masks.
        first_paths: dict[bytes | float, references.Path] = {}
        for path, (generator, key) in self.generators.items():
            first_path = first_paths.setdefault(key, path)
            seeds.set_seed(generator, seeds.seed_of(self._seed, request.number, first_path))
        seeds.seed_all(seeds.seed_of(self._seed, request.number))
        if not self._is_batched:
            samples = self._dataset[request.indices]
        elif get_rows := getattr(self._dataset, "__getitems__", None):
            samples = get_rows(request.indices)
        else:
            samples = [self._dataset[index] for index in cast(Iterable[object], request.indices)]
        batch = self._collate(cast(list[object], samples))
        return request.number, batch, time.monotonic() - start


def _unchanged(loaded: object) -> object:
    return loaded


def can_read(loader: loaders.Loader) -> bool:
    """True for a DataLoader of an indexed dataset, whose batches can be loaded in any order.

    A subclass with its own `__iter__` may do anything with the indices.
    """
    base = loaders.base_of(loader)
    if not isinstance(base, DataLoader) or type(base).__iter__ is not DataLoader.__iter__:
        return False
    if isinstance(base.dataset, IterableDataset):
        return False
    if loader is base or loaders.is_of_fabric(loader):
        return True
    return type(loader).__name__ == "DataLoaderShard" and not getattr(loader, "skip_batches", 0)


def loader_of(batches: Sequence[Batch]) -> DataLoader[Batch]:
    """Returns a loader of these batches that `can_read()`."""
    return DataLoader(cast(Dataset[Batch], batches), batch_size=None, collate_fn=_unchanged)


def indices_of(loader: loaders.Loader) -> Iterator[Indices]:
    """Yields the indices of each batch of a loader that `can_read()`."""
    base = cast(DataLoader[object], loaders.base_of(loader))
    sampler = base.sampler if base.batch_sampler is None else base.batch_sampler
    return map(copy.copy, sampler)  # a sampler may fill one list again and again


class BatchLoader:
    """Loads the batches of a loader that `can_read()`, in any order.

    It does not keep the script's loader alive, so it can be stored for as long as that exists.

    Attributes:
        seed: The random numbers of a batch follow from this seed and the batch's number.
    """

    def __init__(self, loader: loaders.Loader, seed: int = 0) -> None:
        self._loader, self.seed = weakref.ref(loader), seed
        batches = _SeededBatches(self._base, 0, {})
        batches.find_generators()  # before any use, when equal generators are still equal
        self._batches = batches
        self._fetcher: Iterator[_Loaded | None] | None = None  # None: there are no processes
        self._wanted: dict[int, Indices] = {}  # by the batch's number, the most urgent first
        self._requested: set[int] = set()
        self._loaded: dict[int, tuple[Batch, float]] = {}  # with the seconds that each took

    @property
    def _base(self) -> DataLoader[object]:
        return cast(DataLoader[object], loaders.base_of(cast(loaders.Loader, self._loader())))

    @property
    def depth(self) -> int:
        """The number of batches that the loader's processes can prefetch."""
        return self._base.num_workers * (self._base.prefetch_factor or 0)

    def load(
        self, wanted: Iterable[tuple[int, Indices]], oldest: int
    ) -> tuple[Batch, float, float]:
        """Loads the first of the wanted batches, and prefetches the next ones.

        Args:
            wanted: The numbers of batches in the epoch, each with its indices.
            oldest: No batch with a lower number will be wanted again.

        Returns:
            The batch, the seconds that the worker has waited for it, and those of its loading.
        """
        self._wanted = dict(itertools.islice(wanted, 1 + self.depth))
        number = next(iter(self._wanted))
        start = time.monotonic()
        if self._fetcher is None:
            self._fetcher = self._start_fetcher(self._requests(), process_seed=0)
        # A DataLoader takes a new request only when it returns a batch, so it must return one even
        # if the wanted batch has arrived earlier.
        self._fetch(self._fetcher)
        while number not in self._loaded:
            self._fetch(self._fetcher)
        waited_seconds = time.monotonic() - start
        batch, load_seconds = self._loaded.pop(number)
        self._loaded = {later: kept for later, kept in self._loaded.items() if later >= oldest}
        return self._for_program(batch), waited_seconds, load_seconds

    def load_all(self, wanted: Iterable[tuple[int, Indices]], process_seed: int) -> list[Batch]:
        """Loads the batches in processes of their own, whose generators start from that seed."""
        fetcher = self._start_fetcher(list(itertools.starmap(_Request, wanted)), process_seed)
        return [self._for_program(batch) for _, batch, _ in filter(None, fetcher)]

    def load_sample(self, indices: Iterable[Indices], first: int) -> Generator[Batch]:
        """Yields so many first batches, and then the others in an order that is always the same.

        So a short survey reaches all parts of an unshuffled dataset.
        """
        wanted, rows = [], 0
        for number, own in enumerate(itertools.islice(indices, survey.BATCHES_MAX)):
            wanted.append((number, own))
            rows += len(own) if isinstance(own, Sized) else 1
            if rows > _SURVEYED_ROWS_MAX and number >= first:
                break
        draw = random.Random(0).random  # unlike shuffle(), it is the same in all Pythons
        wanted[first:] = sorted(wanted[first:], key=lambda _: draw())
        try:
            for place in range(len(wanted)):
                yield self.load(wanted[place : place + 1 + self.depth], oldest=0)[0]
        finally:
            self.end_processes()

    def end_processes(self) -> None:
        """The next `load()` starts new ones, which see what the script has changed until then."""
        self._fetcher = None
        self._requested, self._loaded = set(), {}

    def _start_fetcher(
        self, requests: Iterable[_Request | None], process_seed: int
    ) -> Iterator[_Loaded | None]:
        seed = self.seed
        self._batches = batches = _SeededBatches(self._base, seed, self._batches.generators)
        fetcher: DataLoader[_Loaded | None] = DataLoader(
            batches,
            batch_size=None,
            sampler=requests,
            collate_fn=_unchanged,
            worker_init_fn=batches.start_process,
            generator=torch.Generator().manual_seed(seeds.seed_of(seed, "processes", process_seed)),
            **{name: getattr(self._base, name) for name in _OPTIONS},
        )
        return iter(fetcher)

    def _requests(self) -> Iterator[_Request | None]:
        """Yields None if all wanted batches are under way, because the DataLoader cannot wait."""
        while True:
            known = self._requested | self._loaded.keys()
            number = next((number for number in self._wanted if number not in known), None)
            if number is None:
                yield None
            else:
                self._requested.add(number)
                yield _Request(number, self._wanted[number])

    def _fetch(self, fetcher: Iterator[_Loaded | None]) -> None:
        loaded = next(fetcher)
        if loaded is not None:
            number, batch, seconds = loaded
            self._requested.remove(number)
            self._loaded[number] = batch, seconds

    def _for_program(self, batch: Batch) -> Batch:
        # The program may change its batch, and any other collator may return the dataset's memory.
        if self._base.collate_fn is not default_collate:
            batch = copy_of(batch)
        loader = self._loader()
        device = None if loader is self._base else getattr(loader, "device", None)
        if device is None:
            return batch
        if loaders.is_of_fabric(loader):
            fabric = sys.modules[type(loader).__module__]
            return fabric.move_data_to_device(batch, device)
        from accelerate.utils import send_to_device

        return send_to_device(batch, device)


class IndexReader(loaders.Reader):
    """A reader whose `read()` returns the indices of the batches.

    Attributes:
        batch_loader: Loads the batches of the current epoch from those indices.
    """

    def __init__(
        self,
        loader: loaders.Loader,
        seed: int,
        accumulation: int,
        refusal: Callable[[str], Exception],
    ) -> None:
        self.batch_loader = BatchLoader(loader)
        super().__init__(loader, seed, accumulation, refusal)
        # The random numbers of a batch do not depend on the process that loads it.
        self.settings.pop("dataloader_num_workers", None)

    def _prepare_processes(self) -> None:
        """The script's loader never starts its own."""

    def _new_iterator(self) -> Iterator[Indices]:
        self.batch_loader.end_processes()
        self.batch_loader.seed = seeds.seed_of(self._seed, "load", self.epoch)
        return indices_of(self._loader)

    def _batches_to_survey(self) -> Generator[Batch]:
        return self.batch_loader.load_sample(self.open_epoch(0), self._accumulation)

    def _read_first_step(self, purpose: str, is_repeat: bool = False) -> list[Batch]:
        items = super()._read_first_step(purpose)
        if purpose == "trial" or not items:
            return items
        wanted = list(enumerate(items))
        # In the repeat, each batch comes to a different process, which has a different seed and has
        # loaded something before. That shows a generator that _SeededBatches cannot find.
        if is_repeat and self.processes > 0:
            wanted = [wanted[0]] * (self.processes + 1) + wanted
        return self.batch_loader.load_all(wanted, process_seed=int(is_repeat))[-len(items) :]
