"""The synchronizers of this process. Without --sync-every there are none, and calls do nothing."""

import itertools
import weakref
from typing import TypedDict

import numpy as np
import torch

from gradfold._diloco.synchronizer import Synchronizer
from gradfold._diloco.topology import current_topology
from gradfold._diloco.weight_copies import WeightCopies
from gradfold._torch_utils.internals import not_compiled
from gradfold.distributed._own_group import own_group


class State(TypedDict):
    """What a checkpoint has of DiLoCo. A restart discards the outer momentum and residuals."""

    total_steps: dict[int, int]  # total steps by the number of the model
    # An array for each fragment, by the number of the model.
    global_parameters: dict[int, list[np.ndarray]]
    is_copy: dict[str, bool]  # see WeightCopies


class Registry:
    """Numbers the models in the order of their first forward pass, which all ranks share."""

    def __init__(self) -> None:
        self.weight_copies = WeightCopies()
        self.count = 0  # number of models so far, deleted ones included
        self.is_unfinished = False  # a model has trained since the last finish()
        self.has_reduced = False  # a model has had a backward pass under DiLoCo
        self._synchronizers = weakref.WeakValueDictionary[int, Synchronizer]()
        self._loaded_steps: dict[int, int] = {}
        self._loaded_parameters: dict[int, list[np.ndarray]] = {}

    @property
    def synchronizers(self) -> list[Synchronizer]:
        return list(self._synchronizers.values())

    def before_forward(self, synchronizer: Synchronizer, module: torch.nn.Module) -> None:
        if not synchronizer.is_training_pass(is_eval_mode=not module.training):
            return
        if synchronizer.number is None:
            self._add(synchronizer)
        elif synchronizer.number not in self._synchronizers:
            raise RuntimeError(
                "cannot use --sync-every with two DDP models that share trained parameters: wrap "
                "both in one DDP model, or remove the option"
            )
        self.is_unfinished |= synchronizer.is_running
        synchronizer.before_forward()

    def after_reduction(self, synchronizer: Synchronizer) -> None:
        self.has_reduced = True
        synchronizer.after_reduction()

    def _add(self, synchronizer: Synchronizer) -> None:
        """A new model takes its parameters over from older ones, as in a training with stages."""
        for number, older in list(self._synchronizers.items()):
            if not set(older.trained).isdisjoint(synchronizer.trained):
                if older.is_running and not set(older.trained) <= set(
                    synchronizer.model.parameters
                ):
                    raise RuntimeError(
                        "cannot wrap a part of a model within a round of --sync-every: call "
                        "gradfold.torch.average_weights() first"
                    )
                self._synchronizers.pop(number).reset()
        synchronizer.number = self.count
        self._resume(self.count, synchronizer)
        self._synchronizers[self.count] = synchronizer
        self.count += 1

    @not_compiled
    def finish(self) -> None:
        """Gives all ranks the mean of the machines' weights. All ranks must make this call."""
        for synchronizer in self._alive_on_all_ranks():
            synchronizer.finish()
        self._loaded_parameters = {}
        self.is_unfinished = False

    def verify(self) -> None:
        """Compares the global parameters of the machines. All ranks must make this call."""
        for synchronizer in self._alive_on_all_ranks():
            synchronizer.verify()

    def _alive_on_all_ranks(self) -> list[Synchronizer]:
        """The garbage collector deletes a model at different times in different ranks."""
        if self.count == 0:
            return []
        candidates = [self._synchronizers.get(number) for number in range(self.count)]
        is_alive = torch.tensor([candidate is not None for candidate in candidates], device="cpu")
        is_alive = own_group().all_gather(is_alive).all(0)
        return list(filter(None, itertools.compress(candidates, is_alive.tolist())))

    def synchronized_parameters(self) -> set[torch.Tensor]:
        return {
            parameter for synchronizer in self.synchronizers for parameter in synchronizer.trained
        }

    def state_dict(self) -> State:
        synchronizers = dict(self._synchronizers)
        steps = {number: sync.total_steps for number, sync in synchronizers.items()}
        return State(
            total_steps=self._loaded_steps | steps,
            global_parameters={
                number: sync.global_parameters for number, sync in synchronizers.items()
            },
            is_copy=self.weight_copies.is_copy,
        )

    def load_state_dict(self, state: State) -> None:
        self._loaded_steps = dict(state["total_steps"])
        self._loaded_parameters = dict(state["global_parameters"]) if current_topology() else {}
        self.weight_copies.is_copy = dict(state["is_copy"])
        for number, synchronizer in self._synchronizers.items():
            self._resume(number, synchronizer)

    def _resume(self, number: int, synchronizer: Synchronizer) -> None:
        synchronizer.reset(self._loaded_parameters.pop(number, []))
        synchronizer.total_steps = self._loaded_steps.get(number, 0)


registry = Registry()
