"""DiLoCo: counts the steps of an optimizer, and lets fragments exchange weights (_fragment.py)."""

import heapq
import sys
import time
from typing import Any, Callable, Dict, Iterable, List, Mapping, Optional, Tuple

import torch

from .. import errors
from .._log import warn
from ..distributed._private import not_compiled
from ._accumulation import ignores_step
from ._devices import device_of, placed
from ._draws import Draws
from ._ends import Kind, reason_of
from ._fragment import WIRE, Fragment, Options
from ._generators import Drawn, host_state
from ._group import Group, everywhere, has_peers
from ._joined import OneOrMore, as_one, replace_step
from ._launcher import given_rank, local_processes, open_job_name
from ._local import check_default, choose_server
from ._model import Model, Slot, claim
from ._positions import Positions
from ._scalars import Scalars
from ._servers import Servers, warn_of_earlier_run
from ._training import Training, check_options
from ._weights import LocalWeights, Spare, averages_of

# Rounds between two stored states, which have 12 bytes for a parameter. The sums of these rounds
# have at least 16 bytes. So states add less than a tenth to the traffic of four workers.
_STATE_EVERY = {"f32": 4, "bf16": 8, "int8": 16, "int4": 32}
_DRAWS_SECONDS = 86400.0  # for so long, the server keeps the generators of a worker that has gone
_STRANGE_STEPS = 3  # so many changes of the weights by others are no coincidence


