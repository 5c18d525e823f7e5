"""Finds ranks of DDP whose weights have drifted apart, and ranks that train on equal data."""

import zlib
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.variables import hashes
from gradfold._diloco import config
from gradfold._torch_utils.dtensor import is_opaque, is_sharded

_PASSES = 4  # so many forward passes with equal inputs are no coincidence
_ROUNDINGS = 8  # units in the last place by which a step may move replicas apart
_DRIFT = 1e-3  # of a parameter's largest element; more is no rounding, however many steps it took


def _replicated(module: torch.nn.Module, size: int) -> list[Any]:
    """The parts of a model that DDP keeps equal on all ranks, or with DiLoCo on each machine."""
    return [
        part
        for part in module.modules()
        if isinstance(part, DistributedDataParallel)
        and (getattr(part, "process_group").size() == size or config.is_enabled())
    ]


def _hashes_in(value: Any) -> list[int]:
    """The hashes of all ordinary tensors in a batch."""
    if isinstance(value, (list, tuple, Mapping)):
        items = value.values() if isinstance(value, Mapping) else value
        return [number for item in items for number in _hashes_in(item)]
    is_plain = isinstance(value, torch.Tensor) and value.layout == torch.strided
    return hashes(value) if is_plain and not is_opaque(value) else []


class Replicas:
    """Compares the trained weights of DDP. All ranks make the same calls."""

    def __init__(self, ranks: Ranks, modules: list[torch.nn.Module]):
        self._ranks, self._has_said = ranks, False
        self._parts = [part for module in modules for part in _replicated(module, ranks.size)]

    @torch.no_grad()
    def compare(self, step: int, made: int) -> None:
        """Gives all ranks the weights of rank 0 if they differ by rounding. Raises RuntimeError on
        all ranks if they differ by more. made: steps since the weights were equal"""
        if self._ranks.size == 1:
            return
        weights = [
            (name, one)
            for part in self._parts
            for name, one in part.module.named_parameters()
            if one.requires_grad and name not in part.parameters_to_ignore
        ]
        group = self._parts[0].process_group if self._parts else torch.distributed.group.WORLD
        replicas = torch.distributed.get_process_group_ranks(group)
        rows = self._ranks.gather([hashes(one) for _, one in weights], list)
        rows = [rows[rank] for rank in replicas]
        different = [
            pair for pair, *found in zip(weights, *rows) if any(one != found[0] for one in found)
        ]
        complaint = ""
        for name, own in different:
            first = own.clone(memory_format=torch.contiguous_format)
            torch.distributed.broadcast(first, replicas[0], group)
            unit = torch.finfo(own.dtype).eps
            limit = min(_ROUNDINGS * unit * made, max(_DRIFT, 4 * unit)) * first.abs().max()
            distance = (own - first).abs().max()
            if distance <= limit or hashes(own) == hashes(first):
                own.copy_(first)
            elif not complaint:
                complaint = (
                    f"{name} of rank {self._ranks.rank} differs from that of rank "
                    f"{replicas[0]} by {float(distance):.3g}"
                )
        if complaint := self._ranks.first_complaint(complaint):
            raise RuntimeError(
                f"the ranks do not train the same model: after {step} steps, {complaint}. All "
                "ranks need the same learning rate, and must change weights and gradients alike. "
                "Call the DDP model, not its `module`, and make the last backward pass of a step "
                "outside of no_sync()"
            )
        if different and not self._has_said:
            self._has_said = True
            self._ranks.say(
                f"after {step} steps, {different[0][0]} differs between ranks by "
                "rounding, as on unlike processors. At each state, all ranks take the "
                "stored weights, which are those of rank 0"
            )


class Inputs:
    """Notes the inputs of the first forward passes of a data-parallel model."""

    def __init__(self, ranks: Ranks, modules: list[torch.nn.Module]):
        self._ranks, self._is_compared = ranks, ranks.size == 1
        self._seen: list[int] = []
        parallel: Any = [
            module
            for module in modules
            if _replicated(module, ranks.size) or self._is_fully_sharded(module)
        ]
        self._hooks = [
            module.register_forward_pre_hook(self._note, with_kwargs=True)
            for module in parallel[:1]
            if ranks.size > 1
        ]

    @staticmethod
    def _is_fully_sharded(module: Any) -> bool:
        """False with tensor parallelism, where ranks have equal inputs on purpose."""
        meshes = [one.device_mesh for one in module.parameters() if is_sharded(one)]
        return any(hasattr(part, "unshard") for part in module.modules()) and (
            config.is_enabled() or all(mesh.ndim == 1 for mesh in meshes)
        )

    def _note(self, module: Any, *inputs: Any) -> None:
        if torch.compiler.is_compiling() or not module.training or not torch.is_grad_enabled():
            return
        found = _hashes_in(inputs)
        self._seen.append(zlib.crc32(repr(found).encode()) if found else 0)
        if len(self._seen) == _PASSES:
            self.close()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def compare(self) -> None:
        """Warns once. All ranks make this call."""
        if self._is_compared:
            return
        rows = self._ranks.gather(self._seen, [int])
        self._is_compared = min(map(len, rows)) >= _PASSES
        ranks: dict[Any, list[str]] = {}
        for rank, row in enumerate(rows if self._is_compared else ()):
            ranks.setdefault(tuple(row) if all(row) else rank, []).append(str(rank))
        equal: list[str] = max(ranks.values(), key=len, default=[])
        if len(equal) > 1:
            self._ranks.say(
                f"the ranks {', '.join(equal)} had the same data in their first "
                f"{_PASSES} batches. Each rank should have its own part of the data: "
                "use a DistributedSampler, or a seed that depends on the rank"
            )
