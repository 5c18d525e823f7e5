"""The table of all that gradfold replaces in other libraries, and of the private names it reads.

Any release of a library may rename such a name. So:

1. A feature checks its row before it changes anything.
2. If a name is missing, a feature that nobody has asked for turns itself off with one warning:
   is_available(). A feature that the user has asked for raises an error: require().
3. wrap() and replaced() are the only ways to patch. They refuse a name that is in no row.

The table finds a missing name, but not a changed meaning. The replacements are in the files of
their features. `gradfold check` tests all rows, and docs/reference/patches.md is made from them.
"""

import contextlib
import functools
import importlib
import importlib.util
import inspect
import logging
import sys
from collections.abc import Iterator
from types import FunctionType
from typing import Any, NamedTuple

logger = logging.getLogger("gradfold.patches")


class Name(NamedTuple):
    """An attribute in another library.

    Attributes:
        owner: The path within the module: "" for the module itself, "Trainer" for a class, and
            "Trainer()" for its instances.
    """

    module: str
    owner: str
    attribute: str

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]

    def __str__(self) -> str:
        return ".".join(filter(None, (self.owner or self.module, self.attribute)))

    def find_owner(self) -> Any:
        """Imports the module. Raises ImportError or AttributeError if the owner is missing."""
        module = sys.modules.get(self.module) or importlib.import_module(self.module)
        path = self.owner.removesuffix("()")
        return functools.reduce(getattr, path.split("."), module) if path else module

    def exists(self) -> bool:
        try:
            owner = self.find_owner()
        except (ImportError, AttributeError):
            return False
        if _has(owner, self.attribute):
            return True
        # There may be no instance yet. But the methods of a class use what its instances have.
        return self.owner.endswith("()") and any(
            self.attribute in method.__code__.co_names for method in methods_of(owner)
        )


class Feature(NamedTuple):
    """A row of the table.

    Attributes:
        title: Completes the sentence "cannot use ...".
        why: The reason why the public interface of the library is not enough.
        loss: What the user loses if the feature turns itself off. Empty if it never does.
        replaces: The names that the feature patches.
        reads: The other private names that the feature needs.
        may_replace: Like `replaces`, but not checked. Only some versions or objects have these
            names or need the patch, or each class has them.
        may_read: Like `reads`, but not checked.
    """

    title: str
    why: str
    loss: str = ""
    replaces: tuple[Name, ...] = ()
    reads: tuple[Name, ...] = ()
    may_replace: tuple[Name, ...] = ()
    may_read: tuple[Name, ...] = ()

    @property
    def needs(self) -> tuple[Name, ...]:
        return self.replaces + self.reads

    def unsupported_reason(self) -> str | None:
        """Returns a text such as "torch 3.0 has no Tensor._version" if a name is missing."""
        for name in self.needs:
            if not name.exists():
                version = getattr(sys.modules.get(name.package), "__version__", "")
                library = f"{name.package} {version}".strip()
                return f"{library} has no {name}"
        return None

    def is_available(self) -> bool:
        """For a feature that nobody has asked for. Warns once if a name is missing."""
        if reason := self.unsupported_reason():
            _warn_once(f"cannot use {self.title}: {reason}. {self.loss}")
        return reason is None

    def require(self) -> None:
        """For a feature that the user has asked for. Raises MissingName if a name is missing."""
        if reason := self.unsupported_reason():
            raise refusal(f"cannot use {self.title}: {reason}")


class MissingName(RuntimeError):
    """The installed version of a library lacks a name that gradfold needs."""


REMEDY = "Upgrade gradfold, or install an earlier version of that library"


def refusal(message: str) -> MissingName:
    """Returns the error, and tells the launcher that another attempt would fail, too."""
    from _gradfold_startup import messages

    message = f"{message}. {REMEDY}"
    messages.tell(messages.Refused(message))
    return MissingName(message)


@functools.cache
def _warn_once(message: str) -> None:
    logger.warning("%s", message)


def _has(owner: object, attribute: str) -> bool:
    return attribute in owner if type(owner) is dict else hasattr(owner, attribute)


