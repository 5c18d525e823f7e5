"""The wrapper around an optimizer of torch.optim."""

import math
import os
from dataclasses import dataclass
from typing import Any, Self

import torch
from torch import nn

from gradfold import optim
from gradfold._client.client import Client, connect
from gradfold._client.job import Node
from gradfold._wrapper import model_nodes, settings
from gradfold._wrapper.embeddings import Tensors
from gradfold._wrapper.model_nodes import ModelNodes, as_held, held_dtype
from gradfold._wrapper.worker import Worker

_DTYPE_NAMES = {torch.float32: "f32", torch.float64: "f64"}


def _from_launcher(variables: tuple[str, ...], default: int) -> int:
    return next((int(os.environ[name]) for name in variables if os.environ.get(name)), default)


def _sample(weight: torch.Tensor) -> torch.Tensor:
    """Returns some elements, to detect a write through `.data`, which `_version` misses."""
    return weight.detach()[tuple(slice(None, None, size // 8 + 1) for size in weight.shape)]


@dataclass
class _ServerTables:
    """Reads the rows of one ServerEmbeddings."""

    worker: Worker
    nodes: dict[str, Node]  # by the name of the table

    def __call__(self, ids: Tensors) -> Tensors:
        rows, into, asked = {}, {}, {}
        for table, own_ids in ids.items():
            node = self.nodes[table]
            dtype = torch.float64 if node.dtype == "f64" else torch.float32
            rows[table] = torch.empty(len(own_ids), node.shape[1], dtype=dtype, device="cpu")
            into[node.name], asked[node.name] = rows[table], own_ids
        if ids:
            self.worker.client.pull(self.worker.job, self.worker.version, into, rows=asked)
        return rows

    def stored_rows(self) -> dict[str, Any]:
        names = [node.name for node in self.nodes.values()]
        pulled = self.worker.client.pull(self.worker.job, self.worker.version, names)
        return {table: pulled[node.name] for table, node in self.nodes.items()}

    def __deepcopy__(self, _memo: object) -> Self:
        return self  # a copy of the model reads the same tables


class ServerOptimizer(torch.optim.Optimizer):
    """Trains a model through the server, which holds the weights and runs the optimizer.

    The constructor creates or continues the job, and loads the job's weights into the model.

    Args:
        optimizer: A new SGD, Adagrad, Adam or AdamW of `torch.optim`. Only its settings are used.
        model: The module that contains all weights of the optimizer, already on its device.
        job: The name of the job.
        client: By default, a client of $GRADFOLD_SERVER that waits without a time limit.
        worker: The number of this worker. By default $RANK, $SLURM_PROCID, or 0.
        world_size: The number of workers. By default $WORLD_SIZE, $SLURM_NTASKS, or 1.
        quorum: The workers that a step needs, by default all. With 1, no worker waits for another.
        spread: Divides the model among all servers of the client's list. Needs a quorum of 1.

    Raises:
        AlreadyExists: The job has a different model, optimizer or quorum.
        TypeError: The server does not have this optimizer.
        ValueError: The server lacks one of its options, or it has a weight outside the model.
    """

    # With this, GradScaler calls step() even after an overflow, so that no worker misses a round.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        job: str,
        *,
        client: Client | None = None,
        worker: int | None = None,
        world_size: int | None = None,
        quorum: int | None = None,
        spread: bool = False,
    ) -> None:
        if worker is None:
            worker = _from_launcher(("RANK", "SLURM_PROCID"), 0)
        if world_size is None:
            world_size = _from_launcher(("WORLD_SIZE", "SLURM_NTASKS"), 1)
        if not 0 <= worker < world_size:
            raise ValueError(f"worker is {worker}, but must be below world_size, {world_size}")
        self._kind = settings.server_class(optimizer)
        settings.refuse_state(optimizer.state)
        super().__init__(optimizer.param_groups, optimizer.defaults)
        self.param_groups = optimizer.param_groups  # so step() sees a change to either optimizer
        self._given = optimizer
        self._nodes = ModelNodes(model)
        self._settings = [settings.of_group(self._kind, group) for group in self.param_groups]
        self._group_of = self._groups_of_weights()
        self._check_groups()
        weights = self._nodes.weights
        self._trained = {name: weights[name] for name in weights if weights[name] in self._group_of}
        if client is None:
            client = connect(connect_timeout=math.inf, call_timeout=math.inf)
        tensors = weights | self._nodes.buffers()
        initial: dict[str, Any] = {name: as_held(tensor) for name, tensor in tensors.items()}
        nodes = self._describe(initial)
        for module, names in self._nodes.tables.items():
            first_rows, earlier = module._loaded, module._read_rows
            if isinstance(earlier, _ServerTables) and earlier.worker.job.name != job:
                first_rows = earlier.stored_rows()
            initial |= {names[table]: rows for table, rows in first_rows.items()}
        self._worker = Worker(
            client, job, nodes, initial, worker, world_size, quorum or world_size, spread
        )
        for module, names in self._nodes.tables.items():
            tables = {table: self._worker.job.node(name) for table, name in names.items()}
            module._read_rows, module._loaded = _ServerTables(self._worker, tables), {}
        targets = self._targets(tensors)
        self._worker.load(targets, self._worker.job.version)
        self._complete_pull(tensors, targets)

    @property
    def worker(self) -> int:
        """The number of this worker."""
        return self._worker.number

    @property
    def world_size(self) -> int:
        """The number of workers when this one joined the job."""
        return self._worker.job.world_size

    @property
    def version(self) -> int:
        """The version of the job's weights that the model has."""
        return self._worker.version

    @property
    def steps(self) -> int:
        """The number of this worker's steps in that version, including those before a restart."""
        return self._worker.steps

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(self, closure: None = None) -> None:
        """Pushes the gradients and buffers, and loads a version that contains them.

        Raises:
            InvalidArgument: The job has ended, or this worker or one that it needs has finished.
            NonFinite: A gradient or a buffer contains NaN or infinity. The step does not count.
            ValueError: The script has changed a weight, or a setting other than the learning rate.
        """
        if closure is not None:
            raise TypeError(
                "cannot call a closure in step(), because the update runs on the server. Compute "
                "the loss and call backward() first, and then step() without an argument"
            )
        self._check_groups()
        self._check_weights()
        buffers = self._nodes.buffers()
        pushed = self._pushed(buffers)
        tensors = self._trained | buffers
        targets = self._targets(tensors)
        try:
            self._worker.step(pushed, self._rates(), targets)
        except BaseException:  # some servers of a pool may have written their slices
            self._note_weights()
            raise
        self._complete_pull(tensors, targets)
        vars(self._given)["_opt_called"] = True  # or its scheduler warns that it has made no step
        for module in self._nodes.tables:  # model.zero_grad(set_to_none=False) would keep them
            module.zero_grad()

    def finish(self) -> None:
        """Records that this worker has made its last step. The job ends when all workers have.

        It makes no version, and waits for nobody. The model and its tables can still be evaluated.
        """
        self._worker.finish()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Resets the gradients, including those of the tables."""
        super().zero_grad(set_to_none)
        for module in self._nodes.tables:
            module.zero_grad()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises ValueError, because the job's groups are fixed."""
        if hasattr(self, "_worker"):  # the base class adds the first groups
            raise self._groups_have_changed()
        super().add_param_group(param_group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads only the groups' rates. The job has the state, so `state_dict()` contains none."""
        settings.refuse_state(state_dict["state"])
        shared = self.param_groups  # with the given optimizer, which may have a scheduler
        super().load_state_dict(state_dict)
        for group, loaded in zip(shared, self.param_groups):
            group.update(loaded)
        self.param_groups = shared

    # -- The nodes and their optimizers -----------------------------------------------------------

    def _groups_of_weights(self) -> dict[torch.Tensor, int]:
        groups = enumerate(self.param_groups)
        return {weight: index for index, group in groups for weight in group["params"]}

    def _describe(self, initial: Tensors) -> list[Node]:
        optimizers = self._optimizers(self._settings)
        nodes = []
        for name, values in initial.items():
            optimizer = optimizers.get(name, optim.Replace())
            dtype, is_auxiliary = _DTYPE_NAMES[values.dtype], name not in optimizers
            nodes.append(
                Node(name, values.shape, dtype, auxiliary=is_auxiliary, optimizer=optimizer)
            )
        for module, names in self._nodes.tables.items():
            dtype = _DTYPE_NAMES[held_dtype(module.placeholder)]
            for table, name in names.items():
                shape = None, module.tables[table]
                options: dict[str, Any] = {"capacity": module.capacity, "init": module.init}
                nodes.append(Node(name, shape, dtype, optimizer=optimizers[name], **options))
        for node in nodes:
            object.__setattr__(node, "_given_name", self._nodes.given_names[node.name])
        return nodes

    def _optimizers(self, of_groups: list[optim.Optimizer]) -> dict[str, optim.Optimizer]:
        """Returns the optimizer of each node that takes gradients."""
        trained = self._trained.items()
        optimizers = {name: of_groups[self._group_of[weight]] for name, weight in trained}
        for module, names in self._nodes.tables.items():
            if module.optimizer is None and module.placeholder not in self._group_of:
                raise ValueError(
                    f"cannot train the tables {list(names.values())}: they have no optimizer. Pass "
                    "optimizer= to ServerEmbeddings, or add its parameters() to a group"
                )
            optimizer = module.optimizer or of_groups[self._group_of[module.placeholder]]
            optimizers |= dict.fromkeys(names.values(), optimizer)
        return optimizers

    def _rates(self) -> dict[str, float]:
        current = [settings.of_group(self._kind, group) for group in self.param_groups]
        return {name: vars(used)["lr"] for name, used in self._optimizers(current).items()}

    # -- Changes that would not reach the server --------------------------------------------------

    def _groups_have_changed(self) -> ValueError:
        return ValueError(
            "cannot change the groups of a ServerOptimizer. Give it all weights at the start, and "
            "set requires_grad=False for those that train only later"
        )

    def _check_groups(self) -> None:
        has_same_count = len(self.param_groups) == len(self._settings)
        if not has_same_count or self._groups_of_weights() != self._group_of:
            raise self._groups_have_changed()
        for group, first in zip(self.param_groups, self._settings):
            current = settings.of_group(self._kind, group)
            if settings.differ(first, current):
                raise ValueError(
                    f"cannot change {first} to {current}: only the learning rate may change. Give "
                    f"OneCycleLR and CyclicLR cycle_momentum=False, or use {settings.USE_STEPS}"
                )
        known = {*self._nodes.weights.values(), *(m.placeholder for m in self._nodes.tables)}
        for weight in self._group_of:
            if weight.requires_grad and weight not in known:
                raise ValueError(
                    f"cannot train a weight of the shape {tuple(weight.shape)}: it is not in the "
                    "model. Pass one module with all weights, such as nn.ModuleList([model, loss])"
                )

    def _check_weights(self) -> None:
        for name, weight in self._nodes.weights.items():
            writes, sample = self._pulled[name]
            if weight._version != writes or not _sample(weight).equal(sample.to(weight)):
                raise ValueError(
                    f"cannot make a step: the script has changed the weight {name!r}, but only the "
                    "server can. Load weights before you create the ServerOptimizer, evaluate "
                    "other weights in a copy of the model, and give each optimizer its own module"
                )

    # -- Push and pull ----------------------------------------------------------------------------

    def _pushed(self, buffers: Tensors) -> dict[str, Any]:
        # GradScaler.step() sets these two. There is no scale if the script has called unscale_().
        overflowed, scale = getattr(self, "found_inf", None), getattr(self, "grad_scale", None)
        if overflowed is not None and self._nodes.tables:
            raise ValueError(
                "cannot use a GradScaler with ServerEmbeddings, whose gradients it would leave "
                "scaled. Use autocast with bfloat16, which needs no scaler"
            )
        if overflowed:  # the buffers may have overflowed, too
            return {}
        pushed: dict[str, Any] = {name: as_held(buffer).clone() for name, buffer in buffers.items()}
        for name, weight in self._trained.items():
            if weight.grad is not None:
                gradient = as_held(weight.grad)
                pushed[name] = gradient if scale is None else gradient / scale.to(gradient.device)
        for module, names in self._nodes.tables.items():
            pushed |= {names[table]: rows for table, rows in module._gradient_rows().items()}
        return pushed

    def _targets(self, tensors: Tensors) -> Tensors:
        """Returns the memory for a pull, which is the tensor's own if it has the held form."""
        targets = {}
        for name, tensor in tensors.items():
            dtype = held_dtype(tensor)
            if tensor.dtype == dtype and tensor.is_contiguous():
                targets[name] = tensor
            else:
                shape = (*tensor.shape, 2) if tensor.is_complex() else tensor.shape
                targets[name] = torch.empty(shape, dtype=dtype, device="cpu")
        return targets

    def _complete_pull(self, tensors: Tensors, targets: Tensors) -> None:
        copied = {name: tensor for name, tensor in tensors.items() if tensor is not targets[name]}
        model_nodes.load(copied, targets)
        # As after a local step, autograd then refuses a graph that has the earlier values.
        torch.autograd.graph.increment_version(list(tensors.values()))
        self._note_weights()

    def _note_weights(self) -> None:
        self._pulled = {
            name: (weight._version, _sample(weight).clone())
            for name, weight in self._nodes.weights.items()
        }
