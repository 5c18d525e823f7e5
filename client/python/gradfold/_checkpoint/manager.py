"""Saves and resumes the checkpoints of one training loop, under `gradfold run`.

1. The loops of a script are numbered in the order in which they begin. Each has its own checkpoint.
2. If the loop has a checkpoint, all ranks check its fingerprint and load it.
3. Before some steps, the ranks exchange how long steps take. So all choose the same step for the
   next such check. Other steps have no collective for checkpointing.
4. At a check, the ranks save a checkpoint if enough time has passed. A failed save is a warning:
   training continues, and the previous checkpoint stays. `storage` has the details.
5. The ranks also save before the last step. So after a later failure, they repeat only that step,
   which sets the script's variables again. But once a later loop has begun, a library's train() or
   fit() loads its final checkpoint and makes no step: the later loop may have changed its files.
6. The end of the loop saves a final checkpoint, for `gradfold export` and for a longer run. A
   `break` saves none. The next attempt repeats the last steps, and comes to the same `break`.
7. Each check begins with a meeting of the ranks. If they do not stand at the same place, the check
   is left for a later step. If that continues, it is a warning.
"""

import contextlib
import enum
import functools
import logging
import math
import os
import time
import weakref
from collections.abc import Callable, Iterable, Iterator

import torch

from _gradfold_startup import messages, patches
from gradfold._checkpoint import machine_range
from gradfold._checkpoint.export import pretrained
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.replica_check import InputCheck, ReplicaCheck, ddp_models
from gradfold._checkpoint.resume_checks import (
    LoopVariables,
    ReplayCheck,
    warn_of_persistent_workers,
    warn_of_prepared_scheduler,
)
from gradfold._checkpoint.serialization import StateDict, loading
from gradfold._checkpoint.state.data_position import warn_of_shuffle_buffer
from gradfold._checkpoint.state.fingerprint import Fingerprint
from gradfold._checkpoint.state.hyperparameters import Hyperparameters, Overrides, learning_rates
from gradfold._checkpoint.state.names import respell
from gradfold._checkpoint.state.rng import Epoch
from gradfold._checkpoint.state.state_dict import TrainingState, with_replica
from gradfold._checkpoint.state.variables import hashes
from gradfold._checkpoint.storage.distributed_store import (
    CheckpointStorage,
    HashedState,
    IncompleteCheckpoint,
    UnreadableCheckpoint,
)
from gradfold._checkpoint.storage.local_store import CHANGED_MARK, LocalStore
from gradfold._diloco import config
from gradfold._diloco.registry import registry
from gradfold._monitoring.meter import meter
from gradfold._torch_utils import progress
from gradfold._torch_utils.devices import tensors_in
from gradfold._torch_utils.dtensor import is_sharded
from gradfold._torch_utils.internals import is_joining, is_within_reduction, not_compiled
from gradfold._util import env
from gradfold._util.log import once_per_machine
from gradfold.distributed import _versions
from gradfold.distributed._own_group import meet

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_TARGET_OVERHEAD = 0.03  # the fraction of the training time that checkpoints may take
_MANY_LOOPS = 3
_MAX_ACCUMULATION = 256  # steps for which a checkpoint waits for a step of an optimizer
_MANY_MISSES = 3  # checks in a row at which the ranks have not met
_MAX_POSTPONEMENT = 256  # steps
_FROM_SCRATCH = (
    "To set the checkpoint aside and start from scratch, use `gradfold run --fresh`, or a "
    "different job name"
)
_LOG_SECONDS = 60.0  # least time between two INFO lines about saves

_loop_count = 0  # number of checkpointed loops in this process
_has_replanned_loop = False  # --resume has changed the number of steps of an earlier loop
_open_managers: "weakref.WeakSet[CheckpointManager]" = weakref.WeakSet()