def methods_of(kind: type) -> Iterator[FunctionType]:
    """Yields the methods and properties of a class and of its bases, without their decorators."""
    for base in kind.__mro__:
        for member in list(vars(base).values()):
            function = member.fget if isinstance(member, property) else member
            if isinstance(function, FunctionType):
                function = inspect.unwrap(function)
            if isinstance(function, FunctionType):
                yield function


# -- The table ------------------------------------------------------------------------------------


def _in(place: str, *attributes: str) -> tuple[Name, ...]:
    """The place is "module" or "module:owner"."""
    module, _, owner = place.partition(":")
    return tuple(Name(module, owner, attribute) for attribute in attributes)


_C10D = "torch._C:_distributed_c10d"
_GROUPS = "torch.distributed.distributed_c10d"
_DDP = "torch.nn.parallel.distributed:DistributedDataParallel"
_FSDP1 = "torch.distributed.fsdp:FullyShardedDataParallel"
_FSDP2_STATE = "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState"
_FSDP2_GROUP = "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup"
_ELASTIC = "torch.distributed.elastic"
_TRAINER = "transformers.trainer:Trainer"

# These names tell whether all ranks can meet, or whether one still waits in a collective of DDP.
_DDP_PROGRESS = (
    *_in(f"{_DDP}()", "_join_config", "_use_python_reducer", "_delay_all_reduce_all_params"),
    *_in(_DDP, "_sync_buffers"),
    *_in(f"{_C10D}.Reducer", "_check_reducer_finalized"),
)
_DDP_HOOK = (
    *_in(f"{_DDP}()", "_join_config", "_use_python_reducer", "_delay_all_reduce_params"),
    *_in(_C10D, "_register_comm_hook"),
)

LAUNCHER = Feature(
    title="gradfold's way to stop workers",
    why="torchrun starts the workers. But its signal handler raises an exception at any moment, it "
    "waits 30 s for stopped workers, and it waits for the other machines at the end. It "
    "also asks DNS for the machine's name before it reports a failed worker.",
    loss="Workers stop as under torchrun, so a restart takes longer and may repeat more steps",
    replaces=(
        *_in(f"{_ELASTIC}.multiprocessing:PContext", "close"),
        *_in(f"{_ELASTIC}.multiprocessing.api", "_terminate_process_handler"),
        *_in(f"{_ELASTIC}.agent.server.api:SimpleElasticAgent", "_exit_barrier"),
    ),
    may_replace=(
        *_in(f"{_ELASTIC}.multiprocessing.api:SubprocessContext", "_start"),
        *_in("socket", "getfqdn"),
    ),
    may_read=_in("argparse:ArgumentParser()", "_option_string_actions"),
)

IMPORT_HOOKS = Feature(
    title="the hooks on imports",
    why="gradfold adapts a library when the script imports it. Python has no hook for that moment.",
    may_replace=_in("importlib.machinery:SourceFileLoader()", "exec_module"),
    may_read=_in("importlib.machinery:ModuleSpec()", "_initializing"),
)

EXIT_REPORT = Feature(
    title="the report of handled exceptions",
    why="Hydra and argparse catch an exception and exit, so no hook of Python gets the exception.",
    loss="The other machines do not show why this worker has exited",
    replaces=_in("sys", "exit"),
)

INNER_TORCHRUN = Feature(
    title="a torchrun inside of `gradfold run`",
    why="A torchrun that a worker starts must run its script once, as that worker.",
    loss="Such a torchrun starts a world of its own in each worker",
    replaces=_in("torch.distributed.launcher.api", "launch_agent"),
)

INNER_ACCELERATE = Feature(
    title="an `accelerate launch` inside of `gradfold run`",
    why="Without several GPUs, Accelerate starts the script itself, and not through torchrun.",
    loss="Its script may train apart from the other workers",
    replaces=_in("accelerate.utils.launch", "prepare_simple_launcher_cmd_env"),
)

