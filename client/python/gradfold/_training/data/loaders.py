"""Reads a loader's batches so that an epoch follows from the job's seed and the epoch alone.

A worker that joins can then begin with the job's epoch. Elastic Trainers and `Steps` both read
their data in this way. Random numbers have three sources:

1. The global generators get a seed for each epoch, and for each batch that is read.
2. Generators that the loader, its dataset or its collator hold get a seed for each epoch. What an
   evaluation draws from them between two steps is undone.
3. A stream of `datasets` derives each epoch from the seed of its shuffle(), so it must have one.

Any other source shows when the first batches are read twice, and is refused before step 0.
"""

import contextlib
import dis
import random
import types
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, Protocol, TypeGuard

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset

from gradfold._training import references, sketches
from gradfold._training.data import seeds
from gradfold._training.data.batches import Batch, add_to_checksum, checksum_of, floats_of
from gradfold._training.data.survey import Survey

Loader = Iterable[Batch]  # a DataLoader, a library's wrapper of one, or any other iterable

_SCRIPT_SEED_MAX = 2**32  # of PyTorch; its default seed, and one from the system, are larger
_END = object()
FIRST_STEP_KEY = "the data of the first step"  # of the settings, before format 2


class FabricLoader(Protocol):
    """What the readers use of Lightning Fabric's wrapper."""

    device: torch.device | None
    _dataloader: Loader
    _num_iter_calls: int


def is_of_fabric(loader: object) -> TypeGuard[FabricLoader]:
    """Lightning publishes Fabric in two packages, so the class's module does not tell."""
    return type(loader).__name__ == "_FabricDataLoader"


def base_of(loader: Loader) -> Loader:
    """Accelerate and Fabric wrap the DataLoader."""
    if is_of_fabric(loader):
        return loader._dataloader
    return getattr(loader, "base_dataloader", loader)


def _data_loaders_in(loader: Loader) -> list[DataLoader[object]]:
    """Also finds those in an unknown wrapper, such as timm's, which moves batches to the GPU."""
    base = base_of(loader)
    if isinstance(base, DataLoader):
        return [base]
    bases = (base_of(held) for held in references.held_objects(base, DataLoader))
    return [held for held in bases if isinstance(held, DataLoader)]


def _parts_of(loader: Loader, data_loaders: list[DataLoader[object]]) -> list[Any]:
    """Returns the samplers and the datasets."""
    parts = []
    for holder in loader, *data_loaders:
        parts += [getattr(holder, name, None) for name in ("sampler", "batch_sampler", "dataset")]
        parts.append(getattr(getattr(holder, "batch_sampler", None), "sampler", None))
    return list({id(part): part for part in parts if part is not None}.values())


def _set_epoch(loader: Loader, data_loaders: list[DataLoader[object]], epoch: int) -> None:
    """A DistributedSampler or a stream takes its order from the epoch."""
    if is_of_fabric(loader):  # Fabric 2.6 calls set_epoch() again, with its own count of passes
        loader._num_iter_calls = epoch
    if hasattr(loader, "set_epoch"):
        loader.set_epoch(epoch)
        return
    for part in _parts_of(loader, data_loaders):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


@contextlib.contextmanager
def without_traces(loader: Loader) -> Iterator[None]:
    """Undoes what reading does to the global generators, and to a sampler's count of its passes."""
    with contextlib.ExitStack() as restore:
        for owner in loader, *_parts_of(loader, _data_loaders_in(loader)):
            attributes = getattr(owner, "__dict__", {})
            counters = {name: own for name, own in attributes.items() if type(own) is int}
            restore.callback(attributes.update, counters)
        restore.callback(random.setstate, random.getstate())
        restore.callback(np.random.set_state, np.random.get_state())
        restore.callback(seeds.save_state(torch.default_generator))
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            restore.callback(torch.cuda.set_rng_state_all, torch.cuda.get_rng_state_all())
        restore.callback(_abandon_pass, loader)
        yield


def length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError:
        return None


def _abandon_pass(loader: Loader) -> None:
    """Accelerate ends its loader only after the last batch."""
    accelerate_state = getattr(loader, "gradient_state", None)
    is_active = getattr(accelerate_state, "active_dataloader", None) is loader
    if is_active and hasattr(loader, "end"):
        loader.end()