class LoopKind(enum.Enum):
    STEPS = enum.auto()  # only this loop can resume from its final checkpoint, with more steps
    ACCELERATE = enum.auto()
    LIBRARY = enum.auto()  # train() or fit(); the script has no variables in this loop


def is_launched() -> bool:
    """True under `gradfold run`."""
    return bool(os.environ.get(env.ATTEMPT_ID))


def is_inside_loop() -> bool:
    return bool(_open_managers)


def has_had_loop() -> bool:
    return _loop_count > 0


def skip_loop() -> None:
    """Gives a loop its number without a manager. In another attempt, that loop may have one."""
    global _loop_count
    _loop_count += 1


def take_loop_number() -> int:
    """Returns the number of a loop that begins now. All ranks must make this call."""
    number = _loops_of_earlier_processes() + _loop_count
    skip_loop()
    return number


@functools.cache
def _loops_of_earlier_processes() -> int:
    """Returns how many checkpointed loops the earlier processes of this attempt have begun.

    A shell script may run several trainings, one after the other. This is a collective call.
    """
    return max(Ranks().gather(messages.count(messages.CountLoops()), int))


def storage_of_next_loop() -> CheckpointStorage:
    """Returns the storage of the next checkpointed loop. All ranks must make this call."""
    store = LocalStore.from_json(os.environ[env.CHECKPOINTS])
    return CheckpointStorage(Ranks(), store, _loops_of_earlier_processes() + _loop_count)


def has_checkpoint() -> bool:
    """True if the next loop of an integration will resume. All ranks must make this call."""
    storage = storage_of_next_loop()
    try:
        storage.restore(loads_finished=True)
    except IncompleteCheckpoint:
        return True  # the manager will report that
    finally:
        storage.release()
    return storage.manifest is not None


def tell_of_early_end(step: int, total: int) -> None:
    if step < total:
        logger.info("this training has ended after %d of its %d steps", step, total)


def check_interval(every: int | None) -> None:
    if every is not None and every < 1:
        raise ValueError(f"every is {every}, but must be at least 1")


