"""The gradients of DistributedOptimizer as pieces, which travel exactly or with few bits."""

import dataclasses
from typing import Dict, List, Mapping, Optional, Sequence, Tuple

import torch

from .._arrays import outline
from .._buckets import Piece, cut, piece_bytes
from .._job import Node
from .._wire import DTYPES, Rounded, saves_bytes
from ._model import Slot, dense, host_array, node_name


class Pieces:
    """whole: a node for each slot, and then other nodes, which stay as they are

    nodes:     `whole` with the first piece of each gradient, and then all further pieces
    order:     the nodes of all pieces, in the order of the backward pass
    are_whole: no gradient is cut or rounded"""

    def __init__(self, slots: Sequence[Slot], whole: Sequence[Node], servers: int, wire: str):
        self.nodes, self.are_whole = list(whole), servers == 1 and wire == "exact"
        self._cuts: Dict[int, List[Tuple[int, slice]]] = {}  # for each slot: nodes, elements
        self._rounded: Dict[int, Rounded] = {}
        if not self.are_whole:
            self._cut(slots, servers, wire)
        self.order = [node for slot in reversed(slots)
                      for node, _ in self._cuts.get(slot.node, [(slot.node, None)])]

    def _cut(self, slots: Sequence[Slot], servers: int, wire: str) -> None:
        rounds = [saves_bytes(wire, slot.tensor.element_size()) for slot in slots]
        dtypes = [DTYPES[wire] if rounds[slot.node] else self.nodes[slot.node].dtype
                  for slot in slots]
        size = piece_bytes(sum(outline(self.nodes[slot.node].shape, dtype).nbytes
                               for slot, dtype in zip(slots, dtypes)), servers)
        taken = {node.name for node in self.nodes}
        for slot, dtype in zip(slots, dtypes):
            lengths, first = cut(slot.tensor.numel(), dtype, size), self.nodes[slot.node]
            self.nodes[slot.node] = dataclasses.replace(first, shape=(lengths[0],), dtype=dtype)
            self._cuts[slot.node] = [(slot.node, slice(lengths[0]))]
            for i, length in enumerate(lengths[1:], 1):
                node = len(self.nodes)
                self._cuts[slot.node].append((node, slice(i * lengths[0], (i + 1) * lengths[0])))
                self.nodes.append(dataclasses.replace(
                    first, name=node_name(f"{first.name}-{i}", taken, node), shape=(length,),
                    dtype=dtype))
            if rounds[slot.node]:
                self._rounded[slot.node] = Rounded(lengths, dtype)

    def of(self, slot: int, gradient: Optional[torch.Tensor], mean: torch.Tensor) -> List[Piece]:
        """Returns the pieces of a gradient. mean: a contiguous tensor of the host for the result"""
        if self.are_whole:
            return [Piece(slot, None if gradient is None else host_array(gradient),
                          host_array(mean))]
        cuts, rounded = self._cuts[slot], self._rounded.get(slot)
        if rounded:
            if gradient is not None:
                rounded.encode(host_array(dense(gradient).detach().cpu().float()))
            return [Piece(node, None if gradient is None else push, into)
                    for (node, _), push, into in zip(cuts, rounded.sent, rounded.received)]
        values = None if gradient is None else host_array(gradient).reshape(-1)
        target = host_array(mean).reshape(-1)
        return [Piece(node, None if values is None else values[part], target[part])
                for node, part in cuts]

    def decode(self, means: Mapping[int, torch.Tensor]) -> None:
        """Writes the means that have come with few bits."""
        for slot, rounded in self._rounded.items():
            wide = means[slot].float()
            rounded.decode(wide.numpy())
            if wide is not means[slot]:
                means[slot].copy_(wide)
