"""The rounds of DiLoCo: each machine trains by itself, and they exchange weights now and then.

1. A fragment has some of the parameters. It is a part of the job, with rounds of its own. All
   workers have the same common weights of each fragment after each round.
2. A worker makes some local steps. Then it pushes how far its weights have moved. The weight of
   the push is the number of steps times the worker's processes. The push counts in the round that
   is open, so it is never late.
3. A round closes when all workers have pushed that had pushed in the round before. Its result is
   the weighted mean of the changes.
4. Each worker makes the outer step, SGD with Nesterov momentum, with this mean change.
5. Each worker continues from the common weights. It keeps the local steps since its push.
6. The workers of a round take turns to store the common weights. A new worker loads them, and makes
   the outer steps of the rounds since then.
7. Schedulers, frozen weights and the like are small, or seldom change. They are stored in every
   round, between two steps. A new worker loads them when it joins, in the middle of a round, and
   again at the end of its first round, when all workers are at the same place.

Steps 2 to 4 run in a thread, so the training does not wait for the network. A server on the same
machine reads the changes from a buffer, and the worker reads the means in a view.

**Rounding.** The common weights have 64 bits, those of the model often 16. A worker measures its
change from the rounded weights with which it began, so that nobody pushes a rounding error. What
the encoding takes away from a change is added to the next one. The server does the same with the
means."""

import contextlib
import math
import threading
import time
import zlib
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Dict, List, Optional, Union

import numpy as np
import torch
from numpy.typing import NDArray

from .. import errors
from .._arrays import NUMPY, Array, outline
from .._blocks import FORMATS, Quantized, dequantize, quantize
from .._job import Job, Node, Part
from .._log import warn
from ._ends import Departures, Kind
from ._exchange import Bucket
from ._group import Group, everywhere
from ._model import Slot, tensor_of
from ._parts import Parts
from ._patience import POLL, Patience
from ._positions import Positions
from ._reservation import Reservation, version_bytes
from ._scalars import Scalars
from ._servers import CALL_SECONDS, Servers, draw
from ._shards import shard_like, whole
from ._state import Pieces, pieces, size_of, unpack
from ._training import NONE, SURROUNDINGS, Training

_WORKERS = 1024  # a worker chooses one of so many numbers
_NUMBER_SECONDS = 3600.0  # a worker keeps its number for so long after a push
_USUAL_WORKERS = 4  # the server reserves memory for so many pushes, or for those of min_workers
WIRE = {"f32": "f32", "bf16": "bf16", "int8": "i8_block", "int4": "i4_block"}  # dtypes of nodes
_SAMPLE = 4096  # elements of a change that are compared with those of other workers
_EQUAL_ROUNDS = 3  # so many rounds with equal changes are no coincidence
_REFUSED_SECONDS = 1.0  # the pause after a push for which the server had no memory
_JOIN_SECONDS = 1.0  # how long a new worker waits for the surroundings of a round that has begun
# The forms of Fragment.state() and Fragment._pieces(), for unpack()
_COMMON = dict(enumerate([[(NONE, int, float, torch.Tensor)], int, int, torch.Tensor,
                          (NONE, torch.Tensor)]))
_STATE = dict(enumerate([int, [int], int, int, int, _COMMON, (NONE, SURROUNDINGS)]))


def _array_of(node: Node, memory: NDArray[Any]) -> Any:
    """The bytes as an array for the node."""
    if node.dtype in FORMATS:
        return Quantized(node.shape, memory, node.dtype)
    return memory.view(NUMPY[node.dtype]).reshape(node.shape)


def _encode(values: NDArray[Any], out: Array) -> None:
    """Writes f32 values to the array of a node. Leaves in `values` what the encoding takes away,
    unless that is nothing."""
    if isinstance(out, Quantized):
        values -= dequantize(quantize(values, out))
    elif out.dtype == np.uint16:
        exact = torch.from_numpy(values)
        exact -= tensor_of(out, torch.bfloat16).copy_(exact)
    else:
        out[...] = values