class SaveSchedule:
    """Chooses when to save. Ranks that pass the same numbers choose the same steps.

    Args:
        step: The first step of this attempt.
        every: Steps between two checkpoints, or None to adapt the interval.

    Attributes:
        next_check: The step before which to call is_due().
        last_save: The step of the latest checkpoint.
    """

    def __init__(self, step: int, every: int | None):
        self._first_step = step
        self._every = every
        self._save_seconds = 0.0
        self._last_save_seconds = 0.0
        self._step_seconds = 0.0
        self.last_save = step
        self._plan(step, 0.0)

    def is_due(self, step: int, seconds_since_save: float) -> bool:
        self._step_seconds = seconds_since_save / max(step - self.last_save, 1)
        self._plan(step, seconds_since_save)
        if self._every:
            return True
        return seconds_since_save >= 0.9 * self._save_seconds / _TARGET_OVERHEAD

    def after_save(self, step: int, seconds: float) -> None:
        # A single slow save does not lengthen the interval. The first one allocates the snapshot.
        self._save_seconds = min(seconds, self._last_save_seconds)
        self._last_save_seconds = seconds
        self.last_save = step
        self._plan(step, 0.0)

    def postpone(self, step: int, misses: int) -> None:
        """Moves the next check to a later step.

        Each missed check costs a wait, so the distance doubles with the misses in a row.
        """
        self.next_check = step + min(2 ** (misses - 1), _MAX_POSTPONEMENT)

    def _plan(self, step: int, seconds_since_save: float) -> None:
        if self._every:
            self.next_check = (step // self._every + 1) * self._every
            return
        seconds_left = self._save_seconds / _TARGET_OVERHEAD - seconds_since_save
        steps_left = math.ceil(seconds_left / max(self._step_seconds, 1e-9))
        # The first steps say little about later ones, so the interval at most doubles.
        self.next_check = step + max(1, min(steps_left, step - self._first_step))


class _Accumulation:
    """Tells whether the loop is between two steps of its optimizers.

    Each rank then has different gradients, so a checkpoint would send all of them over the network.
    """

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        self._steps = 0  # steps of the loop since the last optimizer step
        self._has_stepped = False
        self._hooks = []
        for optimizer in optimizers:
            with contextlib.suppress(AttributeError):  # a wrapper that skips Optimizer.__init__()
                self._hooks.append(optimizer.register_step_post_hook(self._after_optimizer_step))

    @not_compiled
    def _after_optimizer_step(self, *_: object) -> None:
        self._steps, self._has_stepped = 0, True

    def next_step(self) -> bool:
        """Returns True if no optimizer has made a step since the last call."""
        self._steps += 1
        return bool(self._hooks) and 1 < self._steps <= _MAX_ACCUMULATION

    @property
    def follows_optimizer_step(self) -> bool:
        return self._has_stepped and self._steps <= 1

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


class CheckpointManager:
    """Loads the checkpoint of a loop, if there is one, and saves new ones.

    All ranks must make the same calls.

    Args:
        stateful: The objects to checkpoint, as for gradfold.torch.steps().
        total: The number of steps that this rank plans, if it is known.
        every: Steps between two checkpoints, or None to adapt the interval.
        variables: Those of the function that has the loop, unless that is a library's.
        describe_data: For a library's loop. Tells its data from that of the script's other loops.
        stored_data: A hash of the data, if that is known at the start. A restart compares it.

    Attributes:
        step: The step of the loaded checkpoint, or 0.
        is_resuming: A checkpoint was loaded, and the loop continues from it.
        is_finished: That checkpoint is the final one of a library's loop, which makes no step.
        saved_world_size: The number of ranks that saved the checkpoint.
        is_own: This rank is one of those ranks. Otherwise it loads the state of the last one.

    Raises:
        ValueError: The checkpoint is damaged, or does not fit the objects.
        OSError: The checkpoint cannot be read now.
    """

    @not_compiled
    def __init__(
        self,
        stateful: Iterable[object],
        total: int | None,
        every: int | None,
        kind: LoopKind,
        variables: LoopVariables | None = None,
        describe_data: Callable[[], str | None] = lambda: None,
        stored_data: str | None = None,
    ):
        if _open_managers:
            raise RuntimeError(
                "cannot begin a checkpointed loop inside of another one: a restart could not "
                "tell which inner loop a checkpoint belongs to. Keep only one of the two"
            )
        patches.BACKEND.require()
        patches.CHECKPOINTS.require()
        self.ranks = Ranks()
        self._store = store = LocalStore.from_json(os.environ[env.CHECKPOINTS])
        self._job = store.job
        self._state = TrainingState(stateful)
        self._fingerprint = Fingerprint.of(self._state)
        self._kind, self._variables, self._describe_data = kind, variables, describe_data
        self._stored_data = stored_data
        self._ending: StateDict = {}  # state that only a final checkpoint has
        if self._state.is_sharded:
            has_shards = any(map(is_sharded, self._state.parameters().values()))
            if has_shards:
                patches.SHARDED_CHECKPOINTS.require()
            machine_range.refuse_range("FSDP2" if has_shards else "ZeRO (ZeroRedundancyOptimizer)")
        _versions.warn_of_differences()
        self._ddp_models = ddp_models(self._state.wrapped_modules)
        self._misses = 0  # checks in a row at which the ranks have not met
        self._layouts = [  # `gradfold export` reads those of rank 0
            pretrained.layout_of(obj)
            for obj in self._state.objects
            if isinstance(obj, torch.nn.Module) and self.ranks.rank == 0
        ]
        meet(f"loop {_loop_count}")  # frees a rank that validates alone before the loop
        # With DDP's join(), a rank with fewer steps takes no part in later collectives.
        self._unchecked_totals = self.ranks.gather(total or 0, int)
        totals = set(self._unchecked_totals)
        self._common_steps = math.inf if len(totals) == 1 else min(totals)
        self._last_step = min(totals) - 1
        self._total = self._planned_steps = total or 0  # replan() changes only the first

        self._loop = loop = _loop_count
        number = take_loop_number()
        if loop == 0:
            self._state.check_loaders_not_started()
        if variables and loop + 1 == _MANY_LOOPS:
            logger.warning(
                "each machine keeps two checkpoints of each loop of this script. To save "
                "disk space, use one loop for all epochs"
            )

        if number > 0 and self._was_terminated():
            logger.warning(
                "this loop saves no checkpoint: a signal may have cut the last one short"
            )
            self._common_steps, self._last_step = 0, -1
        else:
            with contextlib.suppress(OSError):  # the first file reports a full disk
                store.mark_begun(number)
        progress.on_loop()
        self._number = number
        parameters = self._state.parameters().values()
        model_bytes = sum(tensor.numel() * tensor.element_size() for tensor in parameters)
        messages.tell(messages.LoopBegun(number, model_bytes, kind is LoopKind.STEPS))

        start_time = time.monotonic()
        self._storage = CheckpointStorage(self.ranks, store, number)
        try:
            self._storage.restore(
                final_before=min(totals) if kind is LoopKind.STEPS else 0,
                loads_finished=kind is LoopKind.LIBRARY,
            )
        except IncompleteCheckpoint as error:
            raise _fatal(f"cannot resume job '{self._job}': {error}") from None
        manifest = self._storage.manifest
        self.step = manifest.step if manifest else 0
        self.is_resuming = manifest is not None
        self.is_finished = bool(manifest and manifest.is_final and kind is LoopKind.LIBRARY)
        self.saved_world_size = len(manifest.ranks) if manifest else self.ranks.size
        self.is_own = self.ranks.rank < self.saved_world_size
        self._hyperparameters = Hyperparameters.of(self._state, total, loop)
        self._overrides: Overrides | None = None
        self._loaded: StateDict | None = None  # kept until the first step
        self._replay_check = ReplayCheck(self._state.optimizers, self.ranks.rank)
        self._shares_rng = self._is_rng_shared()
        if manifest:
            self._resume(start_time)
            if manifest.is_final and not self.is_finished and self.step >= min(totals):
                logger.warning(
                    "this loop has ended, and only its final checkpoint is left. So it repeats no "
                    "step, and does not set its variables again"
                )

        self._replica_check = ReplicaCheck(self.ranks, self._state.wrapped_modules)
        self._input_check = InputCheck(self.ranks, self._state.wrapped_modules)
        self._schedule = SaveSchedule(self.step, every)
        self._last_save_time = time.monotonic()
        self._last_save_failed = False
        self._last_log_time = -math.inf
        self._skips_when_busy = every is None
        self._accumulation = _Accumulation(self._state.optimizers)
        _open_managers.add(self)
        meter.begin_loop(number, self.step, self.is_resuming)

    def _was_terminated(self) -> bool:
        return any(self.ranks.gather(messages.count(messages.WasTerminated()), int))

    def _is_rng_shared(self) -> bool:
        """True if there are new ranks, and the script has seeded PyTorch alike on all ranks.

        A sampler may rely on that, as that of group_by_length does. So the new ranks must continue
        with the state of an old one.
        """
        epochs = [obj for obj in self._state.objects if isinstance(obj, Epoch)]
        if not epochs or self.ranks.size <= self.saved_world_size:
            return False
        first, *others = self.ranks.gather(hashes(torch.get_rng_state()), list)
        is_shared = all(other == first for other in others)
        for epoch in epochs:
            epoch.is_rng_shared = is_shared
        return is_shared

    def _resume(self, start_time: float) -> None:
        is_same_size = self.ranks.size == self.saved_world_size
        if self._state.is_sharded and not is_same_size:
            raise _fatal(
                f"cannot resume job '{self._job}' from step {self.step}: its checkpoint is sharded "
                f"over a different number of ranks, {self.saved_world_size} instead of "
                f"{self.ranks.size}",
                f"The checkpoint stays. Start the job with {self.saved_world_size} ranks again, or "
                "take its weights with `gradfold export`",
            )
        try:
            saved, hyperparameters, state = self.ranks.run_long(self._read)
            with self.ranks.fail_together():
                self._fingerprint.check(saved)
                if saved.parameters.keys() != self._fingerprint.parameters.keys():
                    with loading():
                        respell(state, self._state.objects)
                self._state.check_frozen(state)
                if not self.is_finished:
                    self._choose_hyperparameters(hyperparameters, state)
        except RankError as error:
            problem = f"cannot resume job '{self._job}' from step {self.step}: {error}"
            if error.is_of_other_rank:
                raise ValueError(problem) from error
            if read_error := self._storage.read_error:
                raise UnreadableCheckpoint(read_error) from None
            raise _fatal(problem) from None
        if self.is_own:
            self._state.check_devices(state)
        self._loaded = state
        self.load()
        size = sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(state))
        cost = _size_and_time(size, start_time)
        logger.info("job '%s' resumed from step %d (%s)", self._job, self.step, cost)
        if self.is_finished:
            self._check_finished(state.get("ending", {}), hyperparameters)
            return
        if not is_same_size:
            logger.warning(
                "training continues with %d ranks instead of %d, so the weights will differ from "
                "those of an undisturbed run",
                self.ranks.size,
                self.saved_world_size,
            )
            warn_of_prepared_scheduler(self._state.objects)
        elif not self._overrides:
            self._watch_next_step()
            self._compare_plans(state)
        loaded_rates = set(self._hyperparameters.loaded_rates)
        if os.environ.get(env.IS_RESUME_GIVEN) and loaded_rates - set(learning_rates(self._state)):
            logger.warning(
                "the script has loaded an optimizer itself, so the learning rate of gradfold's "
                "checkpoint stays. Set a new rate after steps(), or use --fresh"
            )
        warn_of_persistent_workers()
        warn_of_shuffle_buffer(self._state.objects)
        if self._variables:
            self._variables.warn_of_lost(state["variables"])

    def _compare_plans(self, state: StateDict) -> None:
        """The command is the same, but the files that it reads may not be."""
        steps, data = state.get("planned_steps"), state.get("stored_data")
        if type(steps) is int and steps != self._planned_steps:
            change = (
                f"this loop plans {self._planned_steps} steps, but it planned {steps} before the "
                "restart, so its data or its settings have changed"
            )
        elif type(data) is str and self._stored_data not in (data, None):
            change = "the data of this loop has changed since the checkpoint"
        else:
            return
        logger.warning(
            "%s. The first %d steps stay as they were made. To begin anew, use "
            "`gradfold run --fresh`",
            change,
            self.step,
        )

    def _check_finished(self, ending: StateDict, saved: Hyperparameters) -> None:
        """No step is repeated, so only the data can show that the checkpoint is another loop's."""
        own, is_followed = self._hyperparameters, self._storage.is_followed()
        is_replanned = self.has_same_ranks and own.total_steps != saved.total_steps
        is_longer = is_replanned and self.step == saved.total_steps and self._total > self.step
        is_unfinished = is_longer or bool(ending.get("is_cut_short"))
        if not is_followed and any(self.ranks.gather(is_unfinished, bool)):
            raise _fatal(
                f"cannot continue job '{self._job}' from step {self.step}: only its final "
                "checkpoint is left, from which a Trainer cannot resume",
                "Take its weights with `gradfold export`, and begin a new run from them",
            )
        data = self._describe_data() if is_followed and ending.get("data") else None
        if self.ranks.gather(data is not None and data != ending["data"], bool)[0]:
            self._reject_other_loop()
        logger.info("this training has finished in an earlier attempt, so it makes no step")
        if is_replanned or (self.has_same_ranks and own.changes_since(saved)):
            logger.warning(
                "the new options of a finished training are not used. To train it again, use "
                "`gradfold run --fresh`"
            )

    @loading()
    def _read(self) -> tuple[Fingerprint, Hyperparameters, StateDict]:
        state = with_replica(*self._storage.load())
        return Fingerprint(**state["fingerprint"]), Hyperparameters(**state["options"]), state

    @loading()
    def _choose_hyperparameters(self, saved: Hyperparameters, state: StateDict) -> None:
        """The script's count after --resume. Otherwise those of the checkpoint stay."""
        global _has_replanned_loop
        if _has_replanned_loop:
            logger.warning(
                "the checkpoint of this loop replaces what an earlier loop has done with its new "
                "number of steps. To keep that, stop the job and use --fresh"
            )
        own = self._hyperparameters
        changes = ", ".join(own.changes_since(saved))
        if os.environ.get(env.IS_RESUME_GIVEN):
            if changes:
                logger.info("because of --resume, training continues with %s", changes)
            is_replanned = own.total_steps != saved.total_steps
            _has_replanned_loop |= is_replanned and self.ranks.size == self.saved_world_size
            if changes or is_replanned:
                self._overrides = Overrides(self._state, own, saved, state["objects"])
            return
        self._hyperparameters = saved
        if changes:
            logger.warning(
                "the script sets %s, but the values of the checkpoint stay. To change them, use "
                "`gradfold run --resume`",
                changes,
            )

    def _watch_next_step(self) -> None:
        """Compression and DiLoCo have state that no checkpoint has, so their steps may differ."""
        is_exact = os.environ.get(env.COMPRESSION, "none") == "none" and not config.is_enabled()
        manifest = self._storage.manifest
        if manifest and is_exact and os.environ.get("LOCAL_RANK", "0") == "0":
            is_repeated = self._store.loop_directory(manifest.loop + 1).exists()
            on_difference = self._reject_other_loop if is_repeated else None
            self._replay_check.watch(
                self._store.replay_record(manifest.summary), manifest.step, on_difference
            )

    def _reject_other_loop(self) -> None:
        """Raises an error, or warns under --resume, because the checkpoint may be of another loop.

        An earlier attempt was past this loop. The script may now have left it out.
        """
        problem = (
            f"cannot tell whether the checkpoint of job '{self._job}' belongs to this loop: loops "
            "are told apart by their order, so the script must not skip those that have finished"
        )
        if not os.environ.get(env.IS_RESUME_GIVEN):
            raise _fatal(f"{problem}. If it has skipped none, add --resume")
        logger.warning("%s", problem)

    @property
    def has_same_ranks(self) -> bool:
        """True if as many ranks have saved the checkpoint as there are now."""
        return self.saved_world_size == self.ranks.size

    def load(self) -> None:
        """Loads the checkpoint again, if the loop has not made a step yet."""
        if self._loaded:
            self._state.load_state_dict(self._loaded, self.is_own)
            if self._overrides:
                self._overrides.apply()

    def replan(self, total: int) -> None:
        """Corrects the number of steps, if those before the checkpoint had a different size."""
        self._total = total
        if self._common_steps == math.inf:
            self._last_step = total - 1

    def _finish_loading(self) -> None:
        if self._loaded and self.is_own:  # a loader's new iterator has advanced the RNG
            self._state.load_rng_state(self._loaded)
        elif self._loaded and self._shares_rng:
            torch.set_rng_state(self._loaded["random"]["torch"])
        self._loaded = None
        self._storage.release()

    @not_compiled
    def before_step(self, step: int, prefers_later: bool = False) -> None:
        """Saves a checkpoint if one is due. The caller must be able to resume at this point.

        prefers_later: a checkpoint that is due waits for a step without this flag"""
        self._finish_loading()
        meter.on_loop_step(step, self._total)
        self._check_totals()
        is_accumulating = self._accumulation.next_step()
        if step == self._last_step and step > self._schedule.last_save:
            if self._meet(step):
                self.save(step, to_file=True)  # now, so that the disk never needs room for three
            return
        if not (self._schedule.next_check <= step < self._common_steps and self._meet(step)):
            return
        is_busy = prefers_later or (self._skips_when_busy and self._storage.is_busy)
        own = [time.monotonic() - self._last_save_time, is_accumulating, is_busy]
        seconds, accumulating, busy = zip(*self.ranks.gather(own, list), strict=True)
        if not (all(accumulating) or any(busy)) and self._schedule.is_due(step, max(seconds)):
            self.save(step)

    def _check_totals(self) -> None:
        """Runs before the first step, because a script may enter join() after steps()."""
        totals, self._unchecked_totals = self._unchecked_totals, []
        if len(set(totals)) < 2 or any(map(is_joining, self._ddp_models)):
            return
        most, fewest = max(totals), min(totals)
        problem = (
            f"the ranks have data of different lengths: rank {totals.index(most)} plans {most} "
            f"steps, but rank {totals.index(fewest)} plans {fewest}. Give all machines the same "
            "data and the same options"
        )
        if self._kind is not LoopKind.STEPS and fewest > 0:  # the loop would wait for ever
            raise ValueError(f"cannot train one model: {problem}")
        if self._ddp_models or self._state.is_sharded:
            logger.warning("%s, or use DDP's join()", problem)

    def _meet(self, step: int, is_final: bool = False) -> bool:
        """Returns True if all ranks have finished the step before, and have come here."""
        # With an unfinished all-reduce the replicas differ, and PyTorch is about to say why.
        is_ready = not any(map(is_within_reduction, self._ddp_models))
        if is_ready and meet(f"loop {self._loop}, step {step}, final {is_final}"):
            self._misses = 0
            return True
        self._misses += 1
        self._schedule.postpone(step, self._misses)
        if self._misses == _MANY_MISSES or (is_final and self._misses < _MANY_MISSES):
            logger.warning(
                "no checkpoint of job '%s' is being saved after step %d: %s. Training continues, "
                "but a restart would repeat these steps",
                self._job,
                self._schedule.last_save,
                "the ranks are not at the same point between two steps, as within join()"
                if is_ready
                else "the last backward pass has not reached all parameters of DDP",
            )
        return False

    def _max_elapsed(self, start_time: float) -> float:
        return max(self.ranks.gather(time.monotonic() - start_time, float))

    @meter.saving()
    def save(self, step: int, is_final: bool = False, to_file: bool = False) -> None:
        """Saves a checkpoint, or logs why that failed.

        Raises:
            RuntimeError: The replicas of the model have diverged.
        """
        start_time = time.monotonic()
        registry.verify()
        self._input_check.compare()
        try:
            hashed = self._hash_and_compare(step)
            try:
                saved = self._storage.save(step, is_final, hashed, to_file)
            except RankError:
                if not to_file:
                    raise
                # The launcher keeps a snapshot until its disk has room.
                saved = self._storage.save(step, is_final, hashed)
        except RankError as error:
            messages.tell(messages.SaveFailed(str(error), self._number, step, is_final))
            logger.log(
                logging.DEBUG if self._last_save_failed else logging.WARNING,
                "cannot save a checkpoint of job '%s' at step %d: %s. Training continues, but a "
                "restart would repeat these steps",
                self._job,
                step,
                error,
            )
            self._last_save_failed = True
        else:
            progress.on_training()
            meter.on_checkpoint(step)
            self._watch_next_step()
            level = logging.DEBUG
            if (
                is_final
                or self._last_save_failed
                or start_time > self._last_log_time + _LOG_SECONDS
            ):
                level, self._last_log_time = logging.INFO, start_time
            cost = _size_and_time(saved.size_bytes, start_time)
            logger.log(
                level, "saved a checkpoint at step %d to %s (%s)", step, saved.location, cost
            )
            self._last_save_failed = False
        self._schedule.after_save(step, self._max_elapsed(start_time))
        self._last_save_time = time.monotonic()

    def _hash_and_compare(self, step: int) -> HashedState:
        """The checksums of the checkpoint also show whether the replicas are equal."""
        steps = max(step - self._schedule.last_save, 1)
        try:
            hashed = self._hash_state()
        except RankError:
            self._replica_check.compare(step, steps, {})
            raise
        has_changed = self._replica_check.compare(step, steps, hashed.name_at)
        return self._hash_state() if has_changed else hashed

    def _hash_state(self) -> HashedState:
        with self.ranks.fail_together():
            state, replica = self._state.state_dict()
            state["fingerprint"] = vars(self._fingerprint)
            state["follows_optimizer_step"] = self._accumulation.follows_optimizer_step
            state["pretrained"] = self._layouts
            state["options"] = vars(self._hyperparameters)
            state["variables"] = self._variables.changed() if self._variables else {}
            state["ending"] = self._ending
            state["planned_steps"] = self._planned_steps
            state["stored_data"] = self._stored_data
            return HashedState(state, replica)

    @not_compiled
    def finish(self, step: int, is_averaged: bool = False) -> None:
        """Saves the final checkpoint, when the loop has ended on all ranks.

        is_averaged: the caller has called average_weights(), and may have loaded different
            weights"""
        if self.is_finished:
            self.load()  # undoes what the hooks at the start of a training have done
        self._finish_loading()
        meter.on_loop_step(step, self._total)
        if self._kind is LoopKind.LIBRARY:
            tell_of_early_end(step, self._total)
        if not (is_averaged or self.is_finished):
            registry.finish()
        saves = self._common_steps == math.inf and not self.is_finished
        if saves and self._meet(step, is_final=True):
            if self._kind is LoopKind.LIBRARY:
                data = self._describe_data() if self.ranks.rank == 0 else None
                self._ending = {"is_cut_short": self._was_terminated(), "data": data}
            self.save(step, is_final=True, to_file=True)
            if self._kind is LoopKind.LIBRARY:
                with contextlib.suppress(OSError):  # the checkpoint has reported a full disk
                    self._store.mark_last(self._number)
        self.close()

    @contextlib.contextmanager
    def watching_weights(self) -> Iterator[None]:
        """Notes for `gradfold export` if the block changes the weights. Call finish() before.

        The final checkpoint cannot wait for a library's last hooks. They may take the model apart,
        or change it on one rank only.
        """
        parameters = self._state.parameters()
        trained = [name for name, parameter in parameters.items() if parameter.requires_grad]
        before = [hashes(parameters[name]) for name in trained]
        yield
        parameters = self._state.parameters()
        if before != [hashes(parameters[name]) for name in trained if name in parameters]:
            with contextlib.suppress(OSError):
                (self._store.loop_directory(self._number) / CHANGED_MARK).touch()

    def close(self) -> None:
        """Releases all resources. Needs no other rank, and may be called repeatedly."""
        if self in _open_managers:
            meter.end_loop()
            messages.tell(messages.LoopEnded())
        _open_managers.discard(self)
        self._loaded = None
        self._variables = None
        self._ddp_models = []
        self._replay_check.close()
        self._input_check.close()
        self._accumulation.close()
        self._storage.release()


def _fatal(problem: str, remedy: str = _FROM_SCRATCH) -> ValueError:
    """Tells the launcher that another attempt would fail, too. Returns the error to raise."""
    message = f"{problem}. {remedy}"
    messages.tell(messages.Refused(message))
    return ValueError(message)


def _size_and_time(size_bytes: int, start_time: float) -> str:
    return f"{size_bytes / 1e6:.1f} MB per rank, {time.monotonic() - start_time:.2f} s"