BACKEND = Feature(
    title="gradfold's process groups",
    why='PyTorch has no public way to serve the names "gloo" and "nccl" with a different backend, '
    "or env:// with a different store. All other features in a worker need these groups.",
    loss="The script runs with PyTorch's own backends, and without gradfold's checkpoints",
    replaces=(
        *_in(_GROUPS, "_new_process_group_helper", "split_group"),
        *_in("torch.distributed.rendezvous:_rendezvous_handlers", "env", "tcp"),
    ),
    reads=(
        *_in(_GROUPS, "_world", "_get_default_group", "_get_default_store", "_process_group_name"),
        *_in(f"{_C10D}.ProcessGroup", "_get_backend", "_device_types"),
        *_in("torch._compile", "_disable_dynamo"),
        *_in(
            "torch._C",
            "_current_graph_task_id",
            "_dispatch_get_all_op_names",
            "_dispatch_has_kernel_for_dispatch_key",
            "_dispatch_key_for_device",
        ),
        *_in(
            "torch._C:_autograd",
            "_profiler_enabled",
            "_record_function_with_args_enter",
            "_record_function_with_args_exit",
        ),
        *_in(
            "torch._C:_dynamo.eval_frame",
            "_FrameAction",
            "_FrameExecStrategy",
            "set_code_exec_strategy",
        ),
    ),
    may_replace=(
        *_in("torch.distributed:Backend", "__new__"),
        *_in(f"{_C10D}.TCPStore", "__init__"),
        *_in(f"{_C10D}.Work", "is_completed", "result", "source_rank", "_source_rank"),
        *_in("torch._dynamo.variables.distributed:ProcessGroupVariable", "is_process_group"),
    ),
    may_read=(
        *_in("torch.distributed:Backend", "_ensure_backend_registered"),
        *_in(f"{_C10D}.Backend", "_get_sequence_number_for_group"),
        *_in("torch.autograd.graph", "_engine_run_backward"),
    ),
)

FSDP2_PREFETCH = Feature(
    title="the asynchronous prefetch of FSDP2",
    why="FSDP2 prefetches with a blocking call. With NCCL, that blocks only a side stream, but "
    "with gradfold's backend it blocks the script.",
    loss="Steps are slower, because all-gathers do not overlap with the computation",
    replaces=_in(_FSDP2_GROUP, "_prefetch_unshard"),
    reads=_in(f"{_FSDP2_GROUP}()", "unshard_async_op", "mesh_info"),
)

REPLICA_CHECK = Feature(
    title="the check of DDP's replicas",
    why="The ranks may compare their weights only after a step whose gradients DDP has averaged.",
    loss="gradfold does not notice if the ranks have different weights after the first step",
    reads=(*_in(f"{_DDP}()", "_lazy_init_ran", "_comm_hooks"), *_DDP_PROGRESS),
    may_replace=_in(_DDP, "__init__"),
)

SHARDING_CHECK = Feature(
    title="the check of `--nnodes MIN:MAX`",
    why="A sharded model cannot resume with a different number of machines. "
    "No hook reports a new one.",
    may_replace=(
        *_in(_FSDP1, "__init__"),
        *_in("deepspeed.runtime.engine:DeepSpeedEngine", "__init__"),
    ),
)

COMPRESSION = Feature(
    title="`--compression`",
    why="Each DDP model gets a communication hook. The public method would make the hook a part of "
    "each copy and pickle of the model.",
    replaces=_in(_DDP, "register_comm_hook"),
    reads=_DDP_HOOK,
    may_replace=_in(_DDP, "__init__", "__setstate__"),
    may_read=_in(f"{_DDP}()", "_divide_by_initial_world_size"),
)

