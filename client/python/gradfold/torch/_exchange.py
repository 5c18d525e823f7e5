"""Sends the gradients of one worker and receives the means of all workers.

If the server shares memory with this process:
1. Each large gradient is copied into a buffer as soon as autograd has made it, and `.grad` shows
   the buffer. So autograd can use its own memory again, which is still in the cache. Small
   gradients are copied after the backward pass.
2. After the backward pass, one push names the buffer. The server adds the gradients where they lie.
3. `.grad` shows the means in memory of the server, until nobody uses that `.grad` any more.
4. If the program writes to the means, as gradient clipping does, the system copies each page, which
   is slow. So the means of the next step are copied into the buffer, and `.grad` shows them there.

Otherwise parameters are grouped into buckets, which are sent during the backward pass. With several
servers or with few bits, large gradients are cut into pieces. The first piece has the number of its
parameter. The nodes of the other pieces come last.
"""

from typing import Any, Callable, Dict, List, Mapping, NamedTuple, Optional, Sequence, Set, Tuple

import numpy as np
import torch
from numpy.typing import NDArray

from .. import errors
from .._arrays import Repeated, outline
from .._buckets import Interrupted, Memory, Piece, Rounds, Server, place
from .._client import Client
from .._job import Node, Part
from .._log import warn
from .._operation import PullResult
from ..distributed._private import version_of
from ._checks import Table, read_table, table_node, write_row
from ._model import Slot, dense, host_array, tensor_of
from ._pieces import Pieces
from ._questions import answer
from ._servers import CALL_SECONDS
from ._training import Training

_CACHE_LINE = 64  # bytes
_SMALL = 1 << 17  # bytes; all smaller gradients together stay in the cache
_LARGE = (32 << 20) - (64 << 10)  # bytes; DEFAULT_MMAP_THRESHOLD_MAX in mallopt(3), and a bit less
_DTYPES = {"i32": torch.int32, "f64": torch.float64}  # the dtypes of nodes that are no parameters