class DiLoCo:
    """Trains one model on machines that are far apart. They exchange weights only now and then.

        with gradfold.torch.DiLoCo(opt, model, "host:7433", job="run-7", sync_every=100) as outer:
            while not outer.done:
                loss_of(model, next(data)).backward()
                opt.step()
                opt.zero_grad()

    Start the same program on every machine, each with other data. Machines may start and fail at
    any time.

    optimizer:      any of torch.optim. Its steps are counted while the block lasts. Of several
                    optimizers, pass a list, and call their step() in this order.
    model:          built the same way by every worker. Buffers with the names of BatchNorm
                    (running_mean, running_var, num_batches_tracked) get the mean of all workers in
                    each round. The forward pass must not change other buffers. With DDP or FSDP2,
                    all processes of the model are one worker.
    address:        of gradfoldd; by default $GRADFOLD_SERVER, or 127.0.0.1:7433. If no server
                    answers there, and torchrun has started several workers here, they start one.
    job:            the name of this training. Workers that start later under this name join it.
                    By default $GRADFOLD_JOB, or the name from Ray, SkyPilot or Slurm. Without an
                    address, also that from torchrun.
    rounds:         `done` is true after so many rounds, and then all have the same weights; None:
                    never
    sync_every:     steps from the result of an exchange to the next exchange
    sync_seconds:   seconds instead of steps, for machines of different speed
    fragments:      parts of the model that are exchanged in turn, or together without overlap
    overlap:        False: wait for each result. Then the same workers get the same weights again.
    outer_lr, outer_momentum: of the outer step, SGD with Nesterov momentum. By default, the
                    momentum is 0 in the first ten rounds, and then 0.5. If most weights are
                    frozen, as with LoRA, it is 0.5 from the start.
    wire:           dtype of the exchanged changes: "f32", "bf16", "int8" or "int4". What rounding
                    takes away is sent in the next round.
    min_workers:    a round needs so many workers. If the block of a worker ends early, and too few
                    are left, the others raise RuntimeError. After an exception, they wait.
                    The server reserves memory for so many, and for at least 4. Further workers
                    wait with a warning while the server is full.
    grace:          seconds for which a round waits for a worker that was in the round before;
                    the first round always lasts so long if min_workers is 1
    stateful:       schedulers and other objects with state_dict(). A worker that starts later gets
                    their state and the learning rates from another one.
    state_every:    rounds between two stored states. The server keeps the sums of twice as many.
                    By default 4, 8, 16 or 32, for the four values of `wire`.
    timeout:        seconds without a server or without `min_workers` until an error is raised
    connect:        options of gradfold.Client

    At the end of the block, the model has the common weights. Steps since the last exchange are
    lost, unless there was none: then the model keeps its own weights, and a warning says so.

    **Random numbers.** The program draws the numbers that it draws without gradfold. A worker that
    starts with the seed and the launcher's rank of an earlier one goes on with its generators, as
    they were at its last exchange. Those of NumPy and Python need equal seeds, too. Set seeds
    before you create the DiLoCo.

    **If all machines and the server stop,** a checkpoint needs the state of DiLoCo, too:

        saved = gradfold.torch.load_checkpoint("checkpoint", model, opt)
        outer = gradfold.torch.DiLoCo(opt, model, job="run-8")
        if saved:
            outer.load_state_dict(saved["outer"])
        with outer:
            ...
            gradfold.torch.save_checkpoint("checkpoint", model, opt, outer=outer.state_dict())

    With DDP or FSDP2, only the first process of a machine has state_dict() and `weights`.
    """

    is_open = _has_stepped = False
    in_loop = False  # a Loop tells when steps begin

    @not_compiled
    def __init__(self, optimizer: OneOrMore, model: torch.nn.Module,
                 address: Optional[str] = None, *,
                 job: Optional[str] = None, rounds: Optional[int] = None, sync_every: int = 100,
                 sync_seconds: Optional[float] = None, fragments: int = 1, overlap: bool = True,
                 outer_lr: float = 1.0, outer_momentum: Optional[float] = None, wire: str = "bf16",
                 min_workers: int = 1, grace: float = 10.0, stateful: Iterable[Any] = (),
                 state_every: Optional[int] = None, timeout: float = 3600.0, **connect: Any):
        if wire not in WIRE:
            raise ValueError(f"wire is {wire!r}, but must be one of {', '.join(WIRE)}")
        state_every = _STATE_EVERY[wire] if state_every is None else state_every
        if min(sync_every, fragments, min_workers, state_every) < 1:
            raise ValueError("sync_every, fragments, min_workers and state_every must be at "
                             "least 1")
        self.group = Group(model).add(self)
        # The program may average gradients by itself. Its processes then need equal weights after
        # each step, so all must wait for each result.
        has_twins = self.group.size == 1 and has_peers()
        self._last = optimizer[-1] if isinstance(optimizer, (list, tuple)) else optimizer
        self._optimizer = optimizer = as_one(optimizer)
        self._name = open_job_name(job, address)
        self.steps = 0  # the number of steps of this worker
        self._clock: Callable[[], float] = time.monotonic if sync_seconds else lambda: self.steps
        self._overlap = overlap and not has_twins
        self._model = Model(self.group, optimizer)
        frozen = sum(parameter.numel() for parameter in self._model.frozen.values())
        if outer_momentum is None and frozen > sum(s.tensor.numel() for s in self._model.slots):
            outer_momentum = 0.5
        options = Options(rounds, sync_seconds or sync_every, self._overlap, has_twins,
                          outer_lr, outer_momentum, wire, min_workers, grace, state_every)
        averages = averages_of(self._model.module)
        self._model.averaged.update(average.name for average in averages)
        self._training = Training(self._model, optimizer, stateful)
        self._scalars = Scalars(7)  # the eighth scalar of a push is its weight
        self.draws = Draws(self.group, Drawn(self._training.devices))
        self.draws.mark(host_state())  # the seed of PyTorch is in the name of the records
        self._positions = Positions(optimizer)
        spare = Spare()
        self._parts = [
            LocalWeights(self.group, slots, [] if i else averages, self._positions, spare)
            for i, slots in enumerate(_divide(self._model.slots, fragments))]
        self._fragments: List[Fragment] = []  # empty, except in the leader of the group
        self._lead(lambda: self._connect(
            Servers(self._choose_server(address), self._name, timeout, connect), options))

    def _choose_server(self, address: Optional[str]) -> Optional[str]:
        """A single worker starts no server: its user has probably forgotten the address."""
        if local_processes() > self.group.size:
            return choose_server(address, self._name, local_processes())
        return check_default(address)

    def _lead(self, work: Callable[[], None]) -> None:
        """Lets the leader of the group do some work, and tell all how far the training is."""
        def run() -> Tuple[int, int, bool]:
            work()
            return self._progress()

        self._told = self.group.lead(run)

    def _progress(self) -> Tuple[int, int, bool]:
        """Returns `round`, `total_steps` and `done`."""
        if not self.group.leads:
            return self._told
        return (min(fragment.common.round for fragment in self._fragments),
                self._fragments[0].common.total_steps,
                all(fragment.done for fragment in self._fragments))

    def _connect(self, servers: Servers, options: Options) -> None:
        self._servers = servers
        self._fragments = [
            Fragment(servers, i, part, [self._model.nodes[slot.node] for slot in part.slots],
                     options, None if i else self._scalars, None if i else self._training)
            for i, part in enumerate(self._parts)]
        first, name = self._fragments[0], f"{given_rank()}.{self._training.seed}"
        self.draws.connect(servers, lambda: first._part, name, _DRAWS_SECONDS)

    @not_compiled
    def __enter__(self) -> "DiLoCo":
        claim(self._model.module, self)
        self._lead(self._join)
        self.draws.begin()
        self._restore = replace_step(self._last, self._step)
        self._known = self._model.versions()  # the versions after the optimizer's last step
        self._seen, self._strange = (self._known, 0), 0
        self.is_open = True
        return self

    def _join(self) -> None:
        servers = self._servers.ask(self._servers.client.ping).servers
        self._servers.check_list()
        self._servers.check_size(max(fragment.nbytes for fragment in self._fragments),
                                 ", or use more fragments")
        for i, fragment in enumerate(self._fragments):
            fragment.join(servers)
            phase = (i + 1) / len(self._fragments) if self._overlap else 1
            fragment.due = self._clock() + fragment.period * phase
            self._between_steps()
        self._servers.check_list()  # others may have started at the same time
        for fragment in self._fragments:  # only now, because the sums of all fragments come first
            fragment.reserve()
        if record := self.draws.find((self._fragments[0].common.round, 1)):
            self.draws.load(record)
        found = self._fragments[0].found
        warn_of_earlier_run(found, found.open_round and self.round, "rounds")
        if found.open_round and self._training.lacks_scheduler:
            warn(f"the scheduler of this worker does not follow the others of job '{self._name}': "
                 "pass stateful=[scheduler]")

    def _step(self, step: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if ignores_step(self._last):
            return step(*arguments, **keywords)
        self.between_steps()  # for programs that do not read `done`
        result = step(*arguments, **keywords)
        self.after_step()
        return result

    def _find_other_steps(self) -> None:
        """Raises an error if the weights change again and again, but not by this optimizer."""
        (versions, steps), self._seen = self._seen, (self._model.versions(), self.steps)
        strange = steps == self.steps and versions != self._seen[0]
        self._strange = self._strange + 1 if strange else 0
        if self._strange == _STRANGE_STEPS:
            raise RuntimeError(
                "the weights change, but not by the optimizer that DiLoCo has got, so its steps "
                "would be lost. Create the DiLoCo with the optimizer that makes the steps, and let "
                "other libraries such as accelerate prepare that one before")

    @not_compiled
    def between_steps(self) -> None:
        """Sends and loads the states of schedulers, which have just made their step."""
        self._lead(self._between_steps)

    def _between_steps(self) -> None:
        for fragment in self._fragments:
            surroundings = fragment.between_steps()
            if surroundings is not None:
                self._take(surroundings)

    @everywhere
    def _take(self, surroundings: Mapping[str, Any]) -> None:
        difference = self._training.difference_of_surroundings(surroundings)
        if difference:
            raise ValueError(f"cannot join job '{self._name}'{difference}")
        self._training.load_surroundings(surroundings)
        if self._training.stateful:
            check_options(self._optimizer, surroundings["groups"])
            for group, settings in zip(self._optimizer.param_groups, surroundings["groups"]):
                settings = placed(settings, group, device_of(self._model.module))
                group.update(settings, params=group["params"])

    def log(self, **scalars: float) -> None:
        """Shows up to 7 numbers of this process on the web page of the server, for example
        `log(loss=loss.item())`. The mean since the last exchange is sent with the next one."""
        self._scalars.add(scalars)

    @not_compiled
    def after_step(self) -> None:
        """Counts a step. The optimizer's step() calls this method."""
        self._model.check()
        self._training.buffers.refuse_changes()
        self.steps += 1
        if not self._has_stepped:
            self._has_stepped = True
            self._positions.find(self._model.slots)
        self._lead(self._exchange)
        self._known = self._model.versions()

    def _exchange(self) -> None:
        """Without overlap, a worker pushes all fragments before it waits for one. Otherwise two
        workers could wait for each other at different fragments."""
        due = [fragment.is_due(self._clock()) for fragment in self._fragments]
        if due[0]:
            self._note_generators(self._fragments[0].common.round + 1)
        for fragment, is_due in zip(self._fragments, due):
            fragment.after_step(is_due if self._overlap else any(due))
        for fragment in self._fragments:
            fragment.collect(self._clock())
        if all(fragment.done for fragment in self._fragments):
            for fragment in self._fragments:
                fragment.leave()

    @everywhere
    def _note_generators(self, next_round: int) -> None:
        self.draws.note((next_round, 0), self.in_loop, is_exchange=True)

    @not_compiled
    def __exit__(self, failure: Optional[type], *_: Any) -> None:
        self._restore()
        self.is_open = False
        if failure is None or self.group.size == 1:
            self._lead(lambda: self._leave(failure))
        elif self.group.leads:  # the other processes may not answer
            self._disconnect(failure)
            warn(f"this machine has left job '{self._name}' early: its model has local weights, "
                 "not the common ones")

    def _leave(self, failure: Optional[type]) -> None:
        if all(fragment.done for fragment in self._fragments):
            self._between_steps()
            self._fragments[0].finish()
            self._servers.end_job()
        self._disconnect(failure)
        changed = failure is None and self._model.versions() != self._known
        for fragment in self._fragments:
            fragment.close(keep=changed)

    def _disconnect(self, failure: Optional[type]) -> None:
        reason = failure and sys.exc_info()[1]
        for fragment in self._fragments:
            fragment.depart(Kind.PAUSE if failure else Kind.COMPLETE, reason_of(reason) if reason
                            else f"its program has left after {self.steps} steps")
        for fragment in self._fragments if failure is errors.NotFound else ():
            fragment.withdraw()
        self._servers.close()

    def _need_leader(self) -> None:
        if not self.group.leads:
            raise RuntimeError("only the first process of a machine has the common weights: read "
                               "or save them in that process")

    def state_dict(self) -> Dict[str, Any]:
        """Returns the common weights and their momentum, for a checkpoint."""
        self._need_leader()
        return {"origins": [fragment.origin for fragment in self._fragments],
                "fragments": [one.state(one.common.copy()) for one in self._fragments]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from a state of state_dict(). Call it before the `with` block. Other
        workers that have not made a round yet continue from the newest state. It has no effect if
        they have already continued from this training."""
        if len(state["fragments"]) != len(self._parts):
            raise ValueError(f"the state has {len(state['fragments'])} fragments, and this DiLoCo "
                             f"{len(self._parts)}")
        for fragment, part, origin in zip(self._fragments, state["fragments"], state["origins"]):
            fragment.begin_with(part, origin)

    def begin_in_round(self, number: int) -> None:
        """Like load_state_dict(), for a checkpoint that has only the weights of the model after so
        many rounds. All workers must call it, also with 0. The outer momentum begins anew."""
        for fragment in self._fragments:
            fragment.begin_in_round(number)

    @property
    @not_compiled
    def done(self) -> bool:
        """True after `rounds` rounds."""
        if self.is_open:
            if self.group.size == 1:  # in a group, not all processes may read `done`
                self._between_steps()
            self._find_other_steps()
        return self._progress()[2]

    @property
    def round(self) -> int:
        """The number of rounds that the common weights contain."""
        return self._progress()[0]

    @property
    def total_steps(self) -> int:
        """The number of steps of all processes that the common weights contain. It is the same
        everywhere, so learning rates can depend on it."""
        return self._progress()[1]

    @property
    def weights(self) -> Dict[str, torch.Tensor]:
        """A copy of the common weights and running averages, on the CPU."""
        self._need_leader()
        return {name: weight for fragment in self._fragments
                for name, weight in fragment.weights().items()}


def _divide(slots: List[Slot], parts: int) -> List[List[Slot]]:
    """Divides the parameters into parts of similar size."""
    divided: List[List[Slot]] = [[] for _ in range(min(parts, len(slots)))]
    sizes = [(0, i) for i in range(len(divided))]
    for slot in sorted(slots, key=lambda slot: -slot.tensor.numel()):
        size, i = sizes[0]
        divided[i].append(slot)
        heapq.heapreplace(sizes, (size + slot.tensor.numel(), i))
    return divided