DILOCO = Feature(
    title="`--sync-every`",
    why="DDP and FSDP2 must reduce gradients within a machine, and a round must end before a "
    "forward pass. Neither has an option or a hook for that.",
    replaces=(
        *_in(_DDP, "register_comm_hook", "_pre_forward", "_check_default_group"),
        *_in(_FSDP2_STATE, "_root_pre_forward", "_root_post_backward_final_callback"),
    ),
    reads=(
        *_DDP_HOOK,
        *_in(_DDP, "_update_process_group"),
        *_in(f"{_DDP}()", "_module_parameters"),
        *_in(_C10D, "_broadcast_coalesced"),
        *_in(_FSDP2_STATE, "_lazy_init"),
        *_in(f"{_FSDP2_STATE}()", "_state_ctx", "_modules"),
        *_in(_FSDP2_GROUP, "reshard", "wait_for_unshard"),
        *_in(f"{_FSDP2_GROUP}()", "mesh_info", "fsdp_params", "reduce_grads", "all_reduce_grads"),
    ),
    may_replace=(*_in(_DDP, "__init__", "__setstate__"), *_in(_FSDP1, "__init__")),
    may_read=_in(f"{_FSDP2_STATE}()", "_fsdp_param_groups", "_fsdp_param_group"),
)

CHECKPOINTS = Feature(
    title="gradfold's checkpoints",
    why="A checkpoint also has what state_dict() leaves out, and is taken only while DDP is "
    "between two steps. A stream of data must keep its loaded position.",
    reads=(
        *_in("torch:Tensor", "_version"),
        *_in("torch.nn:Module()", "_buffers", "_parameters", "_modules"),
        *_in("torch.nn:Module()", "_non_persistent_buffers_set"),
        *_DDP_PROGRESS,
    ),
    may_replace=_in("datasets:IterableDataset()", "set_epoch"),
    may_read=(
        *_in("torch._dynamo.eval_frame:OptimizedModule()", "_orig_mod"),
        *_in("datasets:IterableDataset()", "_ex_iterable", "_starting_state_dict"),
        *_in("torchdata.stateful_dataloader:StatefulDataLoader()", "_iterator"),
        *_in("transformers:PreTrainedModel()", "_hf_peft_config_loaded"),
    ),
)

SHARDED_CHECKPOINTS = Feature(
    title="gradfold's checkpoints with FSDP2",
    why="DTensor.from_local() would move a loaded shard to the device of the mesh.",
    reads=_in("torch.distributed.tensor:DTensor()", "_spec"),
)

ACCELERATE = Feature(
    title="`gradfold.accelerate.resume()`",
    why="An Accelerator has no public list of the objects that it has prepared.",
    reads=_in(
        "accelerate:Accelerator()",
        "_dataloaders",
        "_models",
        "_optimizers",
        "_schedulers",
        "_custom_objects",
    ),
    may_read=_in("accelerate:Accelerator()", "_save_model_state_pre_hook"),
)

# The methods of a Trainer that stay replaced during the whole call of train()
TRAINER_LOOP_METHODS = (
    "_init_training_state",
    "_run_epoch",
    "get_batch_samples",
    "_save_checkpoint",
    "_finalize_training",
)
TRAINER = Feature(
    title="checkpoints in the Trainer of transformers",
    why="A callback can neither skip batches nor load a state before the first epoch. A run of W&B "
    "must get its ID before the Trainer starts it.",
    loss="The Trainer trains without gradfold's checkpoints",
    replaces=(
        *_in(_TRAINER, "train", *TRAINER_LOOP_METHODS, "_load_rng_state", "_load_best_model"),
        *_in("transformers.trainer", "skip_first_batches"),
        *_in("transformers.trainer_callback:CallbackHandler", "on_train_begin", "on_train_end"),
        *_in("transformers.training_args:TrainingArguments", "eval_on_start", "ignore_data_skip"),
    ),
    reads=(
        *_in(_TRAINER, "_inner_training_loop"),
        *_in(
            f"{_TRAINER}()",
            "_tr_loss",
            "_total_loss_scalar",
            "_globalstep_last_logged",
            "current_flos",
            "_train_batch_size",
            "_created_lr_scheduler",
        ),
    ),
    may_replace=(*_in(_TRAINER, "__init__"), *_in("wandb", "init")),
    may_read=(
        *_in(f"{_TRAINER}()", "_initial_global_step"),
        *_in("trl:SFTTrainer()", "_total_train_tokens"),
    ),
)