class Bucket:
    """Tensors that are pushed together, and memory for them or for their means.

    They need memory of their own, because autograd may give several gradients the same memory. The
    memory is a buffer, so that a server on the same machine reads it without a copy."""

    def __init__(self, client: Client, slots: Sequence[Slot] = (), others: Sequence[Node] = ()):
        """others: the nodes that follow those of the slots, and are no parameters"""
        self.slots = [*slots, *(
            Slot(i, node.name, torch.empty(node.shape, dtype=_DTYPES[node.dtype], device="meta"))
            for i, node in enumerate(others, len(slots)))]
        self.memory = Memory(client)

    @property
    def nbytes(self) -> int:
        return sum(slot.nbytes for slot in self.slots)

    def targets(self) -> Dict[int, torch.Tensor]:
        """Returns new tensors, which begin on different cache lines. Their memory is in use by no
        other tensor: neither by a .grad that zero_grad() has kept, nor by a gradient that the
        program has kept."""
        sizes = [-(-slot.nbytes // _CACHE_LINE) * _CACHE_LINE for slot in self.slots]
        offsets = np.cumsum([0, *sizes])
        words = self.memory.take(int(offsets[-1]) // 4)
        memory = torch.from_numpy(words).view(torch.uint8)
        return {slot.node: memory[offset:offset + slot.nbytes].view(slot.tensor.dtype).view(
            slot.tensor.shape) for slot, offset in zip(self.slots, offsets)}


def buckets_of(client: Client, slots: List[Slot], bucket_bytes: int) -> List[Bucket]:
    """Groups parameters, the last ones first, in the order of the backward pass."""
    buckets: List[Bucket] = []
    room = 0
    for slot in reversed(slots):
        if slot.nbytes > room or not buckets:
            buckets.append(Bucket(client))
            room = bucket_bytes
        buckets[-1].slots.append(slot)
        room -= slot.nbytes
    return buckets


class Results(NamedTuple):
    """weights: {node: weight of the gradients in its mean}; weight: that of all workers; table: a
    row of checks for each worker"""

    weights: Dict[Any, int]
    weight: int
    table: Table


class Exchange:
    """The pushes and pulls of this worker. The last push of a round is final: it has this worker's
    row of the check node, the buffers of worker 0, and the gradients in shared memory.

    servers: how many the client has"""

    def __init__(self, client: Client, servers: int, rank: int, world_size: int,
                 training: Training, bucket_bytes: int, wire: str):
        self._client, self._rank, self._world_size = client, rank, world_size
        self._slots, self._buffers = training.model.slots, training.buffers
        self._check_node = len(training.model.nodes) + len(training.buffers.nodes)
        self._place = table_node(world_size, 3)  # further columns: gradients, buffers, weight
        whole = [*training.model.nodes, *training.buffers.nodes, self._place]
        self._pieces = Pieces(self._slots, whole, servers, wire)
        self.nodes = self._pieces.nodes
        all_servers = [Server(client, number) for number in range(servers)]
        self._rounds = Rounds(
            all_servers, self.nodes, rank, world_size,
            place(self.nodes, self._pieces.order, all_servers), reduction="mean",
            carry=wire != "exact",
            non_finite="propagate" if training.scales_gradients else "reject")
        self.nodes_of_servers = [share.nodes for share in self._rounds.shares]
        self.buckets = buckets_of(client, training.model.slots, bucket_bytes)
        self.bucket_of = {slot.node: i for i, bucket in enumerate(self.buckets)
                          for slot in bucket.slots}
        self._all = Bucket(client, self._slots, whole[len(self._slots):])
        # glibc gives free memory back to the system, and gets new one for the next gradient, until
        # the program has freed a block of this size. The system would need longer than the copies.
        torch.empty(_LARGE, dtype=torch.uint8)
        self.shares_memory = False
        self.early: Set[int] = set()  # nodes whose gradients are copied or sent when they are made
        self._shared: Dict[int, torch.Tensor] = {}  # a place for each tensor of a push
        self._placed: Set[int] = set()  # nodes whose tensors of this round are in `_shared`
        self._pushed = Repeated()  # the arrays of the last push, which lie in `_shared`
        self._outlines = Repeated(enumerate(outline(node.shape, node.dtype) for node in whole))
        self._version = 0  # _means_version() when the program got the means
        self._view: Optional[PullResult] = None  # small means, which are kept until the next push
        self._is_written = False  # the program has written to the means of the last step
        self._is_read = False  # the server may still read `_shared`, as a push was cancelled
        self._gradients = 0  # the number of pieces that this worker has sent in this round
        self._sent: Set[int] = set()  # buckets
        self.means: Dict[int, torch.Tensor] = {}

    def begin(self, part_of: Callable[[int], Part]) -> None:
        """Cancels all operations, and continues with round 0 of another part on each server."""
        self.cancel()
        self._rounds.begin(part_of)
        server = self._client.ping()
        self.shares_memory = server.shared_memory and self._pieces.are_whole and \
            self._all.nbytes <= server.max_body_bytes
        self.early = {slot.node for slot in self._slots
                      if not self.shares_memory or slot.nbytes >= _SMALL}

    @property
    def started(self) -> bool:
        """True if anything of this round was sent."""
        return self._rounds.started

    def is_sent(self, bucket: int) -> bool:
        return bucket in self._sent

    def advance(self) -> None:
        """Sends further pieces if sums have come. Does not wait."""
        self._rounds.advance()

    def forget(self) -> None:
        """The next gradients are other ones."""
        self._placed.clear()
        if self._is_read:
            self._all.memory.abandon()
            self._is_read = False

    def take(self, slot: Slot, kept: bool) -> None:
        """Copies a gradient into shared memory, and lets `.grad` show it there.

        kept: `.grad` must stay where it is"""
        gradient: Any = slot.tensor.grad
        self._share({slot.node: gradient.detach()})
        place = self._shared[slot.node]
        if not kept and gradient.device == place.device and gradient.is_contiguous():
            slot.tensor.grad = place

    def offer(self, bucket: int, tensors: Mapping[int, torch.Tensor], weight: int) -> None:
        """Takes a bucket that has arrived from a device, as take() or send() would."""
        if self.shares_memory:
            self._share(tensors)
        else:
            self.send(bucket, tensors, weight)

    def _share(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Copies tensors into shared memory."""
        if not self._placed and (not self._shared or self._all.memory.is_stale):
            self._shared, self._pushed = self._all.targets(), Repeated()
        for node, tensor in tensors.items():
            self._shared[node].copy_(dense(tensor))
        self._placed.update(tensors)

    def send(self, bucket: int, tensors: Mapping[int, torch.Tensor], weight: int) -> None:
        """Starts to push the tensors of a bucket and to pull their means. The tensors must not
        change until the round is complete. With a weight of 0, they do not count."""
        means = self.buckets[bucket].targets()
        pieces: List[Piece] = []
        for node, mean in means.items():
            pieces += self._pieces.of(node, tensors.get(node) if weight != 0 else None, mean)
        self._gradients += sum(piece.push is not None for piece in pieces)
        self.means.update(means)
        self._sent.add(bucket)
        self._rounds.send(pieces, weight or 1)

    def send_all(self, tensors: Mapping[int, torch.Tensor], weight: int, checks: Sequence[int],
                 scalars: Mapping[str, float]) -> None:
        """Sends the buckets that were not sent yet, and the final push."""
        if self._rounds.is_finished:
            return
        for bucket in range(0 if self.shares_memory else len(self.buckets)):
            if not self.is_sent(bucket):
                self.send(bucket, tensors, weight)
        left = tensors if self.shares_memory and weight != 0 else {}
        buffers = answer(self._buffers.changed())
        table = write_row(self._place, self._rank,
                          (*checks, self._gradients + len(left), len(buffers), weight))
        rest: Any = {self._check_node: table, **(buffers if self._rank == 0 else {})}
        if self.shares_memory:
            rest = self._share_all(left, rest)
        into: Any = self._outlines if self.shares_memory else {
            self._check_node: np.empty_like(table), **self._buffers.targets()}
        self._rounds.finish(rest, into, scalars=scalars, weight=weight or 1,
                            view=self.shares_memory)
        # The end of the old view follows the push at once, so the server is woken only once.
        self._view = None

    def _share_all(self, gradients: Mapping[int, torch.Tensor],
                   arrays: Mapping[int, NDArray[Any]]) -> Repeated:
        """Copies what is not in shared memory yet. Returns all copies."""
        self._share({node: gradients[node] for node in gradients.keys() - self._placed})
        self._share({node: torch.from_numpy(array) for node, array in arrays.items()})
        nodes = [*gradients, *arrays]
        if nodes != list(self._pushed):
            self._pushed = Repeated((node, host_array(self._shared[node])) for node in nodes)
        return self._pushed

    def wait(self, seconds: float) -> bool:
        """Waits until all operations are complete or have failed. Returns False after `seconds`."""
        return self._rounds.wait(seconds)

    def results(self) -> Optional[Results]:
        """Takes over the buffers of worker 0. Returns None if the server has refused a gradient of
        another worker, if somebody has closed the round without a worker, or if a further server
        has lost the round."""
        try:
            pulled = self._rounds.results()
        except Interrupted:
            return None
        except (errors.NotFound, errors.FutureRound):
            restarted = self._rounds.restarted() if len(self.nodes_of_servers) > 1 else []
            if not restarted or 0 in restarted:
                raise
            warn(f"one of the servers {self._client.address} was restarted: the step is repeated")
            return None
        table = read_table(pulled[self._check_node])
        if len(table) < self._world_size:
            return None
        *_, gradients, buffers, weight = zip(*table)
        if sum(gradients) != sum(pulled.contributions.get(node, -1) for node in self._pieces.order):
            return None
        if self.shares_memory:
            self._show_means(pulled)
        self._pieces.decode(self.means)
        self._buffers.take_result(pulled, buffers[0], self._rounds.pull)
        return Results(pulled.weights, sum(weight), table)

    def _show_means(self, pulled: PullResult) -> None:
        self.means = {slot.node: tensor_of(pulled.arrays[slot.node], slot.tensor.dtype)
                      for slot in self._slots if pulled.weights[slot.node]}
        if self._is_written and self._shared:
            self.means = {node: self._shared[node].copy_(mean) for node, mean in self.means.items()}
            self._shared, self._pushed = {}, Repeated()  # the program may keep these tensors
            self._placed.clear()
        self._version = self._means_version()
        self._view = None if self.early else pulled

    def _means_version(self) -> int:
        """Changes with each ordinary write to a mean."""
        return sum(map(version_of, self.means.values()))

    def progress(self) -> Tuple[int, int]:
        """Changes while other workers send something."""
        latest = self._rounds.newest(CALL_SECONDS)
        return sum(one.pushes for one in latest), sum(one.bytes for one in latest)

    def final_workers(self) -> Optional[List[int]]:
        """The workers that have sent all of this round. None: the round is not open."""
        finals = [set(one.final_workers) for one in self._rounds.newest(CALL_SECONDS)
                  if one.round == self._rounds.round]
        return sorted(set.intersection(*finals)) if finals else None

    def next_round(self) -> None:
        self._is_written = self._means_version() != self._version
        self.cancel()
        self._rounds.next()

    @property
    def first_round(self) -> bool:
        return self._rounds.round == 0

    def cancel(self) -> None:
        """Cancels all operations."""
        if self._rounds.is_under_way:
            self._is_read = True
        self._rounds.cancel()
        self.means = {}
        self._gradients = 0
        self._sent.clear()
