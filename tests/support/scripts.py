"""Training scripts for test_recovery.py. Each keeps state in a place that is easy to miss."""

import collections
import copy
import inspect
import random
from collections.abc import Iterable

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn, optim
from torch.distributed.fsdp import fully_shard
from torch.optim import lr_scheduler

WIDTH = 6


def linear() -> nn.Linear:
    return nn.Linear(WIDTH, WIDTH)


class Script:
    """An ordinary training script. Subclasses replace parts of it.

    Attributes:
        module: The model without DDP.
        stateful: Further objects for steps().
    """

    modes = ("ddp", "fsdp2", "diloco")
    dtype = torch.float32
    find_unused_parameters = False

    def __init__(self, mode: str) -> None:
        self.rank = dist.get_rank()
        torch.manual_seed(0)
        self.module = nn.Sequential(linear(), *self.hidden_layers(), linear()).to(self.dtype)
        if mode == "fsdp2":
            mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
            self.model = fully_shard(self.module, mesh=mesh)
        else:
            self.model = nn.parallel.DistributedDataParallel(
                self.module, find_unused_parameters=self.find_unused_parameters
            )
        self.optimizers = self.make_optimizers()
        self.stateful = self.make_stateful()
        torch.manual_seed(self.rank)
        random.seed(self.rank)
        np.random.seed(self.rank)

    def hidden_layers(self) -> list[nn.Module]:
        return [nn.Tanh()]

    def make_optimizers(self) -> list[optim.Optimizer]:
        return [optim.SGD(self.module.parameters(), lr=0.05, momentum=0.5)]

    def make_stateful(self) -> list[object]:
        return []

    def batch(self) -> Tensor:
        return torch.randn(32, WIDTH).to(self.dtype)

    def loss(self) -> Tensor:
        return (self.model(self.batch()) - 1).square().mean()

    def update(self) -> None:
        for optimizer in self.optimizers:
            optimizer.step()
        self.module.zero_grad()

    def step(self, step: int) -> None:
        self.loss().backward()
        self.update()


class RandomNumbers(Script):
    """Uses the global generators, and one generator of each kind."""

    def hidden_layers(self) -> list[nn.Module]:
        return [nn.Dropout(0.3)]

    def make_stateful(self) -> list[object]:
        self.generator = torch.Generator().manual_seed(self.rank)
        kinds = (random.Random, np.random.default_rng, np.random.RandomState)
        self.others = [kind(self.rank) for kind in kinds]
        return [self.generator, *self.others]

    def batch(self) -> Tensor:
        # Normal numbers are made in pairs, and the second one is a part of the RNG state.
        shift = random.gauss(0, 1) + np.random.randn()
        shift += sum(generator.random() for generator in self.others)
        return torch.randn(32, WIDTH, generator=self.generator) + shift / 10


class Residual(nn.Linear):
    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return x + 0.1 * super().forward(x)


class AllOptimizers(Script):
    """Has a layer for each optimizer of PyTorch that needs no closure and no sparse gradients."""

    modes = ("ddp", "diloco")  # not all optimizers support sharded tensors
    classes = [
        optimizer_class
        for name, optimizer_class in inspect.getmembers(optim, inspect.isclass)
        if name not in ("Optimizer", "LBFGS", "SparseAdam")
    ]

    def hidden_layers(self) -> list[nn.Module]:
        return [Residual() for _ in self.classes]

    def make_optimizers(self) -> list[optim.Optimizer]:
        classes = [optim.Adam, *self.classes, optim.Adam]
        return [make(layer.parameters(), lr=0.01) for make, layer in zip(classes, self.module)]


class AllOptimizersInBfloat16(AllOptimizers):
    dtype = torch.bfloat16


SCHEDULERS = [
    lambda opt: lr_scheduler.LambdaLR(opt, lambda step: 0.9**step),
    lambda opt: lr_scheduler.MultiplicativeLR(opt, lambda step: 0.95),
    lambda opt: lr_scheduler.MultiStepLR(opt, [3, 3, 7]),
    lambda opt: lr_scheduler.PolynomialLR(opt, 9),
    lambda opt: lr_scheduler.CosineAnnealingLR(opt, 8),
    lambda opt: lr_scheduler.CosineAnnealingWarmRestarts(opt, 3),
    lambda opt: lr_scheduler.CyclicLR(opt, 0.01, 0.05, 3),
    lambda opt: lr_scheduler.OneCycleLR(opt, 0.05, 50),
    lambda opt: lr_scheduler.ReduceLROnPlateau(opt, patience=2),
    lambda opt: lr_scheduler.SequentialLR(
        opt, [lr_scheduler.LinearLR(opt), lr_scheduler.ExponentialLR(opt, 0.9)], [6]
    ),
    lambda opt: lr_scheduler.ChainedScheduler(
        [lr_scheduler.ConstantLR(opt), lr_scheduler.StepLR(opt, 3, 0.9)]
    ),
]