def _decode(sums: Array) -> NDArray[Any]:
    """The f32 values of a pulled array, in one dimension."""
    if isinstance(sums, Quantized):
        return dequantize(sums).reshape(-1)
    sums = sums.reshape(-1)  # NumPy 1 would shift a scalar as a 64-bit number
    if sums.dtype == np.uint16:  # bfloat16 is the upper half of an f32
        return (sums.astype(np.uint32) << 16).view(np.float32)
    return sums


def _narrow(weights: NDArray[Any]) -> torch.Tensor:
    """Returns f64 weights in the smallest dtype that holds them exactly."""
    exact = torch.from_numpy(weights)
    for dtype in (torch.bfloat16, torch.float16, torch.float32):
        if all(torch.equal(part.to(dtype).double(), part) for part in torch.split(exact, 1 << 16)):
            return exact.to(dtype)
    return exact


@dataclass(frozen=True)
class Options:
    """Arguments of DiLoCo that its fragments need."""

    rounds: Optional[int]
    period: float  # steps or seconds between two exchanges
    overlap: bool
    has_twins: bool  # other workers may make the same steps, through torch.distributed
    lr: float
    momentum: Optional[float]
    wire: str
    min_workers: int
    grace: float
    state_every: int


@dataclass(frozen=True)
class Common:
    """The state that all workers have after a round."""

    round: int
    total_steps: int  # the number of steps of all workers
    weights: NDArray[Any]  # f64, so that small steps are not lost
    velocity: NDArray[Any]  # the outer momentum of each weight, in f32

    def after(self, change: NDArray[Any], steps: int, options: Options) -> "Common":
        """Makes the outer step with the mean change of so many steps.

        Each operation is rounded by itself. So all processors compute the same bits."""
        weights, velocity, momentum = self.weights, self.velocity, options.momentum
        if momentum is None:  # tests/bench/outer_step.txt has the reason for this default
            momentum = 0.0 if self.round < 10 else 0.5
        if steps > 0:
            velocity = velocity * np.float32(momentum)
            velocity += change
            step = velocity * np.float32(momentum)
            step += change
            step *= np.float32(options.lr)
            weights = weights - step
        return Common(self.round + 1, self.total_steps + steps, weights, velocity)


class LocalWeights:
    """The weights of a fragment in all processes of this worker, as one flat array."""

    def __init__(self, group: Group, slots: List[Slot], positions: Positions):
        self.group, self.slots, self._positions = group.add(self), slots, positions
        self.ends = np.cumsum([slot.tensor.numel() for slot in slots])
        wide = any(slot.tensor.dtype == torch.float64 for slot in slots)
        self.dtype = np.float64 if wide else np.float32

    def split(self, weights: NDArray[Any]) -> List[torch.Tensor]:
        """Returns a view for each parameter."""
        return [torch.from_numpy(part).view(slot.tensor.shape)
                for slot, part in zip(self.slots, np.split(weights, self.ends[:-1]))]

    @everywhere
    def read(self) -> NDArray[Any]:
        """Returns a copy."""
        weights = np.empty(self.ends[-1], self.dtype)
        for slot, part in zip(self.slots, self.split(weights)):
            part.copy_(whole(slot.tensor).detach())
        return weights

    @everywhere
    def write(self, weights: NDArray[Any], unite: bool) -> NDArray[Any]:
        """Sets the weights, and returns them as the model has rounded them.

        unite: the optimizer's own copies get the same values, instead of the same change"""
        self.group.reshard()
        self._positions.find(self.slots)
        before = self.read() if self._positions.exist else None
        for slot, part in zip(self.slots, self.split(weights)):
            slot.tensor.data.copy_(shard_like(part, slot.tensor))
        now = self.read()
        if unite:
            self._positions.unite(self.slots, self.split(weights))
        elif before is not None:
            self._positions.move(self.slots, self.split(now - before))
        return now