def peek(loader: Loader) -> Batch | None:
    """Returns a first batch, or None. A Reader that is created afterwards reads the same data."""
    with contextlib.ExitStack() as restore:
        for held in _data_loaders_in(loader):  # such processes would keep running
            restore.callback(vars(held).update, persistent_workers=held.persistent_workers)
            vars(held)["persistent_workers"] = False
        restore.callback(_abandon_pass, loader)
        return next(iter(loader), None)


def _assigns_attribute(function: object) -> bool:
    if not isinstance(function, types.FunctionType) or not references.is_of_script(
        function.__code__
    ):
        return False
    return any(
        own.opname in ("STORE_ATTR", "STORE_GLOBAL") for own in dis.get_instructions(function)
    )


def _remedy_for_unrepeatable(datasets: list[object]) -> str:
    classes = [kind for dataset in datasets for kind in type(dataset).__mro__]
    if any(kind.__module__.startswith("webdataset.") for kind in classes):
        # Its `seed=0` is repeatable, too, but gives all epochs one order.
        return "For webdataset, pass shardshuffle=False, and write .shuffle(n, rng=random)"
    return (
        "Make each pass over the data start from the beginning: keep no counter, shuffle only a "
        "copy of a list, and draw from the global generator of random, NumPy or PyTorch"
    )


