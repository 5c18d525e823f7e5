"""Reads a Trainer's batches so that an epoch follows from the job's seed and the epoch alone.

A worker that joins can then begin with the job's epoch. Random numbers have three sources:

1. The global generators get a seed for each epoch, and for each batch that is read.
2. Generators that the loader, its dataset or its collator hold get a seed for each epoch. What an
   evaluation draws from them between two steps is undone.
3. A stream of `datasets` derives each epoch from the seed of its shuffle(), so it must have one.

Any other source shows when the first batches are read twice, and is refused before step 0.
"""

import collections
import contextlib
import copy
import functools
import itertools
import random
import sysconfig
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
import transformers
import xxhash

from gradfold._trainer import checks

_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_NOT_SEARCHED = (
    *(str, bytes, int, float, torch.Tensor, np.ndarray, types.ModuleType, random.SystemRandom),
    *(transformers.Trainer, transformers.PreTrainedModel, transformers.PreTrainedTokenizerBase),
)
_NOT_SEARCHED_PACKAGES = ("accelerate.state", "fsspec", "logging", "multiprocess", "pyarrow")
_SEARCHED_ITEMS = 200  # a longer container has rows of data
_SCRIPT_SEED_MAX = 2**32  # of PyTorch; its default seed, and one from the system, are larger
_END = object()


def seed_of(trainer: Any, *place: Any) -> int:
    return xxhash.xxh32_intdigest(repr((trainer.args.seed, *place)).encode())


def _add_batch(hasher: xxhash.xxh32, batch: Any, with_floats: bool) -> None:
    """Machines may round differently when they make floats. So between them, only shapes count."""
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf":
        batch = torch.tensor(batch.copy())
    if isinstance(batch, torch.Tensor):
        hasher.update(repr(tuple(batch.shape)).encode())
        if (with_floats or not batch.is_floating_point()) and not batch.is_sparse:
            hasher.update(
                batch.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data
            )
    elif isinstance(batch, Mapping):
        _add_batch(hasher, [batch[key] for key in sorted(batch, key=str)], with_floats)
    elif isinstance(batch, (list, tuple)):
        for child in batch:
            _add_batch(hasher, child, with_floats)
    elif isinstance(batch, (str, int)):
        hasher.update(repr(batch).encode())


def _exact_checksum(batches: list[Any]) -> int:
    hasher = xxhash.xxh32()
    _add_batch(hasher, batches, with_floats=True)
    return hasher.intdigest()


# -- Generators that the data holds ----------------------------------------------------------------


def _used_names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _used_names(constant)


def _variables_of(function: types.FunctionType) -> Iterator[Any]:
    """A script's transform often uses a global variable. Those of libraries are not searched."""
    path = function.__code__.co_filename
    if "-packages" in path or path.startswith((sysconfig.get_path("stdlib"), "<frozen")):
        return
    yield from map(function.__globals__.get, _used_names(function.__code__))
    yield from function.__defaults__ or ()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def _references(value: Any) -> Iterable[Any]:
    if isinstance(value, (dict, list, tuple)):
        items = value.values() if isinstance(value, dict) else value
        return list(itertools.islice(items, _SEARCHED_ITEMS))
    if isinstance(value, types.FunctionType):
        return _variables_of(value)
    if isinstance(value, types.MethodType):
        return value.__self__, value.__func__
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if isinstance(value, type):
        methods = [part for part in vars(value).values() if isinstance(part, types.FunctionType)]
        return [*methods, *value.__bases__]
    return [*getattr(value, "__dict__", {}).values(), type(value)]


def _held_generators(loader: Any) -> Iterator[tuple[Any, Any]]:
    """Yields each generator that the loader leads to, after the object that holds it."""
    seen, queue = {id(loader): loader}, collections.deque([loader])
    while queue:
        holder = queue.popleft()
        for value in _references(holder):
            is_opaque = type(value).__module__.startswith(_NOT_SEARCHED_PACKAGES)
            if id(value) in seen or is_opaque or isinstance(value, _NOT_SEARCHED):
                continue
            seen[id(value)] = value
            if isinstance(value, _GENERATORS):
                yield holder, value
            else:
                queue.append(value)