class Fragment:
    """Parameters that are exchanged together."""

    def __init__(self, servers: Servers, fragment: int, local: LocalWeights, nodes: List[Node],
                 options: Options, scalars: Optional[Scalars], training: Optional[Training]):
        """Only the first fragment has scalars and the training."""
        self._servers, self._client, self._job = servers, servers.client, servers.job
        self._options, self._scalars, self._training = options, scalars, training
        self._local, self._slots, self._parts = local, local.slots, Parts(self._job, fragment)
        self._server_count = 0  # the number of servers, which must be equal for all workers
        self._run = draw.getrandbits(32)  # all workers take the run number of the first worker
        self.origin = draw.getrandbits(32)  # a number that all checkpoints of one training share
        self._replaced: List[int] = []  # runs that began without a checkpoint, or with an older one
        self._states = servers.store(self._parts.states)
        self._surroundings = servers.store(self._parts.surroundings)
        self._reservation = Reservation(self._client, self._parts.reservation)
        self._departures = Departures(servers, options.min_workers,
                                      options.rounds is not None or not options.overlap)
        self._is_new = True  # this worker may have the surroundings of an earlier step
        self._was_refused = False  # the server has had no memory for a push of this worker
        self._stores = False  # it is the turn of this worker to store the state
        self._news: Any = None  # surroundings of another worker that this one has yet to load
        self._number, self._claim = draw.randrange(_WORKERS), 0  # and the version of its key
        self._began = self._local.read()  # the local weights without the steps since the last push
        self._rest: Union[NDArray[Any], float] = 0.0  # what the encoding took away from a change
        self._first = 0  # the round of the common weights in which the job began
        self.common = Common(0, 0, self._began.astype(np.float64),
                             np.zeros(len(self._began), np.float32))
        self._newest = self.common  # the thread of an exchange sets this one, and never `common`
        self._steps = 0  # local steps that no push contains
        self._exchange: Optional[threading.Thread] = None
        self._failure: Optional[Exception] = None
        self._round_steps = (0, 0)  # the steps of all workers in each of the last two rounds
        self._equal_rounds = 0  # consecutive rounds in which all workers have made the same steps
        self._frozen = 0  # a hash of the frozen weights of this worker
        self._other_rounds = 0  # consecutive rounds in which workers had different frozen weights
        self._late_seconds = 0.0  # by how much the last push has missed the round of the others
        self._last_result = 0.0  # the time at which the last exchange was complete
        self.due = 0.0  # the time at which the next exchange begins, by the clock of DiLoCo
        self._nodes = [*(Node(node.name, node.shape, WIRE[options.wire]) for node in nodes),
                       Node("", (4,), "f64", auxiliary=True)]
        sizes = [outline(node.shape, node.dtype).nbytes for node in self._nodes]
        self.nbytes = sum(sizes)  # the size of a push
        self._bucket = Bucket(self._client, [
            Slot(i, "", torch.empty(size, dtype=torch.uint8, device="meta"))
            for i, size in enumerate(sizes)])

    @property
    def _part(self) -> Part:
        return self._parts.runs[self._run]

    # -- Weights ----------------------------------------------------------------------------------

    def _move(self, kept: Optional[NDArray[Any]] = None, unite: bool = False) -> None:
        """Sets the local weights to the common ones and `kept`, the steps that no push contains."""
        weights = self.common.weights
        now = self._local.write(weights if kept is None else weights + kept, unite)
        self._began = now if kept is None else now - kept

    def weights(self) -> Dict[str, torch.Tensor]:
        """Returns a copy of the common weights."""
        parts = self._local.split(self.common.weights.astype(self._local.dtype))
        return {slot.name: part for slot, part in zip(self._slots, parts)}

    # -- State ------------------------------------------------------------------------------------

    def _outer_settings(self) -> List[Optional[float]]:
        return [self._options.lr, self._options.momentum]

    def state(self, common: Common) -> List[Any]:
        return [self._outer_settings(), common.round, common.total_steps, _narrow(common.weights),
                torch.from_numpy(common.velocity) if common.velocity.any() else None]

    def load(self, state: List[Any]) -> None:
        settings, number, total_steps, weights, velocity = state
        if any(one is not None and one.shape != self.common.weights.shape
               for one in (weights, velocity)):
            raise self._servers.other_training("its model is another one")
        if settings != self._outer_settings():
            raise self._servers.other_training(
                f"its outer_lr and outer_momentum are {settings[0]} and {settings[1]}")
        self._newest = Common(
            number, total_steps, torch.as_tensor(weights, device="cpu").double().numpy(),
            np.zeros(len(weights), np.float32) if velocity is None else
            torch.as_tensor(velocity, device="cpu").numpy())

    def begin_with(self, state: List[Any], origin: int) -> None:
        """Begins with a state of an earlier training."""
        self.load(state)
        self.common, self.origin = self._newest, origin

    def begin_in_round(self, number: int) -> None:
        """Begins with the weights of the model, as if they were those after so many rounds."""
        self.common = self._newest = replace(self.common, round=number)
        self.origin = 0

    def _pieces(self) -> Pieces:
        return pieces([self._run, self._replaced, self.origin, self._server_count, self._first,
                       self.state(self.common), self._training and self._training.surroundings()])

    def _unpack(self, data: NDArray[Any]) -> Any:
        """Takes over the state, and returns its surroundings."""
        (self._run, self._replaced, self.origin, servers, self._first, state,
         surroundings) = unpack(data, _STATE)
        if servers != self._server_count:
            raise errors.AlreadyExists(
                f"cannot join job '{self._job}': its workers use {servers} servers, and this one "
                f"{self._server_count} ({self._client.address})")
        self.load(state)
        return surroundings

    # -- Joining and leaving ----------------------------------------------------------------------

    def join(self, servers: int) -> None:
        """Takes over the common weights. The first worker brings them, and the number of the run. A
        worker that has missed a restart of the server uses the old number, and gets an error."""
        self._server_count, self._first = servers, self.common.round
        mine = self._run, self.origin
        while True:
            version, data = self._states.first(self._pieces)
            self._news = self._unpack(data)
            self.found = self._create_run()
            made = self.found.open_round
            if self.common.round <= (self._first + made if self.origin == mine[1] else 0):
                break
            self._replace(made, *mine)
        with contextlib.suppress(errors.NotFound):  # the first push deals with a replaced run
            self._claim_number()  # now, while the server has the memory for keys
        self._follow(self._first + made)
        self.common = self._newest
        self._joined = self.common.round
        if self._training and made > 0:
            self._news.update(self._await_surroundings(self._joined, _JOIN_SECONDS, version) or {})
        self._steps = 0
        self._move()
        self._last_result = time.monotonic()

    def _create_run(self) -> Job:
        """With reserve_bytes, the sums do not count against the reservation for states."""
        options = self._options
        return self._servers.create(
            self._part, self._nodes, _WORKERS, quorum=options.min_workers, reduction="mean",
            carry=True, grace=options.grace, retain_rounds=2 * options.state_every + 1,
            round_bytes=max(options.min_workers, _USUAL_WORKERS) * self.nbytes, reserve_bytes=1)

    def reserve(self) -> None:
        """Reserves memory for two versions of the state and of the surroundings: the newest one
        stays while the next one is written."""
        small = size_of(pieces(self._training.surroundings())) if self._training else 0
        state = self.common.weights.nbytes + self.common.velocity.nbytes + small
        self._reservation.wish(2 * (version_bytes(state) + version_bytes(small)),
                               f"store the states of job '{self._job}'")

    def _replace(self, made: int, run: int, origin: int) -> None:
        """Lets all workers continue from the checkpoint of this one. The others have begun without
        it, but they have not made a round yet."""
        if made > 0:
            raise errors.AlreadyExists(
                f"cannot join job '{self._job}' with a checkpoint of round {self.common.round}: "
                f"the other workers began without it, and have made {made} rounds. To continue "
                "from the checkpoint, start all workers again under a new job name, this one "
                "first. To join the others, do not load the checkpoint")
        old, self._run, self.origin, self._first = self._run, run, origin, self.common.round
        self._replaced = [*self._replaced, old]
        if self._states.write(self._first, self._pieces()):
            self._create_run()  # the others push to it as soon as the old run is deleted
            self._parts.runs.delete(self._client, old)
        else:  # another worker brings the same checkpoint
            time.sleep(0.1)

    def _is_replaced(self) -> bool:
        """Takes over the checkpoint of a worker that has called _replace()."""
        found = self._states.read()
        if found is None or self._run not in unpack(found[1], _STATE)[1]:
            return False
        self._news = self._unpack(found[1])
        warn(f"another worker has brought a newer checkpoint to job '{self._job}': this process "
             f"continues from round {self._newest.round}")
        return True

    def leave(self) -> None:
        """Sets the local weights to the common ones. Local steps that no round contains are
        lost."""
        self._steps = 0
        self._move(unite=True)

    def finish(self) -> None:
        """Waits until workers that come after the end can get the surroundings."""
        self._surroundings.finish()

    def depart(self, kind: Kind, reason: str) -> None:
        """Tells workers that may wait for this one."""
        if not self.done:
            self._departures.tell(self._part, self._number, kind, reason)

    def withdraw(self) -> None:
        """Deletes the states that this worker has stored last, because the job is lost."""
        self._surroundings.withdraw()
        self._states.withdraw()
        self._reservation.withdraw()

    @property
    def done(self) -> bool:
        """True if no round is left."""
        return self._options.rounds is not None and self.common.round >= self._options.rounds

    # -- Rounds: these functions run in the thread of an exchange ----------------------------------

    def _push(self, change: NDArray[Any], steps: int) -> int:
        """Returns the round in which the change counts."""
        sample = change[::-(-len(change) // _SAMPLE)]
        # Hashes have 24 bits here, so that f64 holds their squares exactly.
        alike = self._options.has_twins
        mark = zlib.crc32(sample.tobytes()) >> 8 if sample.any() and not alike else 0
        parts = np.split(change, self._local.ends[:-1])
        sent = [i for i, part in enumerate(parts)  # a frozen parameter without a change is not sent
                if self._slots[i].tensor.requires_grad or part.any()]
        change += self._rest
        arrays = [_array_of(self._nodes[i], place.numpy())
                  for i, place in self._bucket.targets().items()]
        for i in sent:
            _encode(parts[i].reshape(self._nodes[i].shape), arrays[i])
        arrays[-1][:] = mark, mark**2, self._frozen, self._frozen**2
        encoded = {i: arrays[i] for i in [*sent, len(parts)]}
        sequence = draw.getrandbits(64)
        # The web page needs the weight as a scalar for its means.
        scalars = {**self._scalars.take(), "weight": float(steps)} if self._scalars else {}
        self._claim_number()
        patience = Patience(self._servers.timeout)
        while True:
            try:
                counted = self._client.push(self._part, None, self._number, sequence, encoded,
                                            final=True, weight=steps, scalars=scalars).round
                self._rest = 0.0 if self._options.wire == "f32" else change
                if counted == 0 and self._options.min_workers > 1:
                    self._end_first_round()
                return self._first + counted
            except errors.ResourceExhausted as error:  # the next round can have room
                if patience.is_over:
                    raise
                if patience.start_report() or not self._was_refused:
                    warn(f"this worker waits for room in job '{self._job}': {error}")
                self._was_refused = True
                time.sleep(_REFUSED_SECONDS)
            except errors.NonFinite as error:
                raise errors.NonFinite(f"this worker has diverged: {error}") from error

    def _claim_number(self) -> None:
        """Renews the key of this worker's number. Draws another number if the key is taken."""
        while True:
            had, self._claim = self._claim, self._client.put(
                self._part, str(self._number), b"", if_version=self._claim, lease=_NUMBER_SECONDS)
            if self._claim:
                return
            if not had:
                self._number = draw.randrange(_WORKERS)

    def _end_first_round(self) -> None:
        """Ends the first round when as many workers as needed are there. The server would wait for
        others, because it does not know yet how many there are."""
        if len(self._client.describe(self._part).rounds[0].final_workers) >= \
                self._options.min_workers:
            self._client.close_round(self._part, 0)

    def _follow(self, end: int) -> None:
        """Makes the outer steps of all rounds before `end`."""
        if self._options.rounds is not None:
            end = min(end, self._options.rounds)
        while self._newest.round < end:
            run = replace(self.found, part=self._part)  # the nodes of this worker decide the sizes
            try:
                with self._client.pull_view(run, self._newest.round - self._first) as found:
                    *means, hashes = found.arrays.values()
            except errors.NotFound:  # the round is retired: the worker was away for long
                self._unpack(self._states.next(self._newest.round, self._part)[1])
                self._is_new = True
                continue
            except errors.DeadlineExceeded as error:
                raise errors.DeadlineExceeded(self._complaint()) from error
            *weights, steps = found.weights.values()
            self._compare_changes(hashes, list(found.contributions.values())[-1])
            # a worker that has frozen a parameter has not changed it
            changes = [_decode(mean) for mean in means]
            change = np.concatenate([part if weight == steps else part * np.float32(weight / steps)
                                     for part, weight in zip(changes, weights)])
            self._round_steps = (self._round_steps[1], steps)
            del means, hashes, changes  # the outer step needs the most memory
            newest = self._newest
            if 0 in weights:  # the momentum must not move a frozen parameter
                moves = np.repeat([weight > 0 for weight in weights],
                                  [slot.tensor.numel() for slot in self._slots])
                newest = replace(newest, velocity=newest.velocity * moves)
            self._newest = newest.after(change, steps, self._options)

    def _complaint(self) -> str:
        """Says for whom the newest round has waited."""
        *before, now = self._client.describe(self._part, CALL_SECONDS).rounds
        missing = set(before[-1].final_workers if before else ()) - set(now.final_workers)
        who = f"{', '.join(map(str, missing))} (see the web page)" if missing else "others"
        return (f"job '{self._job}' has waited {self._servers.timeout:g} s for worker {who}: its "
                f"round has {len(now.final_workers)}, and min_workers is "
                f"{self._options.min_workers}. If a machine may be away for longer, use a larger "
                "timeout or a smaller min_workers")

    def _compare_changes(self, hashes: NDArray[Any], workers: int) -> None:
        """Warns if all workers have made the same steps. Then their hashes are equal, and the mean
        of the squares is the square of the mean. Warns also if their frozen weights differ."""
        mean, squares, frozen, frozen_squares = hashes.tolist()
        equal = workers > 1 and mean > 0 and mean * mean == squares
        self._other_rounds = self._other_rounds + 1 if frozen * frozen != frozen_squares else 0
        if self._other_rounds == _EQUAL_ROUNDS:
            warn(f"the program changes frozen weights of job '{self._job}', which are not "
                 "exchanged, so each worker has other ones. To exchange them, give them to the "
                 "optimizer, and freeze them only after DiLoCo has begun")
        self._equal_rounds = self._equal_rounds + 1 if equal else 0
        if self._equal_rounds == _EQUAL_ROUNDS:
            warn(f"the {workers} workers of job '{self._job}' made the same steps in "
                 f"{_EQUAL_ROUNDS} rounds: they seem to read the same data. Each worker should "
                 "have its own part of the data")

    def _take_turns(self) -> None:
        """Finds out who stores the state after the newest round. A worker that is new waits for the
        surroundings of one that is not."""
        number = self._newest.round
        if self._training is None and number % self._options.state_every:
            return
        rounds = {self._first + found.round: found.final_workers
                  for found in self._client.describe(self._part).rounds}
        members, before = rounds.get(number - 1, ()), rounds.get(number - 2, ())
        old = [member for member in members if member in before]
        turns = old or members
        self._stores = bool(turns) and \
            turns[number // self._options.state_every % len(turns)] == self._number
        if self._training and self._is_new and old:
            self._news = self._await_surroundings(number, max(self._options.grace, _JOIN_SECONDS))
            if self._news is None:
                warn(f"no other worker of job '{self._job}' has sent the state of its schedulers "
                     f"after round {number}: those of this worker may be up to one round behind")
        self._is_new = False

    def _await_surroundings(self, number: int, seconds: float, after: Optional[int] = None) -> Any:
        """Waits for the surroundings after so many rounds. Returns the newest ones since then, or
        at least since the round `after`."""
        end, data = time.monotonic() + seconds, None
        newest = number - 1 if after is None else after
        while True:
            found = self._surroundings.read(newest)
            if found is not None:
                newest, data = found
            if newest >= number or time.monotonic() > end:
                return None if data is None else unpack(data, SURROUNDINGS)
            time.sleep(POLL)

    def between_steps(self) -> Any:
        """Stores what new workers need, if it is the turn of this worker. Returns surroundings of
        others, or None. The program has just changed its schedulers and frozen weights."""
        if self._exchange is not None:
            return None
        if self._stores:
            self._stores, number = False, self.common.round
            if self._training:
                self._surroundings.finish()  # a new worker may wait for this version
                surroundings = self._training.surroundings()
                del surroundings["buffers"]  # buffers never change, and masks can be large
                if not (data := self._training.packed(surroundings)):
                    return None
                self._surroundings.store(number, data)
            if number % self._options.state_every == 0 and not self.done:
                self._states.finish()  # without this version, new workers may find only old ones
                self._states.store(number, self._pieces())
        news, self._news = self._news, None
        return news

    def _run_exchange(self, change: NDArray[Any], steps: int) -> None:
        try:
            try:
                expected = self._newest.round
                counted = self._push(change, steps)
                self._follow(counted + 1)
                self._take_turns()
                self._late_seconds = self._lateness(counted) if expected < counted else 0.0
            except errors.NotFound:
                if not self._is_replaced():
                    raise
        except Exception as failure:  # the thread of the training raises it
            self._bucket.memory.abandon()  # the server may still read a push that has no verdict
            self._failure = failure

    def _lateness(self, counted: int) -> float:
        """Returns how many seconds ago the round before opened this one, if that round had more
        workers. This worker then adapts to them. Otherwise two groups could take turns for
        ever."""
        before, mine = self._round_steps
        rounds = self._client.describe(self._part).rounds if before >= mine else ()
        return next((found.age for found in rounds if self._first + found.round == counted), 0.0)

    # -- Local steps ------------------------------------------------------------------------------

    def is_due(self, now: float) -> bool:
        return self._exchange is None and now >= self.due and not self.done

    def after_step(self, exchange: bool) -> None:
        """Counts a step, and starts an exchange if asked to."""
        self._steps += 1
        if exchange and self._exchange is None and not self.done:
            self._begin_exchange()

    def collect(self, now: float) -> None:
        """Ends an exchange that is complete. Without overlap, waits for that."""
        if self._exchange is not None:
            self._departures.check(self._part, self._number)
        if self._exchange is None or self._options.overlap and self._exchange.is_alive():
            return
        patience = Patience(self._servers.timeout)
        while self._exchange.is_alive():
            self._exchange.join(0.1)
            self._departures.check(self._part, self._number)
            patience.report(
                f"round {self._newest.round} of job '{self._job}' has waited {patience.waited:.0f} "
                f"s for other workers; it needs at least {self._options.min_workers}, and then "
                f"waits up to {self._options.grace:g} s for those of the round before")
        self._end_exchange(now)

    def _begin_exchange(self) -> None:
        self._sent, self._sent_steps = self._local.read(), self._steps
        if self._training:
            self._frozen = self._training.model.sample_of_frozen(_SAMPLE) >> 8
        change = (self._began - self._sent).astype(np.float32, copy=False)
        self._exchange = threading.Thread(target=self._run_exchange, daemon=True,
                                          args=(change, self._steps * self._local.group.size))
        self._exchange.start()

    def _end_exchange(self, now: float) -> None:
        self._exchange = None
        failure, self._failure = self._failure, None
        if failure is not None:
            raise self._servers.lost_job() if isinstance(failure, errors.NotFound) else failure
        self.common = self._newest
        self._steps -= self._sent_steps
        kept = self._local.read() - self._sent if self._steps else None
        del self._sent
        self._move(kept)
        then, self._last_result = self._last_result, time.monotonic()
        late = self._late_seconds / (self._last_result - then)
        self.due = now + self.period * (1 - late % 1)

    @property
    def period(self) -> float:
        """The length of the next round. A fraction of steps gives shorter and longer rounds."""
        period, number = self._options.period, self.common.round
        if isinstance(period, Fraction):
            return math.floor((number + 1) * period) - math.floor(number * period)
        return period

    def close(self, keep: bool) -> None:
        """Ends the exchange, whose client is closed. keep: the local weights remain"""
        if self._exchange is not None:
            self._exchange.join()
            self._exchange = None
        if keep and (self._steps or not np.array_equal(self._local.read(), self._began)):
            warn(f"the weights of job '{self._job}' have changed after the last step of its "
                 "optimizer: the model keeps them, but they were not exchanged. Several optimizers "
                 "must be in a list, and make their steps in this order")
        elif self.common.round > self._joined or self._steps == 0:
            self.leave()
        else:
            warn(f"job '{self._job}' has ended before its first exchange: the model keeps the "
                 f"weights of its {self._steps} local steps. Use a smaller sync_every")