TRL_TOKENS = "_total_train_tokens"
ELASTIC_TRAINER = Feature(
    title="a Trainer as an elastic worker",
    why="A callback can neither skip a step nor replace its gradients. One of the workers that "
    "share a directory saves, and all need the best model. TRL keeps the numbers of its log in "
    "private attributes.",
    replaces=(
        *_in(_TRAINER, "train", "get_batch_samples", "training_step", "log"),
        *_in(_TRAINER, "_save_checkpoint", "_load_best_model"),
        *_in("transformers.trainer_callback:CallbackHandler", "on_save"),
    ),
    reads=_in(f"{_TRAINER}()", "current_flos"),
    may_replace=_in("wandb", "init"),
    may_read=(
        *_in("trl:SFTTrainer()", "_metrics", TRL_TOKENS),
        *_in("trl.experimental.orpo:ORPOTrainer()", "_stored_metrics"),
        *_in("torch.nn:Module()", "_buffers", "_parameters", "_modules"),
    ),
)


def _lightning(package: str) -> Feature:
    connectors = f"{package}.trainer.connectors"
    checkpoints = f"{connectors}.checkpoint_connector:_CheckpointConnector"
    fit_loop = f"{package}.loops.fit_loop:_FitLoop"
    epoch_loop = f"{package}.loops.training_epoch_loop:_TrainingEpochLoop"
    return Feature(
        title="checkpoints in Lightning",
        why="A callback can neither skip batches, nor load a state when Lightning loads its own, "
        "nor act before a step reads its batch.",
        loss="The Trainer trains without gradfold's checkpoints",
        replaces=(
            *_in(f"{package}:Trainer", "fit", "save_checkpoint"),
            *_in(f"{connectors}.data_connector:_DataConnector", "prepare_data"),
            *_in(checkpoints, "resume_start", "restore_training_state"),
            *_in(f"{checkpoints}()", "_loaded_checkpoint"),
            *_in(f"{package}.strategies:Strategy", "setup"),
            *_in(fit_loop, "on_run_end"),
            *_in(epoch_loop, "on_run_start", "advance"),
            *_in(f"{package}.callbacks:ModelCheckpoint", "file_exists"),
            *_in(f"{package}:Callback", "on_save_checkpoint"),
            *_in(f"{package}:LightningModule", "on_save_checkpoint"),
        ),
        reads=(
            *_in(
                f"{package}:Trainer()",
                "_callback_connector",
                "_checkpoint_connector",
                "_data_connector",
                "_signal_connector",
            ),
            *_in(f"{connectors}.callback_connector:_CallbackConnector", "_reorder_callbacks"),
            *_in(f"{connectors}.signal_connector:_SignalConnector()", "_original_handlers"),
            *_in(
                checkpoints,
                "dump_checkpoint",
                "restore_callbacks",
                "restore_datamodule",
                "restore_loops",
                "restore_model",
                "restore_precision_plugin_state",
            ),
            *_in(fit_loop, "_can_stop_early", "on_iteration_done"),
            *_in(f"{fit_loop}()", "_combined_loader", "_combined_loader_states_to_load"),
            *_in(epoch_loop, "_num_ready_batches_reached"),
            *_in(f"{epoch_loop}()", "_batches_that_stepped"),
            *_in(f"{package}.loops.fetchers", "_PrefetchDataFetcher"),
            *_in(f"{package}.utilities.combined_loader:CombinedLoader", "_load_state_dicts"),
            *_in(f"{package}.callbacks:ModelCheckpoint()", "_fs"),
        ),
        may_replace=_in(epoch_loop, "_broadcast_sigterm_tensor"),
        may_read=(
            *_in(f"{package}.callbacks:LearningRateFinder()", "_early_exit"),
            *_in(f"{package}.strategies.launchers", "_MultiProcessingLauncher"),
        ),
    )


