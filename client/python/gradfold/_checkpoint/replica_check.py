"""Finds ranks of DDP whose weights have drifted apart, and ranks that train on equal data."""

import itertools
import logging
import weakref
import zlib
from collections.abc import Mapping

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.state.variables import hashes
from gradfold._diloco import config
from gradfold._torch_utils.dtensor import is_opaque, is_sharded, local
from gradfold._torch_utils.streams import on_host
from gradfold._util.log import once_per_machine
from gradfold.distributed._own_group import own_group

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_PASSES = 4  # this many forward passes with equal inputs are no coincidence
_ROUNDINGS = 8  # units in the last place by which a step may move replicas apart
# Limit of drift, as a share of a parameter's largest element; rounding never causes more.
_DRIFT = 1e-3

_frozen_names: "weakref.WeakKeyDictionary[DistributedDataParallel, set[str]]"
_frozen_names = weakref.WeakKeyDictionary()


def note_frozen_parameters(ddp: DistributedDataParallel) -> None:
    """Call this for a new model. DDP never averages the gradients of what is frozen then."""
    parameters = ddp.module.named_parameters()
    _frozen_names[ddp] = {name for name, parameter in parameters if not parameter.requires_grad}


def _cause_of_difference(ddp: DistributedDataParallel, name: str) -> str:
    if name in _frozen_names.get(ddp, ()):
        return (
            f"{name} was frozen when DDP was built, so DDP does not average its gradients. Build "
            "DDP again after unfreezing it, or leave it trainable and begin its learning rate at 0"
        )
    return (
        "All ranks must load the same checkpoint, need the same learning rate, and must change "
        "weights and gradients alike. Call the DDP model, not its `module`, and make the last "
        "backward pass of a step outside of no_sync()"
    )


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


class DivergedReplicas(RuntimeError):
    """Raised on all ranks of a DDP model whose weights differ by more than rounding."""


def is_sharded_by(ddp: DistributedDataParallel, optimizer: torch.optim.Optimizer) -> bool:
    """True if the optimizers of the ranks have different parameters. This is a collective call."""
    if ddp.process_group.size() == 1:
        return False
    optimized = {id(p) for group in optimizer.param_groups for p in group["params"]}
    names = [
        name
        for name, parameter in ddp.module.named_parameters()
        if id(parameter) in optimized and name not in ddp.parameters_to_ignore
    ]
    checksum = torch.tensor([zlib.crc32(repr(names).encode())], device="cpu")
    rows = own_group(ddp.process_group).all_gather(checksum)
    return bool((rows != rows[0]).any())


@torch.no_grad()
def compare_replicas(
    ddp: DistributedDataParallel,
    moment: str,
    steps: int,
    checksums: Mapping[tuple[int, int], str] | None = None,
    repair: bool = False,
) -> list[str]:
    """Compares the trained weights. All ranks of the model's process group must make this call.

    Args:
        moment: For the message of the error.
        steps: Since the weights were last equal.
        checksums: Those that are known, by the address and the bytes of a tensor.
        repair: All ranks take the weights of the first one, where these differ by rounding.

    Returns:
        The names of the parameters that differ by rounding.

    Raises:
        DivergedReplicas: A parameter differs by more.
    """
    group = ddp.process_group
    weights = [
        (name, local(parameter))
        for name, parameter in ddp.module.named_parameters()
        if parameter.requires_grad and name not in ddp.parameters_to_ignore
    ]
    if group.size() == 1 or not weights:
        return []

    replicas = own_group(group)
    all_gather = replicas.all_gather

    def checksum(weight: torch.Tensor) -> int:
        known = checksums and checksums.get((weight.data_ptr(), weight.nbytes))
        return zlib.crc32(repr(known or hashes(weight)).encode())

    rows = all_gather(torch.tensor([checksum(weight) for _, weight in weights], device="cpu"))
    different = list(itertools.compress(weights, (rows != rows[0]).any(0).tolist()))
    ranks = dist.get_process_group_ranks(group)
    for name, weight in different:
        [own] = on_host([weight])  # the device may have no room for more copies
        first = own.clone(memory_format=torch.contiguous_format)
        replicas.broadcast(first)
        unit = torch.finfo(own.dtype).eps
        limit = min(_ROUNDINGS * unit * steps, max(_DRIFT, 4 * unit)) * float(first.abs().max())
        distance = 0.0 if hashes(own) == hashes(first) else float((own - first).abs().max())
        distances = all_gather(torch.tensor([distance], device="cpu")).flatten().tolist()
        for rank, distance in zip(ranks, distances):
            if distance != 0 and not distance <= limit:  # also if one of them is NaN
                raise DivergedReplicas(
                    f"the ranks do not train the same model: {moment}, {name} of rank {rank} "
                    f"differs from that of rank {ranks[0]} by {distance:.3g}. "
                    + _cause_of_difference(ddp, name)
                )
        if repair:
            weight.copy_(first)
    return [name for name, _ in different]


def ddp_models(modules: list[torch.nn.Module]) -> list[DistributedDataParallel]:
    parts = (part for module in modules for part in module.modules())
    return [part for part in parts if isinstance(part, DistributedDataParallel)]


class ReplicaCheck:
    """Compares the replicas at each checkpoint. All ranks make the same calls."""

    def __init__(self, ranks: Ranks, modules: list[torch.nn.Module]):
        self._ranks, self._has_warned = ranks, False
        self._parts = [part for module in modules for part in _replicated(module, ranks.size)]

    def compare(self, step: int, steps: int, checksums: Mapping[tuple[int, int], str]) -> bool:
        """See compare_replicas(). Returns True on all ranks if the weights of any have changed."""
        different = [
            name
            for part in self._parts
            for name in compare_replicas(part, f"after {step} steps", steps, checksums, repair=True)
        ]
        if different and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "after %d steps, %s differs between ranks by rounding, as on different hardware. "
                "At each checkpoint, all ranks take the weights of rank 0",
                step,
                different[0],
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
