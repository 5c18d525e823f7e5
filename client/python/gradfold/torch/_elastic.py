"""ElasticOptimizer: the same weights for any number of processes.

1. A step has a fixed number of micro-batches. Worker number j of the job is micro-batch j.
2. Each micro-batch has a key that tells who has claimed it last, and for which step. A process
   claims micro-batch j with a conditional put of this key, and pushes the gradient as worker j.
3. When no number is left, every process pulls the exact means. The means do not depend on who
   computed what.
4. If the gradient of a claimed micro-batch does not come, another process computes it again. Both
   gradients have the same bits and the same key, so they count once. If a step is overdue when a
   process joins, this process computes the missing micro-batches at once.
5. All micro-batches of a step begin with the same buffers. After the step, the buffers are those of
   micro-batch 0.
6. The process that claims micro-batch 0 stores the state of the training every few steps. A process
   that starts later loads the newest state. For rounds that are over, `mine()` yields nothing and
   `.grad` is there at once, so the new process repeats the steps since then in its own loop.
"""

import math
import os
import struct
import weakref
from typing import Any, ContextManager, Dict, Iterable, Iterator, List, Optional

import numpy as np
import torch

from .. import errors
from .._keys import Values
from .._log import warn
from .._operation import Operation, PushResult
from ..distributed._private import not_compiled
from ._checks import Checks, read_table, table_node, write_row
from ._copies import download, has_streams
from ._exchange import Bucket
from ._generators import Drawn, seeded
from ._group import Group
from ._joined import OneOrMore
from ._launcher import open_job_name
from ._local import choose_server
from ._model import Model, claim, dense, host_array, put_mean
from ._parts import Parts
from ._patience import completes
from ._questions import answer, ask
from ._reservation import Reservation, version_bytes
from ._servers import Servers, draw, warn_of_earlier_run
from ._state import pieces, size_of, unpack
from ._training import STATE, ROUND, Training
from ._wrapped import WrappedOptimizer, whole_weight

_CLAIM = struct.Struct("<QQ")  # 1 + the round for which a micro-batch was claimed, and by whom