class AllSchedulers(Script):
    """Has a layer and an optimizer for each scheduler."""

    def hidden_layers(self) -> list[nn.Module]:
        return [Residual() for _ in SCHEDULERS[2:]]

    def make_optimizers(self) -> list[optim.Optimizer]:
        return [optim.SGD(layer.parameters(), lr=0.05) for layer in self.module]

    def make_stateful(self) -> list[object]:
        return [make(optimizer) for make, optimizer in zip(SCHEDULERS, self.optimizers)]

    def update(self) -> None:
        super().update()
        for scheduler in self.stateful:
            if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
                scheduler.step(1.0)
            else:
                scheduler.step()


class MasterSGD(optim.Optimizer):
    """Keeps the weights in float32. PyTorch would load them in the dtype of the parameter."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self) -> None:
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            if not state:
                state.update(weights=parameter.float().clone(), steps=0)
            state["steps"] += 1
            state["weights"].sub_(parameter.grad.float(), alpha=self.param_groups[0]["lr"])
            self.move(parameter)

    def move(self, parameter: Tensor) -> None:
        parameter.copy_(self.state[parameter]["weights"])


class ScheduleFreeSGD(MasterSGD):
    """The parameter is a running mean of the optimizer's own weights."""

    def move(self, parameter: Tensor) -> None:
        state = self.state[parameter]
        parameter.lerp_(state["weights"], 1 / state["steps"])


class MasterWeights(Script):
    dtype = torch.bfloat16

    def make_optimizers(self) -> list[optim.Optimizer]:
        return [MasterSGD(self.module.parameters())]


class ScheduleFree(Script):
    def make_optimizers(self) -> list[optim.Optimizer]:
        return [ScheduleFreeSGD(self.module.parameters())]


class ShuffledAndResetOptimizer(Script):
    """Has its parameters in another order in each process, as from a set, and clears its state."""

    def make_optimizers(self) -> list[optim.Optimizer]:
        parameters = list(self.module.parameters())
        random.SystemRandom().shuffle(parameters)
        return [optim.AdamW(parameters, lr=0.01)]

    def step(self, step: int) -> None:
        super().step(step)
        if step == 7:
            self.optimizers[0].state.clear()
            self.optimizers[0].param_groups[0]["lr"] /= 2