def _get_state(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state()


def _set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.set_state(state)


def _set_seed(generator: Any, seed: int) -> None:
    if isinstance(generator, np.random.Generator):
        _set_state(generator, type(generator.bit_generator)(seed).state)
    elif isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    else:
        generator.seed(seed)


def _check_stream_has_seed(generator: Any) -> None:
    """Without a seed, NumPy takes 128 bits from the system. Before version 2, so does a copy."""
    entropy = getattr(getattr(generator.bit_generator, "seed_seq", None), "entropy", 0)
    if isinstance(entropy, int) and entropy >= 2**64 and not np.__version__.startswith("1."):
        raise checks.refusal(
            "its stream is shuffled or mixed without a seed, so no other worker could read the "
            "same data. set_seed() does not reach a stream: write shuffle(seed=0), or "
            "interleave_datasets(..., seed=0)"
        )


class Reader:
    """Reads the batches of a loader. The constructor checks that the reading can be repeated.

    Attributes:
        epoch: The current epoch.
        batches: The number of batches that were read in this epoch.
        checksum: Of those batches.
        first_step: The batches of step 0.
        settings: What other workers must have, too, to read the same batches.
    """

    def __init__(self, trainer: Any, loader: Any) -> None:
        self._trainer, self._loader = trainer, loader
        self._seeds: list[tuple[Any, int]] = []  # each held generator, and its seed for epoch 0
        self._given: list[tuple[Any, Any]] = []  # each held generator, and its state before train()
        base = getattr(loader, "base_dataloader", loader)
        if getattr(base, "persistent_workers", False):  # they would keep their generators
            vars(base)["persistent_workers"] = False

        # A collator may make its generator only for its first batch.
        with_other_seeds = _exact_checksum(self._read_first_step("trial"))
        has_generators = self._adopt_generators(base)
        checksum = _exact_checksum(self._read_first_step("job"))
        self.first_step = self._read_first_step("job")
        if not self.first_step or _exact_checksum(self.first_step) != checksum:
            raise checks.refusal(
                "its first batches are missing or different when they are read again with the same "
                "seeds, so no other worker could read the same data. Let each pass over the data "
                "begin anew: keep no counter, shuffle only a copy of a list, and draw from the "
                "global generator of random, NumPy or PyTorch"
            )
        self.settings: dict[str, Any] = {"the data of the first step": f"{self.checksum:08x}"}
        # Each process of a loader has its own random numbers, and its own shards of a stream.
        is_stream = isinstance(getattr(base, "dataset", None), torch.utils.data.IterableDataset)
        if is_stream or has_generators or with_other_seeds != checksum:
            self.settings["dataloader_num_workers"] = getattr(base, "num_workers", 0)

    def _read_first_step(self, purpose: str) -> list[Any]:
        self.begin_epoch(0, purpose)
        if hasattr(self._loader, "set_epoch"):
            self._loader.set_epoch(0)
        batches = self.read(iter(self._loader), self._trainer.args.gradient_accumulation_steps)
        if (
            hasattr(self._loader, "gradient_state")
            and self._loader.gradient_state.active_dataloader is self._loader
        ):
            self._loader.end()  # Accelerate does that only after the last batch
        return batches

    def _adopt_generators(self, loader: Any) -> bool:
        """Returns True if anything but a sampler holds a generator."""
        next_numbers: dict[Any, int] = {}
        for holder, generator in _held_generators(loader):
            if type(holder).__module__.startswith("datasets."):
                _check_stream_has_seed(generator)
                continue
            self._given.append((generator, _get_state(generator)))
            is_torch = isinstance(generator, torch.Generator)
            if is_torch and isinstance(holder, (torch.utils.data.Sampler, type(loader))):
                seed = generator.initial_seed()  # so the first epoch has the script's own order
                self._seeds.append(
                    (
                        generator,
                        seed if seed < _SCRIPT_SEED_MAX else seed_of(self._trainer, "sampler"),
                    )
                )
                continue
            # Equal generators stay equal, such as one for images and one for their masks.
            key = (
                _get_state(generator).numpy().tobytes()
                if is_torch
                else copy.deepcopy(generator).random()
            )
            number = next_numbers.setdefault(key, len(next_numbers))
            self._seeds.append((generator, seed_of(self._trainer, "generator", number)))
        return bool(next_numbers)

    def close(self) -> None:
        for generator, state in self._given:
            _set_state(generator, state)

    @property
    def checksum(self) -> int:
        return self._hasher.intdigest()

    def begin_epoch(self, epoch: int, purpose: str = "job") -> None:
        self.epoch, self.batches, self._purpose = epoch, 0, purpose
        self._hasher = xxhash.xxh32()
        self._after_last_read: list[tuple[Any, Any]] = []
        for generator, seed in self._seeds:
            _set_seed(generator, (seed + epoch) % _SCRIPT_SEED_MAX)
        transformers.set_seed(seed_of(self._trainer, purpose, epoch))

    def read(self, iterator: Iterator[Any], count: int) -> list[Any]:
        """Returns fewer batches at the end of the data."""
        batches: list[Any] = []
        for generator, state in self._after_last_read:
            _set_state(generator, state)
        while len(batches) < count:
            transformers.set_seed(seed_of(self._trainer, self._purpose, self.epoch, self.batches))
            if (batch := next(iterator, _END)) is _END:
                break
            self.batches += 1
            _add_batch(self._hasher, batch, with_floats=False)
            batches.append(batch)
        self._after_last_read = [(generator, _get_state(generator)) for generator, _ in self._seeds]
        return batches