class ElasticOptimizer(WrappedOptimizer):
    """Trains one model on any number of processes. Processes may start, fail and be slow at any
    time. The weights have the same bits as with one process.

        opt = gradfold.torch.ElasticOptimizer(opt, model, "host:7433", job="run-7",
                                              micro_batches=8)
        for step in opt.steps(1000):
            for j in opt.mine():
                loss_of(model, *batch(step, j)).backward()
            opt.step()

    If micro-batches have different sizes, set `opt.weight = len(x)` before backward(). Then `.grad`
    is the mean over all samples, if each loss is a mean over its micro-batch. 0: it does not count.

    gradfold cannot make different machines compute the same gradient. All processes need equal
    processors, one version of each library and one thread count (`torch.set_num_threads`).

    optimizer:     any of torch.optim, over parameters of the model, or a list of several
    model:         built the same way by every process; its forward pass must not change weights
    address:       of gradfoldd; by default $GRADFOLD_SERVER, or 127.0.0.1:7433. If no server
                   answers there, the first process starts one for processes on this machine
    job:           the name of this training. Processes that start later under this name continue
                   the training; a new training needs a new name. By default $GRADFOLD_JOB, or the
                   name from Ray, SkyPilot or Slurm. Without an address, also that from torchrun.
    micro_batches: gradients that one step averages. More processes than this do not help.
    stateful:      schedulers, a GradScaler and other objects with state_dict() that a new process
                   must load
    patience:      seconds until a micro-batch of a dead or slow process is computed again
    state_every:   steps between two stored states. The server keeps the sums of twice as many.
    timeout:       seconds without an answer of the server until an error is raised
    connect:       options of gradfold.Client

    `batch(step, j)` must depend on its two arguments only. What the program carries from one
    micro-batch to the next, such as the hidden state of an RNN, would differ between processes.

    **Random numbers.** Each micro-batch and each step() has numbers of its own, which are the same
    in every process. They come from PyTorch, NumPy and Python as usual, and depend on the seed of
    PyTorch in the first process. Elsewhere, the program draws what it draws without gradfold, and a
    process that starts later goes on with these numbers. So noise that the program adds to `.grad`
    needs the same seed in all processes. Micro-batches do not advance the program's generators:
    give each of several trainings in a row a seed of its own, or they can get equal numbers.
    """

    @not_compiled
    def __init__(self, optimizer: OneOrMore, model: torch.nn.Module,
                 address: Optional[str] = None, *,
                 job: Optional[str] = None, micro_batches: int, stateful: Iterable[Any] = (),
                 patience: float = 10.0, state_every: int = 8, timeout: float = 300.0,
                 **connect: Any):
        job, group = open_job_name(job, address), Group(model)
        if group.size > 1:
            raise ValueError("each process of ElasticOptimizer computes micro-batches by itself: "
                             "use the model without DDP and FSDP2")
        super().__init__(optimizer, job)
        if micro_batches < 1 or not 1 <= state_every <= 63:  # a server keeps at most 128 rounds
            raise ValueError("micro_batches must be at least 1, and state_every 1 to 63")
        claim(model, self)
        self._micro_batches, self._patience = micro_batches, patience
        self._state_every = state_every
        self._model = Model(group, self._inner)
        self._training = Training(self._model, self._inner, stateful)
        self._checks = Checks(self._training, "micro-batch")
        self._buffers = self._training.buffers
        self._drawn = Drawn(self._training.devices)
        self._random = self._drawn.state()  # the generators when the step began
        nodes = [*self._model.nodes, *self._buffers.nodes]
        self._check_node = len(nodes)
        self._means: Dict[int, torch.Tensor] = {}  # each .grad that the last step has made
        self._row: List[int] = []  # of the checks, if this process has computed in this step
        self._kept: Dict[int, torch.Tensor] = {}  # each .grad that the program has made itself
        self._process = draw.getrandbits(64)  # names this process in its claims
        self._known: Values = {}  # the claims, as this process saw them last
        self._push: Optional[Operation[PushResult]] = None
        self._averaged = False  # .grad holds the means of this step
        self._warned = False  # a warning has said that the forward pass changes attributes
        self._behind = False  # the sums of this step are deleted: steps() loads a newer state
        address = choose_server(address, job, int(os.environ.get("WORLD_SIZE", 1)))
        self._servers = servers = Servers(address, job, timeout, connect)
        self._client, self._ask, parts = servers.client, servers.ask, Parts(job)
        self._part, self._claims = parts.gradients, parts.claims
        self._states = servers.store(parts.states)
        self._reservation, self._has_reserved = Reservation(self._client, parts.reservation), False
        servers.check_list()
        self._place = table_node(micro_batches, 2)  # further columns: buffers, weight
        # The memory for a push, and after the last push of a step for the means.
        self._bucket = Bucket(self._client, self._model.slots, [*self._buffers.nodes, self._place])
        servers.check_size(self._bucket.nbytes)
        # Pulls use this description, so that the nodes of this process decide the sizes.
        # With reserve_bytes, the sums do not count against the reservation for states.
        claim_bytes = (1 << 17) + 1024 * micro_batches  # keys reserve nothing before they are put
        self._created = servers.create(
            self._part, [*nodes, self._place], micro_batches, reduction="mean",
            retain_rounds=2 * state_every + 2, reserve_bytes=claim_bytes,
            non_finite="propagate" if self._training.scales_gradients else "reject")
        servers.create(self._claims, [], 1, helper=True)
        servers.check_list()  # others may have started at the same time
        self._join()
        self._end = weakref.finalize(self, servers.end_forgotten_job, self._states)
        self.is_open = True

    def load_state_dict(self, state: Dict[str, Any]) -> None:
        """Loads a state of the current step."""
        if state["param_groups"][0].get(ROUND) != self.round:
            raise RuntimeError("cannot load the state of another step now: load checkpoints before "
                               "you create the ElasticOptimizer. To repeat steps, start all "
                               "processes under a new job name")
        super().load_state_dict(state)

    # -- State ------------------------------------------------------------------------------------

    def _join(self) -> None:
        """Loads the newest state. The first process stores its own state."""
        version, data = self._states.first(lambda: pieces(self._state(self.round)))
        while version < self._client.describe(self._part).rounds[0].round:  # later sums are deleted
            version, data = self._states.next(version, self._part)
        state = unpack(data, {**STATE, "first": int, "random": dict, "in_steps": bool})
        difference = self._training.difference(state)
        if difference:
            raise RuntimeError(f"this process cannot join job '{self._job}'{difference}. A new "
                               "training needs a new job name")
        self._training.load(state)
        self._drawn.load(state["random"], later=state["in_steps"])
        self._random = state["random"]
        self._first: int = state["first"]  # the step that is round 0 of the job
        found = self._client.describe(self._part)
        self._known = self._client.read(self._claims)[1]
        made = found.open_round
        # If the open round takes longer than it should, its claims belong to dead processes.
        *before, age = (one.age for one in found.rounds)
        usual = 2 * (before[-1] - age) if before else math.inf
        self._doubted = made if age > min(usual, self._patience) else -1
        warn_of_earlier_run(found, self._first + made if made > 0 else 0, "steps")

    def _state(self, first: int) -> Dict[str, Any]:
        return self._training.state(first=first, random=self._random, in_steps=self._in_step)

    def _store_state(self) -> None:
        """Stores the state before a step. The schedulers have made their last step at this time."""
        if self._training.stepped and not self._has_reserved:  # the optimizer has made its state
            self._has_reserved = True
            size = size_of(self._training.packed(self._state(self._first)))
            # The newest state stays while the next one is written.
            self._reservation.wish(2 * version_bytes(size),
                                   f"store the states of job '{self._job}'")
        if self._job_round > 0 and self._job_round % self._state_every == 0 and \
                self._training.is_exact():
            self._states.finish()
            if data := self._training.packed(self._state(self._first)):
                self._states.store(self._job_round, data,
                                   min(self._patience, self._servers.timeout))

    @property
    def _job_round(self) -> int:
        """The round of the current step. Rounds begin with 0, steps may begin with a checkpoint."""
        return self.round - self._first

    @not_compiled
    def steps(self, total: int) -> Iterator[int]:
        """Yields the steps that are left until the training has made `total` steps."""
        self._end.detach()  # a process may leave early, while others go on
        while self.round < total:
            self._drawn.resume()
            self._random = self._drawn.state()
            yield from self._one_step()
            if self._behind:
                self._behind = False
                self._join()
            elif self._averaged:  # the loop skipped step(), as in all processes
                self._averaged = False
                self.round += 1
        self._states.finish()
        self._servers.end_job()

    # -- A step -----------------------------------------------------------------------------------

    @not_compiled
    def mine(self) -> Iterator[int]:
        """Yields the micro-batches that this process has to compute: call backward() for each.
        After the last one, `.grad` holds the mean of all micro-batches of the step."""
        if self._averaged and self._in_step:
            raise RuntimeError("mine() has yielded all micro-batches of this step. For a second "
                               "backward pass with other weights, as in SAM, use "
                               "DistributedOptimizer")
        self._model.check()
        self._training.before_exchange(self._buffers.adopt())
        self._averaged = False
        means = {node: mean.data_ptr() for node, mean in self._means.items()}
        self._kept = {
            slot.node: slot.tensor.grad for slot in self._model.slots
            if slot.tensor.grad is not None and slot.tensor.grad.data_ptr() != means.get(slot.node)}
        self._means, self._row = {}, []
        self._clear()
        try:
            yield from self._take_part()
        except (errors.NotFound, errors.FutureRound) as error:
            self._fell_behind(error)
        self._averaged = True

    def _seeded(self, j: int) -> ContextManager[None]:
        """No seed occurs twice in 2**32 micro-batches. step() counts as one more micro-batch."""
        return seeded(self._training.seed + self.round * (self._micro_batches + 1) + j,
                      self._training.devices(), everything=True)

    def _take_part(self) -> Iterator[int]:
        """Computes what no other process has claimed, and waits for the means."""
        for i in range(self._micro_batches):
            j = (self._process + i) % self._micro_batches
            if not self._claim(j):
                continue
            if j == 0:
                self._store_state()
            yield from self._compute(j)
        yield from self._collect()

    def _claim(self, j: int) -> bool:
        """Returns True if micro-batch j of this step belongs to this process. A read travels with
        each put, so no micro-batch that is known to be taken costs a trip to the server."""
        key, mine = str(j), (self._job_round + 1, self._process)
        while True:
            version, value = self._known.get(key, (0, None))
            claim = _CLAIM.unpack(value) if value else (0, 0)
            if claim[0] > self._job_round:
                return claim == mine
            if claim[0] < self._job_round:  # another training has the name of the job now
                raise errors.FutureRound(f"nobody has claimed the step before step {self.round}")
            read = self._client.read_async(self._claims, timeout=math.inf)
            try:
                won = self._ask(self._client.put, self._claims, key, _CLAIM.pack(*mine),
                                if_version=version)
                self._known = self._ask(read.wait)[1]
            finally:
                read.cancel()
            if won:
                self._known[key] = won, _CLAIM.pack(*mine)

    def _clear(self) -> None:
        """A gradient of an earlier step would differ between processes."""
        for slot in self._model.slots:
            slot.tensor.grad = None

    def _compute(self, j: int) -> Iterator[int]:
        """Yields a micro-batch, and starts to push its gradient."""
        self._clear()
        self._buffers.restore()
        versions, self.weight = self._model.versions(frozen=True), 1
        attributes = None if self._warned else self._model.attributes.now()
        with self._seeded(j):
            yield j
        self.weight = whole_weight(self.weight)
        self._model.check()
        self._model.refuse_changes(versions)
        gradients = {slot.node: dense(slot.tensor.grad).detach() for slot in self._model.slots
                     if slot.tensor.grad is not None}
        if not gradients:
            raise RuntimeError("there is no gradient: call backward() for every number that "
                               "mine() yields. To repeat the step after an exception, call mine() "
                               "again")
        # Only this comparison finds all buffers of a device that restore() has to set.
        compares = j == 0 or has_streams(self._model.slots[0].tensor.device)
        told = [self._model.attributes.tell_changes(attributes)] if attributes else []
        self._row, *changed = ask(self._checks.row(), *[self._buffers.changed()] * compares, *told)
        self._warned = attributes is None or changed[-1]
        buffers = changed[0] if j == 0 else {}
        table = write_row(self._place, j, (*self._row, len(buffers), self.weight))
        self._clear()
        self._finish_push()
        tensors = {**(gradients if self.weight else {}), self._check_node: torch.from_numpy(table),
                   **{node: torch.from_numpy(bits) for node, bits in buffers.items()}}
        places = self._bucket.targets()
        download((places[node], tensor) for node, tensor in tensors.items())
        arrays = {node: host_array(places[node]) for node in tensors}
        self._push = self._client.push_async(
            self._part, self._job_round, j, 0, arrays, final=True, checksum=True,
            weight=self.weight or 1, scalars=self._scalars.take(), timeout=math.inf)

    def _finish_push(self) -> None:
        push, self._push = self._push, None
        if push is None:
            return
        try:
            self._ask(push.wait)
        except errors.StaleRound:  # another process has computed the micro-batch faster
            pass
        except errors.Conflict as error:
            raise errors.Conflict(
                "two processes computed one micro-batch and got different gradients. All need "
                "equal processors, library versions and thread counts, and batch(step, j) must "
                "depend on step and j only") from error
        finally:
            push.cancel()

    def _collect(self) -> Iterator[int]:
        """Waits for the means. Yields micro-batches of slow or failed processes again."""
        nodes = [*range(len(self._model.slots)), self._check_node, *self._buffers.targets()]
        pull = self._client.pull_async(self._created, self._job_round, nodes, view=True,
                                       timeout=math.inf)
        try:
            if self._job_round == self._doubted:
                yield from self._compute_missing(self._missing())
            while not completes(pull, self._patience):
                missing = self._missing()
                if missing:
                    warn(f"step {self.round} of job '{self._job}' has waited {self._patience:g} s "
                         f"for micro-batch {', '.join(map(str, missing))}: its process is slow or "
                         "dead. This process computes what is missing")
                yield from self._compute_missing(missing)
            result = pull.wait()
            self._finish_push()
        finally:
            pull.cancel()
        table = read_table(result[self._check_node])
        if len(table) == self._micro_batches:
            self._checks.compare(table, self._row or answer(self._checks.row()), self._job)
        else:
            warn(f"somebody has closed step {self.round} of job '{self._job}', so it has only "
                 f"{len(table)} of {self._micro_batches} micro-batches")
        buffers, weight = sum(row[-2] for row in table), sum(row[-1] for row in table)
        self._buffers.take_result(result, buffers, lambda nodes: self._ask(
            self._client.pull, self._created, self._job_round, nodes))
        means = self._bucket.targets()
        for slot in self._model.slots:
            np.copyto(host_array(means[slot.node]), result[slot.node])
            put_mean(slot.tensor, means[slot.node], result.weights[slot.node], weight,
                     self._kept.get(slot.node))
        self._means = {slot.node: slot.tensor.grad.detach() for slot in self._model.slots
                       if slot.tensor.grad is not None and slot.node not in self._kept}

    def _compute_missing(self, missing: List[int]) -> Iterator[int]:
        """The order is random, so that several processes share the work."""
        while missing:
            yield from self._compute(draw.choice(missing))
            missing = self._missing()

    def _fell_behind(self, error: errors.Error) -> None:
        """Handles a round that the server no longer keeps. steps() can skip it."""
        if isinstance(error, errors.FutureRound) or \
                self._part.name not in self._client.parts(self._part):
            self._states.withdraw()
            self._reservation.withdraw()
            raise self._servers.lost_job() from error
        if not self._in_step:
            raise errors.NotFound(f"{error}. This process is too far behind: write the loop as "
                                  "`for step in opt.steps(total)`, or start again") from error
        self._behind = True

    def _missing(self) -> List[int]:
        """The micro-batches of this step whose gradients are missing."""
        self._finish_push()
        for found in self._ask(self._client.describe, self._part).rounds:
            if found.round == self._job_round and found.state == "open":
                return sorted(set(range(self._micro_batches)) - set(found.final_workers))
        return []

    @not_compiled
    def step(self, closure: Any = None) -> Any:
        """Updates the parameters with the mean gradients."""
        if closure is not None:
            raise TypeError("ElasticOptimizer does not support closures")
        if not self._averaged:
            raise RuntimeError("step() needs a complete loop over mine() before it")
        self._averaged = False
        if self._behind:
            return
        with self._seeded(self._micro_batches):
            self._inner.step()
        self.round += 1
        self._training.after_step()
        if not self._in_step:
            self._random = self._drawn.state()

    @not_compiled
    def close(self, complete: bool = True) -> None:
        """Leaves the training. The server keeps its state."""
        self.is_open = False
        self._states.finish()
        if complete:
            self._end()
        self._end.detach()
        self._servers.close()