class Observer(nn.Module):
    """Replaces one buffer and writes others through `.data`, as quantizers and codebooks do."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("high", torch.tensor(-torch.inf))
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.register_buffer("count", torch.tensor(0), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        self.high = torch.maximum(self.high, x.detach().max())
        self.mean.data.lerp_(x.detach().mean(0), 0.1)
        self.count += (x > 0).sum()
        return (x - self.mean) / (self.high + self.count / 1000)


class Buffers(Script):
    """Changes buffers in the forward pass, and later freezes those of BatchNorm."""

    def hidden_layers(self) -> list[nn.Module]:
        return [nn.BatchNorm1d(WIDTH), Observer(), nn.utils.spectral_norm(linear())]

    def step(self, step: int) -> None:
        if step == 6:
            self.module[1].eval()
        super().step(step)


class Tempered(nn.Module):
    def __init__(self, history: list[float]) -> None:
        super().__init__()
        self.history = history
        self.temperature = 1.0
        self.offset = np.zeros(1)
        self.window = collections.deque(maxlen=3)
        self.size, self.mask = 0, None

    def forward(self, x: Tensor) -> Tensor:
        if self.size < len(x):  # no checkpoint has this mask, so none may have its size
            self.size, self.mask = len(x), torch.ones(len(x), 1, requires_grad=True)
        self.window.append(x.detach().mean() / 10)
        shift = sum(self.window) + sum(self.history) + self.offset.item()
        return x * self.mask * self.temperature + shift


class Attributes(Script):
    """Changes plain attributes of modules. Two modules share one list."""

    def hidden_layers(self) -> list[nn.Module]:
        history = []
        return [Tempered(history), Tempered(history), nn.Dropout(0.2)]

    def step(self, step: int) -> None:
        super().step(step)
        self.module[1].temperature *= 0.95
        self.module[1].offset += 0.01
        self.module[2].history.append(0.01)
        self.module[3].p *= 0.9


class Permutation(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.order = nn.Parameter(torch.arange(WIDTH), requires_grad=False)

    def forward(self, x: Tensor) -> Tensor:
        return x[:, self.order]


class ShuffledFrozenParameter(Script):
    """Changes only the order of the elements of a frozen parameter."""

    modes = ("ddp", "diloco")  # FSDP2 shards only floating-point parameters

    def hidden_layers(self) -> list[nn.Module]:
        return [Permutation()]

    def step(self, step: int) -> None:
        if step == 2:
            order = self.module[1].order
            order.copy_(order.roll(1))
        super().step(step)


class Teacher(Script):
    """A frozen layer follows a trained layer."""

    def hidden_layers(self) -> list[nn.Module]:
        return [linear().requires_grad_(False)]

    def step(self, step: int) -> None:
        super().step(step)
        self.module[1].weight.lerp_(self.module[0].weight.detach(), 0.1)


class AveragedTeacher(Script):
    """An average of the model, outside of DDP, is a part of the target."""

    modes = ("ddp", "diloco")  # FSDP2 refuses deepcopy()

    def make_stateful(self) -> list[object]:
        self.average = optim.swa_utils.AveragedModel(self.module)
        return [self.average]

    def step(self, step: int) -> None:
        batch = self.batch()
        target = 1 + self.average(batch).detach() / 2
        (self.model(batch) - target).square().mean().backward()
        self.update()
        self.average.update_parameters(self.module)


class GradualUnfreezing(Script):
    """Adds a parameter group in the loop, and freezes a layer for a while."""

    find_unused_parameters = True

    def make_optimizers(self) -> list[optim.Optimizer]:
        return [optim.SGD(self.module[-1].parameters(), lr=0.05, momentum=0.5)]

    def step(self, step: int) -> None:
        if step == 2:
            self.optimizers[0].add_param_group({"params": self.module[0].parameters()})
        if step in (6, 9):
            self.module[0].requires_grad_(step == 9)
        super().step(step)


class Accumulation(Script):
    """Checkpoints become due between two optimizer steps, and wait for the next one."""

    def step(self, step: int) -> None:
        self.loss().backward()
        if step % 3 == 2:
            self.update()


class FlatGradients(Script):
    """The gradients are views of one tensor, which the script clips and clears."""

    modes = ("ddp", "diloco")  # FSDP2 owns the memory of gradients

    def __init__(self, mode: str) -> None:
        super().__init__(mode)
        sizes = [parameter.numel() for parameter in self.module.parameters()]
        self.flat = torch.zeros(sum(sizes))
        for parameter, view in zip(self.module.parameters(), self.flat.split(sizes)):
            parameter.grad = view.view_as(parameter)

    def update(self) -> None:
        self.flat.clamp_(-0.1, 0.1)
        self.optimizers[0].step()
        self.flat.zero_()


class Overflow(Script):
    """A GradScaler skips the steps in which the loss of one rank overflows."""

    def make_stateful(self) -> list[object]:
        self.scaler = torch.amp.GradScaler("cpu", growth_factor=1.7, growth_interval=3)
        return [self.scaler]

    def step(self, step: int) -> None:
        loss = self.loss()
        if self.rank == 1 and step in (2, 7):
            loss = loss * 1e38
        self.scaler.scale(loss).backward()
        self.scaler.step(self.optimizers[0])
        self.scaler.update()
        self.module.zero_grad()


class SharpnessAware(Script):
    """SAM: makes a second backward pass at other weights, and then puts the weights back."""

    def step(self, step: int) -> None:
        self.loss().backward()
        weights = copy.deepcopy(self.module.state_dict())
        with torch.no_grad():
            for parameter in self.module.parameters():
                parameter.add_(parameter.grad, alpha=0.05)
        self.module.zero_grad()
        self.loss().backward()
        self.module.load_state_dict(weights)
        self.update()


class Compiled(Script):
    """torch.compile() sees the forward pass, the backward pass and the optimizer."""

    modes = ("ddp", "diloco")

    def step(self, step: int) -> None:
        torch.compile(super().step, backend="eager")(0)


SCRIPTS = [*Script.__subclasses__(), AllOptimizersInBfloat16]
