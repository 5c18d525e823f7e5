"""The states of random generators.

gradfold never draws from a generator of the program, and never leaves one seeded. So a training
that is not disturbed draws the numbers that it draws without gradfold.
"""

import contextlib
import random
import zlib
from typing import Any, Callable, Dict, Iterable, Iterator, List, Mapping, Optional, Sequence, Set

import numpy as np
import torch

from ._state import loading

GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_WORDS = 624  # in the state of NumPy's Mersenne Twister


def state_of(generator: Any) -> Any:
    """generator: one of GENERATORS, or the module numpy.random"""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    state = generator.bit_generator.state if isinstance(generator, np.random.Generator) else \
        generator.get_state(legacy=False)
    return _with_lists(state)


def _with_lists(value: Any) -> Any:
    """Tensors cannot hold all unsigned integers."""
    if isinstance(value, dict):
        return {key: _with_lists(item) for key, item in value.items()}
    return value.tolist() if isinstance(value, np.ndarray) else value


def set_state(generator: Any, state: Any) -> None:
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


def is_same(one: Any, other: Any) -> bool:
    """Compares states of generators, also within dictionaries and lists of dictionaries."""
    if type(one) is not type(other):
        return False
    if isinstance(one, torch.Tensor):
        return torch.equal(one, other)
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, list) and one and isinstance(one[0], dict):
        return len(one) == len(other) and all(map(is_same, one, other))
    return bool(one == other)


def devices_of(tensors: Iterable[torch.Tensor]) -> List[torch.device]:
    """The accelerators that have these tensors."""
    return [device for device in dict.fromkeys(tensor.device for tensor in tensors)
            if hasattr(getattr(torch, device.type, None), "get_rng_state")]


def _named(devices: Sequence[torch.device], unused: bool = False) -> Dict[str, torch.device]:
    """A restarted process may have devices with other indexes. Without devices, the result has the
    current accelerator. unused: also if this process has not used that accelerator yet"""
    pytorch: Any = torch  # older versions have no torch.accelerator
    if not devices and hasattr(torch, "accelerator"):
        current = pytorch.accelerator.current_accelerator()
        module = current and pytorch.get_device_module(current)
        if module and (module.is_available if unused else
                       getattr(module, "is_initialized", module.is_available))():
            devices = [current]
    return {f"device {i}": device for i, device in enumerate(devices)}


def _torch_state(devices: Sequence[torch.device]) -> Dict[str, Any]:
    return {"torch": torch.get_rng_state(),
            **{name: getattr(torch, device.type).get_rng_state(device)
               for name, device in _named(devices).items()}}


def host_state() -> Dict[str, Any]:
    """The states of the generators of Python and NumPy."""
    return {"python": random.getstate(), "numpy": state_of(np.random)}


def process_state(devices: Sequence[torch.device] = ()) -> Dict[str, Any]:
    """The states of the generators of Python, NumPy, PyTorch and the devices."""
    return {**host_state(), **_torch_state(devices)}


def set_process_state(state: Mapping[str, Any], devices: Sequence[torch.device] = ()) -> None:
    """Sets those generators that the state has."""
    if "python" in state:
        random.setstate(state["python"])
    if "numpy" in state:
        set_state(np.random, state["numpy"])
    if "torch" in state:
        torch.set_rng_state(state["torch"])
    for name, device in _named(devices, unused="device 0" in state).items():
        if name in state:
            getattr(torch, device.type).set_rng_state(state[name], device)


def fingerprint(devices: Sequence[torch.device]) -> int:
    """32 bits that depend on the seeds of PyTorch, and on what the program has drawn so far."""
    return zlib.crc32(b"".join(one.numpy().tobytes() for one in _torch_state(devices).values()))


def _seed(number: int, devices: Sequence[torch.device], everything: bool) -> None:
    torch.default_generator.manual_seed(number)  # torch.manual_seed() takes 50 times as long
    for device in _named(devices).values():
        getattr(torch, device.type).set_rng_state(
            torch.Generator(device).manual_seed(number).get_state(), device)
    if everything:
        random.seed(number)
        np.random.seed([number, 1])  # with the number alone, NumPy has the bits of PyTorch


@contextlib.contextmanager
def seeded(number: int, devices: Sequence[torch.device], everything: bool) -> Iterator[None]:
    """Within the block, all processes draw equal numbers. After it, the program's own ones go on.

    number: its lowest 32 bits count, as in PyTorch's generator for the CPU
    everything: also Python and NumPy are seeded"""
    own = process_state(devices) if everything else _torch_state(devices)
    try:
        _seed(number % 2**32, devices, everything)
        yield
    finally:
        set_process_state(own, devices)


class Drawn:
    """The generators of the process that have changed since the first call of state(). A restarted
    program has the same states of the other ones already."""

    def __init__(self, devices: Callable[[], Sequence[torch.device]]):
        self._devices = devices
        self._first: Dict[str, Any] = {}
        self._names: Set[str] = set()
        self._loaded: Optional[Mapping[str, Any]] = None

    def state(self) -> Dict[str, Any]:
        now = process_state(self._devices())
        self._first = self._first or now
        self._names.update(name for name in now.keys() - self._names
                           if not is_same(now[name], self._first.get(name)))
        return {name: state for name, state in now.items() if name in self._names}

    def load(self, state: Mapping[str, Any], later: bool) -> None:
        """later: only resume() sets the generators. Until its loop begins, the program may set
        seeds or make data, and must get the numbers of its first start."""
        self._loaded = state
        if not later:
            self.resume()

    def cancel(self) -> None:
        """The program has made a step without resume()."""
        self._loaded = None

    def resume(self) -> None:
        state, self._loaded = self._loaded, None
        if state:
            with loading():
                set_process_state(state, self._devices())
            self._names.update(state)


def generators_in(loaders: Iterable[Any]) -> Dict[str, Any]:
    """The generators that loaders and their samplers have of their own, by their paths."""
    parts, generators = [(str(i), loader) for i, loader in enumerate(loaders)], {}
    for path, part in parts:  # the list grows
        if isinstance(part, GENERATORS):
            generators[path] = part
        parts += [(f"{path}.{name}", getattr(part, name))
                  for name in ("generator", "sampler", "batch_sampler") if hasattr(part, name)]
    return generators


class Epoch:
    """The place of a library's loop in its data. It is one of the objects of a state.

    A loader draws its order when an epoch begins. So a restarted process gets the same order only
    with the generators as they were at that moment.

    number: of the epoch;  made: the batches or steps of this epoch that are done"""

    def __init__(self) -> None:
        self.number = self.made = 0
        self._began: Dict[str, Any] = {}
        self._is_loaded = False

    def begin(self, number: int, loaders: Iterable[Any], is_own: bool) -> None:
        """Called before a loop over the loaders begins. The first call after load_state_dict() puts
        the generators back. is_own: False if the state is that of another rank"""
        generators = generators_in(loaders)
        if self._is_loaded and is_own:
            set_process_state(self._began["process"])
            for path in generators.keys() & self._began["loaders"].keys():
                set_state(generators[path], self._began["loaders"][path])
        self.number, self.made = number, self.made if self._is_loaded else 0
        self._is_loaded = False
        self._began = {"process": process_state(),
                       "loaders": {path: state_of(one) for path, one in generators.items()}}

    def state_dict(self) -> Dict[str, Any]:
        return {"number": self.number, "made": self.made, "began": self._began}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not self._began:  # a second load must not undo begin()
            self.number, self.made = int(state["number"]), int(state["made"])
            self._began, self._is_loaded = state["began"], True
