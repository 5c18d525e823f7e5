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

Steps 2 to 4 run in a thread, so the training waits neither for the network nor for arithmetic on
the host: see _weights.py and _common.py. A server on the same machine reads the changes from a
buffer, and the worker reads the means in a view.

**Running averages,** as in BatchNorm, are pushed as values, with at least 32 bits. Their mean
replaces the common and the local values. Changes or momentum could make a variance negative.

**Rounding.** The common weights have 64 bits, those of the model often 16. A worker measures its
change from the rounded weights with which it began, so that nobody pushes a rounding error. What
the encoding takes away from a change is added to the next one. The server does the same with the
means."""

import contextlib
import functools
import math
import threading
import time
import zlib
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Dict, List, Optional

import numpy as np
import torch
from numpy.typing import NDArray

from .. import errors
from .._arrays import NUMPY, Array, outline
from .._blocks import FORMATS, Quantized
from .._job import Job, Node, Part
from .._log import warn
from ._common import Common, Mean, decode, encode, narrow
from ._ends import Departures, Kind
from ._exchange import Bucket
from ._model import Slot
from ._parts import Parts
from ._patience import POLL, Patience
from ._reservation import Reservation, version_bytes
from ._scalars import Scalars
from ._servers import CALL_SECONDS, Servers, draw
from ._state import Pieces, pack, pieces, size_of, unpack
from ._training import NONE, SURROUNDINGS, Training
from ._weights import LocalWeights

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


def _copy(array: Array, node: Node, into: Optional[Array]) -> Array:
    """Copies the array of a node, into new memory unless `into` is given."""
    if into is None:
        into = _array_of(node, np.empty(array.nbytes, np.uint8))
    target, source = (one.memory if isinstance(one, Quantized) else one for one in (into, array))
    target[...] = source
    return into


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
        self._rest = np.zeros(local.size, np.float32)  # what the encoding took away from changes
        self._first = 0  # the round of the common weights in which the job began
        self.common = self._first_common()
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
                       *(Node("", tuple(one.shape), "f64" if local.is_wide else "f32",
                              auxiliary=True) for one in local.averages),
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

    def _first_common(self) -> Common:
        """Returns the weights of the model as the state before the first round."""
        local = self._local
        local.read()
        local.wait()
        weights = np.concatenate([np.empty(0), *local.sent])
        local.release()
        return Common(local.blocks, 0, 0, weights, np.zeros(local.size, np.float32))

    def _settle(self) -> None:
        """Starts the last outer steps in the arrays of the common weights, if nobody reads them."""
        if self.common is self._newest and not self._states.busy:
            self.common.settle_later()

    def weights(self) -> Dict[str, torch.Tensor]:
        """Returns a copy of the common weights."""
        return self._local.by_name(self.common)

    # -- State ------------------------------------------------------------------------------------

    def _outer_settings(self) -> List[Optional[float]]:
        return [self._options.lr, self._options.momentum]

    def state(self, common: Common) -> List[Any]:
        """The tensors of the result are no copies."""
        weights, velocity = common.arrays()
        return [self._outer_settings(), common.round, common.total_steps, narrow(weights),
                torch.from_numpy(velocity) if velocity.any() else None]

    def load(self, state: List[Any]) -> None:
        settings, number, total_steps, weights, velocity = state
        if any(one is not None and one.shape != (self.common.size,) for one in (weights, velocity)):
            raise self._servers.other_training("its model is another one")
        if settings != self._outer_settings():
            raise self._servers.other_training(
                f"its outer_lr and outer_momentum are {settings[0]} and {settings[1]}")
        self._newest = Common(
            self._local.blocks, number, total_steps,
            torch.as_tensor(weights, device="cpu").double().numpy(),
            np.zeros(len(weights), np.float32) if velocity is None else
            torch.as_tensor(velocity, device="cpu").float().numpy())

    def begin_with(self, state: List[Any], origin: int) -> None:
        """Begins with a state of an earlier training."""
        self.load(state)
        self.common = self._newest = self._newest.copy()  # the program may keep its tensors
        self.origin = origin

    def begin_in_round(self, number: int) -> None:
        """Begins with the weights of the model, as if they were those after so many rounds."""
        self.common.round, self.origin = number, 0

    def _pieces(self) -> Pieces:
        return self._pieces_of(self._head(), self.common,
                               self._training and self._training.surroundings())

    def _head(self) -> List[Any]:
        return [self._run, self._replaced, self.origin, self._server_count, self._first]

    def _pieces_of(self, head: List[Any], common: Common, surroundings: Any) -> Pieces:
        return pieces([*head, self.state(common), surroundings])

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
        self._local.reserve()
        self._local.aim(self.common)
        self._local.write(False)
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
        state = 12 * self.common.size + small  # f64 weights, and their f32 velocity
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
        self._local.unite(self.common)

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

    def _change(self, i: int) -> NDArray[Any]:
        """Returns the change of a block since the last push."""
        change: NDArray[Any] = self._local.began[i] - self._local.sent[i]
        return change.astype(np.float32, copy=False)

    def _encode(self, arrays: List[Array], trained: List[bool]) -> Dict[int, Array]:
        """Fills the arrays of the nodes, and returns those that are pushed. A frozen parameter
        without a change is not pushed."""
        local, stride = self._local, -(-self._local.size // _SAMPLE)
        pushed = {i for i, is_trained in enumerate(trained) if is_trained}
        pushed.update(range(len(trained), len(arrays)))
        for i, block in enumerate(local.blocks):
            if block.tensor not in pushed and self._change(i).any():
                pushed.add(block.tensor)
        samples = [np.empty(0, np.float32)]
        for i, block in enumerate(local.blocks):
            if block.is_average:
                encode(local.sent[i], arrays[block.tensor], block.within)
            elif block.tensor in pushed:
                change = self._change(i)
                samples.append(change[-block.flat.start % stride::stride].copy())
                change += self._rest[block.flat]
                encode(change, arrays[block.tensor], block.within)
        sample = np.concatenate(samples)
        # Hashes have 24 bits here, so that f64 holds their squares exactly.
        alike = self._options.has_twins
        mark = zlib.crc32(sample.tobytes()) >> 8 if sample.any() and not alike else 0
        hashes: Any = arrays[-1]
        hashes[:] = mark, mark**2, self._frozen, self._frozen**2
        return {i: arrays[i] for i in sorted(pushed)}

    def _keep_rest(self, encoded: Dict[int, Array]) -> None:
        """Notes what the encoding has taken away from a change that the server has accepted."""
        for i, block in enumerate(self._local.blocks if self._options.wire != "f32" else ()):
            if block.tensor in encoded and not block.is_average:
                rest = self._rest[block.flat]
                rest += self._change(i)
                rest -= decode(encoded[block.tensor], block.within)

    def _push(self, encoded: Dict[int, Array], steps: int) -> int:
        """Returns the round in which the change counts."""
        sequence = draw.getrandbits(64)
        # The web page needs the weight as a scalar for its means.
        scalars = {**self._scalars.take(), "weight": float(steps)} if self._scalars else {}
        self._claim_number()
        patience = Patience(self._servers.timeout)
        while True:
            try:
                counted = self._client.push(self._part, None, self._number, sequence, encoded,
                                            final=True, weight=steps, scalars=scalars).round
                self._keep_rest(encoded)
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

    def _follow(self, end: int, spare: Optional[List[Array]] = None) -> None:
        """Makes the outer steps of all rounds before `end`. spare: unused arrays of all nodes"""
        options = self._options
        if options.rounds is not None:
            end = min(end, options.rounds)
        while self._newest.round < end:
            run = replace(self.found, part=self._part)  # the nodes of this worker decide the sizes
            places: List[Any] = [None] * len(self._nodes)
            if spare and not self._newest.noted:
                places = spare
            try:
                with self._client.pull_view(run, self._newest.round - self._first) as found:
                    *means, hashes = map(_copy, found.arrays.values(), self._nodes, places)
            except errors.NotFound:  # the round is retired: the worker was away for long
                self._unpack(self._states.next(self._newest.round, self._part)[1])
                self._is_new = True
                continue
            except errors.DeadlineExceeded as error:
                raise errors.DeadlineExceeded(self._complaint()) from error
            *weights, steps = found.weights.values()
            self._compare_changes(np.asarray(hashes), list(found.contributions.values())[-1])
            self._round_steps = (self._round_steps[1], steps)
            momentum = options.momentum
            if momentum is None:  # tests/bench/outer_step.txt has the reason for this default
                momentum = 0.0 if self._newest.round < 10 else 0.5
            newest = self._newest.after(Mean(means, weights, steps, options.lr, momentum))
            if not newest.shares_arrays(self.common):
                newest.settle()
            # So many means need more memory than a copy.
            self._newest = newest.copy() if newest.noted > options.state_every else newest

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
                self._settle()
                copy = self._training and unpack(pack(self._training.surroundings()),
                                                 growth=math.inf)
                self._states.store_later(
                    number, functools.partial(self._pieces_of, self._head(), self.common, copy))
        news, self._news = self._news, None
        return news

    def _run_exchange(self, steps: int, trained: List[bool]) -> None:
        try:
            self._local.wait()
            self._newest.wait()  # the last mean may lie in the buffer
            arrays = [_array_of(self._nodes[i], place.numpy())
                      for i, place in self._bucket.targets().items()]
            try:
                expected = self._newest.round
                counted = self._push(self._encode(arrays, trained), steps)
                self._follow(counted + 1, arrays)
                self._take_turns()
                self._late_seconds = self._lateness(counted) if expected < counted else 0.0
            except errors.NotFound:
                if not self._is_replaced():
                    raise
            self._local.aim(self._newest)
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
        self._local.read()
        self._sent_steps = self._steps
        if self._training:
            self._frozen = self._training.model.sample_of_frozen(_SAMPLE) >> 8
        trained = [slot.tensor.requires_grad for slot in self._slots]
        self._exchange = threading.Thread(target=self._run_exchange, daemon=True,
                                          args=(self._steps * self._local.group.size, trained))
        self._exchange.start()

    def _end_exchange(self, now: float) -> None:
        self._exchange = None
        failure, self._failure = self._failure, None
        if failure is not None:
            raise self._servers.lost_job() if isinstance(failure, errors.NotFound) else failure
        self.common = self._newest
        self._steps -= self._sent_steps
        self._local.write(self._steps > 0)
        self._local.release()
        self._settle()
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
        self._states.finish()
        if keep and (self._steps or self._local.has_changed()):
            warn(f"the weights of job '{self._job}' have changed after the last step of its "
                 "optimizer: the model keeps them, but they were not exchanged. Several optimizers "
                 "must be in a list, and make their steps in this order")
        elif self.common.round > self._joined or self._steps == 0:
            self.leave()
        else:
            warn(f"job '{self._job}' has ended before its first exchange: the model keeps the "
                 f"weights of its {self._steps} local steps. Use a smaller sync_every")