class Reader:
    """Reads all batches of a loader. The constructor checks that the reading can be repeated.

    Args:
        seed: That of the job.
        accumulation: The number of batches in a step.
        refusal: Makes the exception for a reason why other workers could not read the same data.

    Attributes:
        epoch: The current epoch.
        batches: The number of batches that were read in this epoch.
        checksum: Of those batches.
        first_step: The batches of step 0. Its user may empty this list.
        first_floats: A sketch of the floats in those batches, which the checksums omit.
        processes: The loader's `num_workers`.
        is_stream: The loader reads an IterableDataset.
        settings: What other workers must have, too, to read the same batches.
    """

    def __init__(
        self, loader: Loader, seed: int, accumulation: int, refusal: Callable[[str], Exception]
    ) -> None:
        self._loader, self._seed = loader, seed
        self._accumulation, self._refusal = accumulation, refusal
        self._seeds: list[tuple[seeds.RandomGenerator, int]] = []  # each with its seed for epoch 0
        self._given: list[seeds.Restore] = []  # the states of the held generators before the job
        base = base_of(loader)
        self._data_loaders = _data_loaders_in(loader)
        self.processes: int = sum(held.num_workers for held in self._data_loaders)
        datasets: list[object] = [base, *(held.dataset for held in self._data_loaders)]
        self.is_stream = any(isinstance(dataset, IterableDataset) for dataset in datasets)
        self._persistent = [held for held in self._data_loaders if held.persistent_workers]
        self._prepare_processes()

        # A collator may make its generator only for its first batch.
        with_other_seeds = checksum_of(self._read_first_step("trial"))
        has_generators = self._adopt_generators(base)
        checksum = checksum_of(self._read_first_step("job"))
        self.first_step = self._read_first_step("job", is_repeat=True)
        if not self.first_step or checksum_of(self.first_step) != checksum:
            raise refusal(
                "its first batches are missing or different when they are read again with the same "
                "seeds, so no other worker could read the same data. "
                + _remedy_for_unrepeatable(datasets)
            )
        self.first_floats = sketches.sketch_of(floats_of(self.first_step))
        shared_checksum = checksum_of(self.first_step, with_floats=False)
        self.settings: dict[str, object] = {FIRST_STEP_KEY: f"{shared_checksum:08x}"}
        # Each process of a loader has its own random numbers, and its own shards of a stream.
        if self.is_stream or has_generators or with_other_seeds != checksum:
            self.settings["dataloader_num_workers"] = self.processes

    def _prepare_processes(self) -> None:
        for held in self._data_loaders:
            vars(held)["persistent_workers"] = False  # they would keep their generators
            if not getattr(held, "in_order", True) and held.num_workers > 0:
                raise self._refusal(
                    "with in_order=False, the order of its batches depends on timing, so no other "
                    "worker could read the same data. Remove that option"
                )

    def _read_first_step(self, purpose: str, is_repeat: bool = False) -> list[Batch]:
        batches = self.read(self.open_epoch(0, purpose), self._accumulation)
        _abandon_pass(self._loader)
        return batches

    def _batches_to_survey(self) -> Generator[Batch]:
        iterator = self.open_epoch(0)
        while batches := self.read(iterator, 1):
            yield batches[0]

    def survey(self) -> Survey:
        """Reads a sample of epoch 0. Afterwards, an epoch must be opened or begun anew."""

        def read() -> Generator[Batch]:
            with without_traces(self._loader):
                yield from self._batches_to_survey()

        return Survey(read, length_of(self._loader), self._accumulation)

    @property
    def was_persistent(self) -> bool:
        """The script has given its loader persistent_workers=True."""
        return bool(self._persistent)

    def needs_persistent_processes(self) -> bool:
        """True if the script's own loader would begin its second pass with other batches.

        Afterwards, an epoch must be opened anew.
        """
        # A stream may count a pass only at its end, but reading that far takes long.
        functions = [getattr(type(held.dataset), "__iter__", None) for held in self._persistent]
        may_count = any(map(_assigns_attribute, functions))
        with contextlib.ExitStack() as stack:
            for held in self._persistent:
                stack.callback(vars(held).update, persistent_workers=False, _iterator=None)
                vars(held)["persistent_workers"] = True
            stack.enter_context(without_traces(self._loader))
            iterator = self.open_epoch(0)
            first = checksum_of(self.read(iterator, self._accumulation))
            while may_count and self.read(iterator, 1):
                pass
            return first != checksum_of(self.read(self.open_epoch(0), self._accumulation))

    def _new_iterator(self) -> Iterator[Batch]:
        return iter(self._loader)

    def _check_stream_has_seed(self, generator: seeds.RandomGenerator) -> None:
        if isinstance(generator, np.random.Generator) and seeds.lacks_seed(generator):
            raise self._refusal(
                "its stream is shuffled or mixed without a seed, so no other worker could read the "
                "same data. set_seed() does not reach a stream: write shuffle(seed=0), or "
                "interleave_datasets(..., seed=0)"
            )

    def _adopt_generators(self, loader: Loader) -> bool:
        """Returns True if anything but a sampler holds a generator."""
        next_numbers: dict[bytes | float, int] = {}
        for holder, generator in seeds.held_generators(loader):
            if type(holder).__module__.startswith("datasets."):
                self._check_stream_has_seed(generator)
                continue
            self._given.append(seeds.save_state(generator))
            is_of_sampler = isinstance(holder, (torch.utils.data.Sampler, type(loader)))
            if isinstance(generator, torch.Generator) and is_of_sampler:
                seed = generator.initial_seed()  # so the first epoch has the script's own order
                self._seeds.append(
                    (
                        generator,
                        seed if seed < _SCRIPT_SEED_MAX else seeds.seed_of(self._seed, "sampler"),
                    )
                )
                continue
            # Equal generators stay equal, such as one for images and one for their masks.
            number = next_numbers.setdefault(seeds.state_key(generator), len(next_numbers))
            self._seeds.append((generator, seeds.seed_of(self._seed, "generator", number)))
        return bool(next_numbers)

    def close(self) -> None:
        for restore in self._given:
            restore()

    @property
    def checksum(self) -> int:
        return self._hasher.intdigest()

    def begin_epoch(self, epoch: int, purpose: str = "job") -> None:
        self.epoch, self.batches, self._purpose = epoch, 0, purpose
        self._hasher = xxhash.xxh32()
        self._after_last_read: list[seeds.Restore] = []
        for generator, seed in self._seeds:
            seeds.set_seed(generator, (seed + epoch) % _SCRIPT_SEED_MAX)
        seeds.seed_all(seeds.seed_of(self._seed, purpose, epoch))

    def open_epoch(self, epoch: int, purpose: str = "job") -> Iterator[Batch]:
        """Begins an epoch, and returns the iterator for `read()`."""
        _abandon_pass(self._loader)
        self.begin_epoch(epoch, purpose)
        _set_epoch(self._loader, self._data_loaders, epoch)
        return self._new_iterator()

    def read(self, iterator: Iterator[Batch], count: int) -> list[Batch]:
        """Returns fewer batches at the end of the data."""
        batches: list[Batch] = []
        for restore in self._after_last_read:
            restore()
        while len(batches) < count:
            seeds.seed_all(seeds.seed_of(self._seed, self._purpose, self.epoch, self.batches))
            if (batch := next(iterator, _END)) is _END:
                break
            self.batches += 1
            add_to_checksum(self._hasher, batch, with_floats=False)
            batches.append(batch)
        self._after_last_read = [seeds.save_state(generator) for generator, _ in self._seeds]
        return batches