def _lightning_loggers(package: str) -> Feature:
    return Feature(
        title="the runs of Lightning's loggers after a restart",
        why="A logger takes its version or ID only in its constructor, which the script calls.",
        loss="The loggers begin new runs",
        reads=(
            *_in(f"{package}.loggers:CSVLogger()", "_version", "_experiment"),
            *_in(f"{package}.loggers:TensorBoardLogger()", "_version", "_experiment"),
            *_in(f"{package}.loggers:WandbLogger()", "_id", "_wandb_init"),
        ),
    )


# Lightning has two packages with the same code.
LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")
LIGHTNING = {package: _lightning(package) for package in LIGHTNING_PACKAGES}
LIGHTNING_LOGGERS = {package: _lightning_loggers(package) for package in LIGHTNING_PACKAGES}

FEATURES = (
    LAUNCHER,
    IMPORT_HOOKS,
    EXIT_REPORT,
    INNER_TORCHRUN,
    INNER_ACCELERATE,
    BACKEND,
    FSDP2_PREFETCH,
    REPLICA_CHECK,
    SHARDING_CHECK,
    COMPRESSION,
    DILOCO,
    CHECKPOINTS,
    SHARDED_CHECKPOINTS,
    ACCELERATE,
    TRAINER,
    ELASTIC_TRAINER,
    *LIGHTNING.values(),
    *LIGHTNING_LOGGERS.values(),
)


def report() -> str:
    """Tests the rows of all installed libraries, for `gradfold check`. This imports them."""
    packages, problems = set(), []
    for feature in FEATURES:
        if not (feature.needs and importlib.util.find_spec(package := feature.needs[0].package)):
            continue
        packages.add(package)
        try:
            importlib.import_module(package)
            reason = feature.unsupported_reason()
        except Exception as error:  # the import of a broken library may raise anything
            reason = f"cannot import {package}: {error!r}"
        if reason:
            problems.append(f"MISSING: cannot use {feature.title}: {reason}")
    libraries = ", ".join(sorted(packages - sys.stdlib_module_names))
    return "\n".join(problems) or f"right: gradfold finds all names that it needs in {libraries}"


# -- The two ways to patch ------------------------------------------------------------------------

_REPLACED = {name.attribute for feature in FEATURES for name in feature.replaces}
_MAYBE_REPLACED = {name.attribute for feature in FEATURES for name in feature.may_replace}


def _should_patch(owner: object, name: str) -> bool:
    """Returns False if the owner lacks a name that only some versions have."""
    if name not in _REPLACED and name not in _MAYBE_REPLACED:
        raise ValueError(f"cannot patch '{name}': it is in no row of {__name__}")
    if _has(owner, name):
        return True
    if name in _MAYBE_REPLACED:
        return False
    raise MissingName(f"cannot patch '{name}': {owner!r} has no such name")


def wrap(owner: Any, name: str, replacement: Any) -> Any:
    """Replaces a function of a module, a class or a dict for the rest of the process.

    The replacement gets the name and the signature of the original. A static method stays static.
    No further function lies between the two, so torch.compile() has no further frame to trace.

    Returns:
        The original, for the replacement to call.

    Raises:
        ValueError: The name is in no row.
        MissingName: The owner lacks the name, so the feature has not checked its row.
    """
    if not _should_patch(owner, name):
        return None
    if type(owner) is dict:
        original, owner[name] = owner[name], replacement
        return original
    original = getattr(owner, name)
    if isinstance(replacement, FunctionType):
        functools.update_wrapper(replacement, original)
    is_static = isinstance(inspect.getattr_static(owner, name, None), staticmethod)
    if is_static and isinstance(owner, type):
        replacement = staticmethod(replacement)
    setattr(owner, name, replacement)
    return original


@contextlib.contextmanager
def replaced(owner: object, name: str, value: object) -> Iterator[None]:
    """Replaces an attribute of one object, but not of its class, within a block.

    Raises the errors of wrap().
    """
    if not _should_patch(owner, name):
        yield
        return
    attributes = vars(owner)
    own = attributes.get(name)
    attributes[name] = value
    try:
        yield
    finally:
        if own is None:
            attributes.pop(name, None)
        else:
            attributes[name] = own
