"""Saves and restores RNG state.

gradfold never uses or seeds a generator of the script. So a training run gets the same random
numbers with and without gradfold.
"""

import itertools
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

import numpy as np
import torch

from gradfold._checkpoint.state.data_position import Stream, is_of_accelerate, is_stream, skip

Generator = torch.Generator | random.Random | np.random.Generator | np.random.RandomState
GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_WORDS = 624  # words in the state of NumPy's Mersenne Twister


def state_of(generator: Generator | ModuleType) -> object:
    """Returns the state of one of GENERATORS, or of the module numpy.random."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    state = (
        generator.bit_generator.state
        if isinstance(generator, np.random.Generator)
        else generator.get_state(legacy=False)
    )
    return _with_lists(state)


def _with_lists(value: object) -> object:
    """Tensors cannot hold all unsigned integers."""
    if isinstance(value, dict):
        return {key: _with_lists(item) for key, item in value.items()}
    return value.tolist() if isinstance(value, np.ndarray) else value


def set_state(generator: Generator | ModuleType, state: Any) -> None:
    if isinstance(generator, torch.Generator):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    elif not 0 <= state["state"].get("pos", 0) <= _WORDS or state.get("buffer_pos", 0) < 0:
        raise ValueError("the position of a generator is outside of its state")
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def devices_of(tensors: Iterable[torch.Tensor]) -> list[torch.device]:
    """The accelerators that have these tensors."""
    return [
        device
        for device in dict.fromkeys(tensor.device for tensor in tensors)
        if hasattr(getattr(torch, device.type, None), "get_rng_state")
    ]


def _named(devices: Sequence[torch.device], unused: bool = False) -> dict[str, torch.device]:
    """A restarted process may have different device indexes. Without devices, the result has the
    current accelerator. unused: also if this process has not used that accelerator yet"""
    if not devices:
        current = torch.accelerator.current_accelerator()
        if current is None:
            return {}
        module = torch.get_device_module(current)
        is_initialized = getattr(module, "is_initialized", module.is_available)
        if module.is_available() if unused else is_initialized():
            devices = [current]
    return {f"device {i}": device for i, device in enumerate(devices)}


def process_state(devices: Sequence[torch.device] = ()) -> dict[str, Any]:
    """The states of the generators of Python, NumPy, PyTorch and the devices."""
    state = {
        "python": random.getstate(),
        "numpy": state_of(np.random),
        "torch": torch.get_rng_state(),
    }
    for name, device in _named(devices).items():
        state[name] = getattr(torch, device.type).get_rng_state(device)
    return state


def set_process_state(state: Mapping[str, Any], devices: Sequence[torch.device] = ()) -> None:
    """Loads a result of process_state()."""
    random.setstate(state["python"])
    set_state(np.random, state["numpy"])
    torch.set_rng_state(state["torch"])
    for name, device in _named(devices, unused="device 0" in state).items():
        if name in state:
            getattr(torch, device.type).set_rng_state(state[name], device)


def generators_in(loaders: Iterable[object]) -> dict[str, Generator]:
    """The generators that loaders and their samplers have of their own, by their paths."""
    parts, generators = [(str(i), loader) for i, loader in enumerate(loaders)], {}
    for path, part in parts:  # the list grows
        if isinstance(part, GENERATORS):
            generators[path] = part
        parts += [
            (f"{path}.{name}", getattr(part, name))
            for name in ("generator", "sampler", "batch_sampler")
            if hasattr(part, name)
        ]
    return generators


def start_persistent_workers(loader: Any) -> None:
    """Call this after an epoch that a copy of Accelerate's loader has resumed.

    A loader with persistent workers draws their seed only in its first epoch. If the next epoch
    were that one, all later random numbers would shift, such as those of dropout.
    """
    if getattr(loader, "persistent_workers", False) and not is_stream(loader):
        process = process_state()
        states = [(own, state_of(own)) for own in generators_in([loader]).values()]
        iter(getattr(loader, "base_dataloader", loader))
        set_process_state(process)
        for generator, state in states:
            set_state(generator, state)


def batch_size_of(loader: object) -> int:
    """The samples in a batch of a loader, or 1 if the loader does not tell."""
    while loader is not None:
        if isinstance(size := getattr(loader, "batch_size", None), int):
            return size
        loader = getattr(loader, "batch_sampler", None)
    return 1


class Epoch:
    """The position of a framework's loop in its data, as a stateful object.

    A loader shuffles when an epoch begins. So a restarted process gets the same order only with the
    RNG state of that moment.

    Attributes:
        number: The index of the epoch.
        completed: The batches of this epoch that are done.
        is_resized: The epoch continues with batches or steps of a different number of samples.
        is_rng_shared: All ranks have the same state of PyTorch's global generator.
        stream: Has the states of the data, if that is a stream with state_dict().
    """

    def __init__(self) -> None:
        self.number = self.completed = 0
        self.is_resized = self.is_rng_shared = False
        self.stream = Stream()
        self._batch_samples = self._accumulation = 1
        self._initial_rng: dict[str, Any] = {}
        self._is_loaded = False

    def begin(
        self,
        number: int,
        loaders: Sequence[object],
        is_own: bool,
        has_same_ranks: bool,
        batch_samples: int,
        accumulation: int,
    ) -> None:
        """Call this before iterating. After loading, it restores the position in the data.

        All ranks must make this call.

        Args:
            number: The index of the epoch.
            loaders: Their generators get the states from the first beginning of this epoch.
            is_own: The loaded state is this rank's own.
            has_same_ranks: As many ranks have saved their states as there are now.
            batch_samples: The samples in one batch of all ranks together.
            accumulation: The batches in one step.
        """
        generators = generators_in(loaders)
        if self._is_loaded and is_own:
            set_process_state(self._initial_rng["process"])
            for path in generators.keys() & self._initial_rng["loaders"].keys():
                set_state(generators[path], self._initial_rng["loaders"][path])
        elif self._is_loaded and self.is_rng_shared:
            torch.set_rng_state(self._initial_rng["process"]["torch"])
        is_same = (batch_samples, accumulation) == (self._batch_samples, self._accumulation)
        self.is_resized = self._is_loaded and not is_same
        if self.is_resized:  # repeats less than one step
            steps = self.completed * self._batch_samples // (batch_samples * accumulation)
            self.completed = steps * accumulation
        elif not self._is_loaded:
            self.completed = 0
        self.stream.begin(loaders, accumulation, self._is_loaded and is_same and has_same_ranks)
        self.number, self._is_loaded = number, False
        self._batch_samples, self._accumulation = batch_samples, accumulation
        self._initial_rng = {
            "process": process_state(),
            "loaders": {path: state_of(generator) for path, generator in generators.items()},
        }

    @property
    def lacks_position(self) -> bool:
        """True at the start of a later epoch, until a stream has a state. That stream may continue
        where the last epoch has left it, which a new process could not know."""
        stream = self.stream
        return self.number > 0 and stream.has_state and not stream.state_at(self.completed)

    def rest_of_stream(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yields the batches of a stream that are not completed. Call this after begin()."""
        batches = self._recorded(loader)
        skip(batches, self.completed - self.stream.start)
        yield from batches

    def _recorded(self, loader: Iterable[Any]) -> Iterator[Any]:
        with self.stream.positioned():
            batches = iter(loader)
            upcoming = list(itertools.islice(batches, 1))
        position = self.stream.start
        if is_of_accelerate(loader):
            position += 1  # the loader reads one batch ahead
        while upcoming:
            position += 1
            self.stream.record(position, self.completed)
            yield upcoming.pop()
            upcoming = list(itertools.islice(batches, 1))

    def state_dict(self) -> dict[str, Any]:
        position = [self.number, self.completed, self._batch_samples, self._accumulation]
        stream = self.stream.state_at(self.completed)
        return {"position": position, "rng": self._initial_rng, "stream": stream}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not self._initial_rng:  # a second load must not undo begin()
            position = map(int, state["position"])
            self.number, self.completed, self._batch_samples, self._accumulation = position
            self._initial_rng, self._is_loaded = state["rng"], True
            self.stream.load(state.get("stream", {}))
