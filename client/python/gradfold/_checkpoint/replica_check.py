"""Finds ranks of DDP whose weights have drifted apart, and ranks that train on equal data."""

import logging
import zlib
from collections.abc import Mapping

import torch
from torch.nn.parallel import DistributedDataParallel

from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.variables import hashes
from gradfold._diloco import config
from gradfold._log import once_per_machine
from gradfold._torch_utils.dtensor import is_opaque, is_sharded

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_PASSES = 4  # so many forward passes with equal inputs are no coincidence
_ROUNDINGS = 8  # units in the last place by which a step may move replicas apart
_DRIFT = 1e-3  # of a parameter's largest element; more is no rounding, however many steps it took


def _replicated(module: torch.nn.Module, size: int) -> list[DistributedDataParallel]:
    """The parts of a model that DDP keeps equal on all ranks, or with DiLoCo on each machine."""
    return [
        part
        for part in module.modules()
        if isinstance(part, DistributedDataParallel)
        and (part.process_group.size() == size or config.is_enabled())
    ]


def _hashes_in(value: object) -> list[int]:
    """The hashes of all ordinary tensors in a batch."""
    if isinstance(value, (list, tuple, Mapping)):
        items = value.values() if isinstance(value, Mapping) else value
        return [number for item in items for number in _hashes_in(item)]
    if isinstance(value, torch.Tensor) and value.layout == torch.strided and not is_opaque(value):
        return hashes(value)
    return []


class ReplicaCheck:
    """Compares the trained weights of DDP. All ranks make the same calls."""

    def __init__(self, ranks: Ranks, modules: list[torch.nn.Module]):
        self._ranks, self._has_warned = ranks, False
        self._parts = [part for module in modules for part in _replicated(module, ranks.size)]

    @torch.no_grad()
    def compare(
        self, step: int, steps_since_check: int, checksums: Mapping[tuple[int, int], str]
    ) -> bool:
        """Gives all ranks the weights of rank 0 if they differ by rounding.

        Args:
            checksums: Those that are known, by the address and the bytes of a tensor.

        Returns:
            True on all ranks if the weights of any rank have changed.

        Raises:
            RuntimeError: On all ranks, if the weights differ by more.
        """
        if self._ranks.size == 1:
            return False
        weights = [
            (name, parameter)
            for part in self._parts
            for name, parameter in part.module.named_parameters()
            if parameter.requires_grad and name not in part.parameters_to_ignore
        ]
        group = self._parts[0].process_group if self._parts else torch.distributed.group.WORLD
        replicas = torch.distributed.get_process_group_ranks(group)
        row = [checksums.get((p.data_ptr(), p.nbytes)) or hashes(p) for _, p in weights]
        rows = self._ranks.gather(row, list)
        if all(other == row for other in rows):
            return False
        rows = [rows[rank] for rank in replicas]
        different = [
            weight
            for weight, expected, *others in zip(weights, *rows)
            if any(other != expected for other in others)
        ]
        diverged: list[tuple[str, float]] = []
        for name, own in different:
            first = own.clone(memory_format=torch.contiguous_format)
            torch.distributed.broadcast(first, replicas[0], group)
            unit = torch.finfo(own.dtype).eps
            limit = (
                min(_ROUNDINGS * unit * steps_since_check, max(_DRIFT, 4 * unit))
                * first.abs().max()
            )
            distance = (own - first).abs().max()
            if distance <= limit or hashes(own) == hashes(first):
                own.copy_(first)
            else:
                diverged.append((name, float(distance)))
        try:
            with self._ranks.fail_together():
                if diverged:
                    name, difference = diverged[0]
                    raise ValueError(
                        f"{name} of rank {self._ranks.rank} differs from that of rank "
                        f"{replicas[0]} by {difference:.3g}"
                    )
        except RankError as error:
            raise RuntimeError(
                f"the ranks do not train the same model: after {step} steps, {error}. All "
                "ranks need the same learning rate, and must change weights and gradients alike. "
                "Call the DDP model, not its `module`, and make the last backward pass of a step "
                "outside of no_sync()"
            ) from None
        if different and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "after %d steps, %s differs between ranks by rounding, as on different hardware. "
                "At each checkpoint, all ranks take the weights of rank 0",
                step,
                different[0][0],
            )
        return any(self._ranks.gather(bool(different), bool))


class InputCheck:
    """Notes the inputs of the first forward passes of a data-parallel model."""

    def __init__(self, ranks: Ranks, modules: list[torch.nn.Module]):
        self._ranks, self._is_compared = ranks, ranks.size == 1
        self._seen: list[int] = []
        parallel = [
            module
            for module in modules
            if _replicated(module, ranks.size) or self._is_fully_sharded(module)
        ]
        self._hook = None
        if parallel and ranks.size > 1:
            self._hook = parallel[0].register_forward_pre_hook(self._record, with_kwargs=True)

    @staticmethod
    def _is_fully_sharded(module: torch.nn.Module) -> bool:
        """False with tensor parallelism, where ranks have equal inputs on purpose."""
        meshes = [
            parameter.device_mesh for parameter in module.parameters() if is_sharded(parameter)
        ]
        return any(hasattr(part, "unshard") for part in module.modules()) and (
            config.is_enabled() or all(mesh.ndim == 1 for mesh in meshes)
        )

    def _record(self, module: torch.nn.Module, *inputs: object) -> None:
        if torch.compiler.is_compiling() or not module.training or not torch.is_grad_enabled():
            return
        input_hashes = _hashes_in(inputs)
        self._seen.append(zlib.crc32(repr(input_hashes).encode()) if input_hashes else 0)
        if len(self._seen) == _PASSES:
            self.close()

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()

    def compare(self) -> None:
        """Warns once. All ranks make this call."""
        if self._is_compared:
            return
        rows = self._ranks.gather(self._seen, [int])
        self._is_compared = min(map(len, rows)) >= _PASSES
        if not self._is_compared:
            return
        ranks: dict[tuple[int, ...], list[str]] = {}
        for rank, row in enumerate(rows):
            if all(row):  # 0 stands for a batch without tensors
                ranks.setdefault(tuple(row), []).append(str(rank))
        equal: list[str] = max(ranks.values(), key=len, default=[])
        if len(equal) > 1:
            logger.warning(
                "the ranks %s had the same data in their first %d batches. Each rank needs its "
                "own data: use a DistributedSampler, or a seed that depends on the rank",
                ", ".join(equal),
                _PASSES,
            )
