"""DistributedOptimizer: an optimizer that uses the mean gradients of all workers."""

import contextlib
import functools
import sys
import weakref
import zlib
from typing import Any, Callable, Dict, Iterable, Iterator, List, Optional, Set, Tuple, cast

import torch

from .. import errors
from .._job import Part
from .._log import warn
from .._wire import chosen_wire
from ..distributed._private import after_backward, hooks_after_gradient, leaves_of, not_compiled
from ._accumulation import accumulates, ignores_step
from ._arrivals import Arrivals
from ._checks import Checks
from ._copies import has_streams
from ._draws import Draws
from ._exchange import Exchange
from ._generators import Drawn, seeded
from ._group import Group, everywhere
from ._joined import OneOrMore
from ._launcher import place_of, run_name
from ._local import choose_server
from ._model import Model, Slot, claim, put_mean
from ._run import PROCEDURE, Run
from ._servers import Servers
from ._shards import whole
from ._stop import main_thread
from ._training import Training
from ._wrapped import WrappedOptimizer, whole_weight

_LATE = 2**62  # a place in a step that is behind the beginning, however many exchanges were made
_after_backward = not_compiled(after_backward)


def _unhook(hooks: List[Tuple[Any, Any]], owner: int) -> None:
    for _, hook in hooks:
        hook.remove()
    main_thread.release(owner)


class DistributedOptimizer(WrappedOptimizer):
    """Wraps an optimizer, so that `backward()` replaces each gradient by its mean over all workers.
    The rest of the training loop does not change.

        opt = gradfold.torch.DistributedOptimizer(opt, model, "host:7433", job="digits")
        for step in opt.steps(1000):
            ...

    optimizer:    any optimizer of torch.optim for parameters of the model, or a list of several
    model:        must be the same on all workers. With DDP or FSDP2, all processes of the model
                  are one worker.
    address:      address of gradfoldd; by default $GRADFOLD_SERVER, or 127.0.0.1:7433. If no server
                  answers there and all workers are on this machine, the first worker starts one.
                  A list of servers shares each step: best is one on each machine
    rank, world_size: number of this worker, and of all workers; by default $GRADFOLD_RANK and
                  $GRADFOLD_WORLD_SIZE, or from torchrun, Slurm, Ray, SkyPilot or Kubeflow
    job:          a name that all workers use; by default $GRADFOLD_JOB, or from the launcher
    accumulate:   number of backward passes per step. Leave it at 1 if Accelerate or DDP's
                  no_sync() controls the accumulation.
    stateful:     schedulers, a GradScaler and other objects with state_dict() that a restarted
                  worker must load. All workers must update them, also an average of the weights.
    timeout:      seconds without progress that a worker waits for other workers
    bucket_bytes: small gradients are sent together, up to this size, if the server is on another
                  machine. They also leave a GPU together
    wire:         "exact", or fewer bits for each element of a gradient: "bf16", "int8" or "int4".
                  That is another training: compare its loss. By default $GRADFOLD_WIRE
    connect:      further options of gradfold.Client

    **Start.** All workers load the weights, the optimizer state and the schedulers of one worker:
    the one whose checkpoint has the most steps, or worker 0. Load checkpoints before you create the
    DistributedOptimizer. Frozen parameters are not sent, but compared.

    **If a worker fails,** start it again with the same command. The other workers wait and send it
    their state. If all workers fail, start all of them again: the server has a state of the last
    steps. If the program uses other weights during a step, as in SAM or binary networks, or if it
    has several gradfold optimizers, as for a GAN, it needs opt.steps().

    **The end.** After close(), after opt.steps(), or when all programs have ended after the same
    step, the next training begins anew. If a worker ends earlier than the others, or if gradfold
    refuses it, the others raise RuntimeError with the reason. After an exception of its program,
    they print the reason, and wait for its new start. An exception that the program catches, as
    Hydra does, counts as an end, unless it leaves a block `with opt:`. Of several trainings in a
    row under one job name, a restarted worker can join only the first.

    Copy the model, as a reference or for an average, before you create the optimizer. A restarted
    worker would otherwise copy the trained weights. To get equal copies, set the same seed on all
    workers before you build the model.

    **In each step,** gradients are sent during the backward pass, or after it through memory that a
    server on the same machine shares. When `backward()` returns, `.grad` holds the means. A mean is
    exact and rounded once, so that all workers get the same bits. Buffers that the forward pass
    changes, such as the averages of BatchNorm, are those of worker 0. With `accumulate=k`, the k-th
    pass sends the sum of k gradients: divide the loss by k.

    **Batches of different size.** Set `opt.weight = len(batch)` before `backward()`. Then `.grad`
    is the mean over all samples, if each loss is a mean over its batch.

    **Random numbers.** The program draws the numbers that it draws without gradfold. A restarted
    worker goes on with the generators of PyTorch, its devices, NumPy and Python. Without
    opt.steps(), set seeds before you create the optimizer. `torch.manual_seed(rank)` gives each
    worker its own data and dropout masks. Only within step(), all workers draw equal numbers of
    PyTorch, as stochastic rounding needs.

    **Data.** Choose it by the number that opt.steps() yields. `next(data)` would begin anew in a
    restarted worker, and so would other variables of the program, such as a hidden state. What the
    program changes in attributes of the model is sent: numbers, and lists, arrays and tensors up to
    1 MB.

    **Signals.** Until close(), PyTorch runs backward passes in the main thread, also those of a
    GPU. So SIGTERM and Ctrl-C work while `backward()` waits for another worker.

    **After an exception in `backward()`,** such as too little memory, call `zero_grad()` and take
    the next batch. The other workers wait meanwhile.

    If a parameter has no gradient on one worker, its gradient there counts as zero. If it has none
    on all workers, `.grad` does not change. Later steps overwrite the memory of `.grad`: use
    clone() to keep a gradient.

    Not supported: LBFGS, sparse gradients, checkpointing with use_reentrant=True, and collectives
    between workers. For these, write a DDP program and start it with `gradfold run`.
    """

    @not_compiled
    def __init__(self, optimizer: OneOrMore, model: torch.nn.Module,
                 address: Optional[str] = None, *,
                 rank: Optional[int] = None, world_size: Optional[int] = None,
                 job: Optional[str] = None, accumulate: int = 1, stateful: Iterable[Any] = (),
                 timeout: float = 300.0, bucket_bytes: int = 1 << 20, wire: Optional[str] = None,
                 **connect: Any):
        self.group = Group(model).add(self)
        rank, world_size, job = place_of(rank, world_size, job, self.group.size)
        if not self.group.agrees(rank):
            raise ValueError(f"the {self.group.size} processes of DDP or FSDP2 are one worker: "
                             "give all of them the number of their machine as the rank")
        super().__init__(optimizer, job)
        if accumulate < 1:
            raise ValueError(f"accumulate is {accumulate}, but must be at least 1")
        self._wire = chosen_wire(wire)
        claim(model, self)
        self.rank, self.world_size = rank, world_size
        # Accelerate counts the passes itself, and makes fewer at the end of an epoch.
        self._accumulate = 1 if hasattr(self._inner, "gradient_state") and \
            self._inner.gradient_state.num_steps == accumulate else accumulate
        self._weight = 1
        self._warned = False     # a warning has said that step() exchanges the gradients
        self._passes = 0         # backward passes since the last step
        self._pass: Any = None   # a weak reference to the callback of the current backward pass
        self._is_last_pass = False  # the current backward pass ends with an exchange
        self._is_local = False   # DDP has not averaged the last backward pass
        self._kept: Dict[int, torch.Tensor] = {}  # each .grad that the program has kept
        self._on_device = False  # the gradients of the last pass travel through `_arrivals`
        self._arrivals = Arrivals()
        self._averaged = False   # .grad holds the means of this step
        self._unused = False     # step() has not used the last means
        self._in_steps = False   # the program uses steps()
        self._has_state = False  # another worker made this step and sent its state
        self._model = Model(self.group, self._inner, world_size)
        self._training = Training(self._model, self._inner, stateful)
        self._checks = Checks(self._training, "worker")
        self._draws = Draws(self.group, Drawn(self._training.devices))
        self.group.lead(lambda: self._join(address, timeout, bucket_bytes, connect))
        self._loaded = self._model.versions() if self.round > 0 else []
        self._draws.begin()
        self._hooks = [self._watch_module(part) for part in self.group.sharded] or [
            self._watch(slot) for slot in self._model.slots]
        self._unhook = weakref.finalize(self, _unhook, self._hooks, id(self))
        main_thread.use(id(self))
        self.is_open = True

    def _join(self, address: Optional[str], timeout: float, bucket_bytes: int,
              connect: Dict[str, Any]) -> None:
        """Only the leader of the group has clients, an exchange and a run."""
        job, rank, world_size = self._job, self.rank, self.world_size
        connect = {"name": f"{job}/{rank}"[:200], **connect}
        address = choose_server(address, run_name(world_size) or job, world_size)
        self._servers = Servers(address, job, timeout, connect, stores=rank == 0)
        self._client = self._servers.client
        self._servers.check_list()
        servers = self._servers.ask(self._client.ping, part=Part(job)).servers
        self._exchange = Exchange(self._client, servers, rank, world_size, self._training,
                                  bucket_bytes, self._wire)
        self._servers.check_size(max(bucket.nbytes for bucket in self._exchange.buckets))
        self._ready: List[Set[int]] = [set() for _ in self._exchange.buckets]
        alike = (PROCEDURE, self._exchange.nodes_of_servers, bucket_bytes,
                 [(name, p.shape) for name, p in self._model.frozen.items()])
        self._run = Run(self._servers, rank, world_size, zlib.crc32(repr(alike).encode()),
                        self._training, self._exchange, self._draws)
        self._run.join()
        self._end = weakref.finalize(self, self._run.end_forgotten)
        if self.group.size > 1:  # all processes get the leader's state, with its seed
            self._training.load(self._training.state())

    @property
    def weight(self) -> int:
        """The number of samples of this worker in the current step, or another whole number: the
        weight of its gradients in the mean. It is 1 when a step begins. 0: they do not count."""
        return self._weight

    @weight.setter
    def weight(self, value: int) -> None:
        value = whole_weight(value)
        if value == self._weight:
            return
        if self._passes > 0 or self._pass is not None or self._averaged:
            raise RuntimeError("cannot set the weight now: set it once, before the first "
                               "backward() of a step")
        self._weight = value

    @property
    def _total_weight(self) -> int:
        return self.weight * self.group.size

    # -- During the backward pass -----------------------------------------------------------------

    def _watch(self, slot: Slot) -> Tuple[Any, Any]:
        """Calls _on_gradient() whenever a backward pass has updated the parameter's .grad. Before
        PyTorch 2.1, the hook is on the graph node that does the update. The node must be kept, and
        the hook is lost if the program moves the model to another device."""
        trained = slot.tensor.requires_grad  # False: frozen since an earlier step
        slot.tensor.requires_grad_(True)
        me = weakref.proxy(self)  # a strong reference would keep the optimizer for ever
        hook = not_compiled(lambda *_: me._on_gradient(slot))
        tensor, node = cast(Any, slot.tensor), None
        if hasattr(tensor, "register_post_accumulate_grad_hook"):
            handle = tensor.register_post_accumulate_grad_hook(hook)
        else:
            with torch.enable_grad():
                node = tensor.expand_as(tensor).grad_fn.next_functions[0][0]
            handle = node.register_hook(hook)
        tensor.requires_grad_(trained)
        return node, handle

    def _watch_module(self, part: torch.nn.Module) -> Tuple[Any, Any]:
        """Detects backward passes at the module's outputs: FSDP2's shards are not in the graph."""
        on_gradient: Any = weakref.WeakMethod(self._on_gradient)
        slot = self._model.slots[0]
        hook = not_compiled(lambda _: on_gradient()(slot))

        def watch(_module: Any, _inputs: Any, outputs: Any) -> None:
            for output in leaves_of(outputs) if on_gradient() else ():
                if isinstance(output, torch.Tensor) and output.requires_grad:
                    cast(Any, output).register_hook(hook)

        return None, part.register_forward_hook(not_compiled(watch))

    def _on_gradient(self, slot: Slot) -> None:
        if self._pass is None or self._pass() is None:
            self._begin_pass(slot)
        # DDP and FSDP2 change the gradients at the end of the pass.
        if not self._averaged and (self.group.wraps or not (
                self._on_device or slot.node in self._exchange.early)):
            return
        if self._averaged or self._on_device and slot.node in self._arrivals or \
                self._exchange.is_sent(bucket := self._exchange.bucket_of[slot.node]):
            raise RuntimeError(
                f"backward() changed the gradient of {slot.name} after it was sent. If N backward "
                "passes with the same weights add up to one gradient, use accumulate=N. If the "
                "weights change between them, as in SAM and FGM, call zero_grad() of this "
                "optimizer between them, and add the gradients yourself, if necessary. Checkpoints "
                "of activations need use_reentrant=False, or DDP under `gradfold run`")
        # A hook of the program may still change the gradient.
        if not self._is_last_pass or hooks_after_gradient(slot.tensor) > 1:
            return
        if self._exchange.shares_memory and not self._on_device:
            self._exchange.take(slot, kept=slot.node in self._kept)
            return
        self._ready[bucket].add(slot.node)
        complete = len(self._ready[bucket]) == len(self._exchange.buckets[bucket].slots)
        if self._on_device:
            self._arrivals.note(bucket, slot.tensor.device)
            if complete:
                self._arrivals.start(bucket, {
                    one.node: grad for one in self._exchange.buckets[bucket].slots
                    if (grad := one.tensor.grad) is not None})
            self._send_arrivals(waits=False)
            self._exchange.advance()
        elif complete and self._run.active:
            self._exchange.send(bucket, self._gradients(), self._total_weight)
        else:
            self._exchange.advance()

    def _send_arrivals(self, waits: bool) -> None:
        for bucket, tensors in self._arrivals.take(waits):
            if self._run.active:
                self._exchange.offer(bucket, tensors, self._total_weight)

    def _begin_pass(self, first: Slot) -> None:
        """Called at the first gradient of a pass. PyTorch deletes the callback of a failed pass."""
        if self._pass is not None:
            self._drop_gradients()
        if self._passes == 0 and not self._averaged:
            self._kept = self._gradients()
            if len(self._kept) == 1 < len(self._model.slots):
                self._kept.pop(first.node, None)  # this pass has made it
        self._on_device = has_streams(first.tensor.device)
        self._is_local = not self.group.averages
        self._is_last_pass = (self._passes >= self._accumulate - 1 and not self._is_local and
                              not accumulates())
        callback = self._on_backward_end
        self._pass = weakref.ref(callback)
        # The second callback comes after those of DDP and FSDP2.
        after_backward(functools.partial(_after_backward, callback))

    def _drop_gradients(self) -> None:
        """Forgets the gradients of a failed pass, also those that were sent."""
        if not self.group.leads:
            return
        for ready in self._ready:
            ready.clear()
        if self._on_device:
            self._arrivals = Arrivals()
        if self._exchange.started:
            self._run.leave()
        self._exchange.forget()

    @not_compiled
    def _on_backward_end(self) -> None:
        self._pass = None
        self._passes += 1
        if self._is_last_pass:
            self._send_arrivals(waits=True)
            self.synchronize()

    def _gradients(self) -> Dict[int, torch.Tensor]:
        return {slot.node: grad for slot in self._model.slots
                if (grad := slot.tensor.grad) is not None}

    @not_compiled
    @torch.no_grad()
    def synchronize(self) -> None:
        """Waits until `.grad` holds the means of this step. backward() and step() call this method.
        Call it to read `.grad` after fewer passes than `accumulate`."""
        if self._averaged:
            return
        if self._is_local and self._passes > 0 and self.group.size > 1:
            raise RuntimeError("DDP has not averaged the gradients of this machine: make the last "
                               "backward pass of each step outside of no_sync()")
        loaded, self._loaded = self._loaded, []
        with self._refusals():
            self._model.check()
            if loaded and loaded != self._model.versions():
                raise RuntimeError(
                    f"the program has changed the weights after it joined job '{self._job}' in "
                    f"step {self.round}: load or initialize weights, and call train() of a "
                    "schedule-free optimizer, before you create the DistributedOptimizer")
        if loaded and self.group.leads:
            advice = "next(data) and hidden states begin anew: choose data by the number of the " \
                "step" if self._in_steps else "Does the loop of the program begin there, too? " \
                "opt.steps() does, and also undoes seeds that were set since"
            warn(f"worker {self.rank} continues job '{self._job}' in step {self.round}. {advice}")
        [checks] = self._training.before_exchange(self._checks.row())
        if not self.group.agrees(self._total_weight):
            raise RuntimeError("DDP and FSDP2 give all processes of a machine the same weight: set "
                               "the same opt.weight in all of them")
        for slot in self._model.slots if self._total_weight == 0 else ():
            slot.tensor.grad = self._kept.get(slot.node)
        gradients = whole(self._gradients()) if self.group.sharded else self._gradients()
        self._note_generators(is_exchange=True)
        self._has_state = not self.group.lead(lambda: self._average(gradients, checks))
        self._averaged = self._unused = True

    @contextlib.contextmanager
    def _refusals(self) -> Iterator[None]:
        """The other workers learn of an error in the block."""
        try:
            yield
        except (RuntimeError, TypeError, ValueError) as error:
            if self.group.leads:
                self._run.refuse(error)
            raise

    def _average(self, gradients: Dict[int, torch.Tensor], checks: List[int]) -> bool:
        """Returns False if another worker has made this step, and has sent its state."""
        if self._on_device:
            gradients.update(self._arrivals.finish(gradients))
        try:
            results = self._run.exchange(gradients, self._total_weight, checks,
                                         self._scalars.take())
        except errors.NonFinite as error:
            raise errors.NonFinite(
                f"{error}. The loss has diverged, or a GradScaler is in use, which must be passed "
                "as stateful=[scaler]") from error
        if results is None:
            return False
        with self._refusals():
            self._checks.compare(results.table, checks, self._job)
        gradients.clear()  # so that each mean can have the memory of a gradient
        for bucket in self._exchange.buckets:
            self._put_means([(s.node, self._exchange.means.get(s.node), results.weights[s.node])
                             for s in bucket.slots], results.weight)
        if self.group.size > 1:
            self._put_buffers(self._training.buffers.moving())
        return True

    @everywhere
    def _put_means(self, means: List[Any], total_weight: int) -> None:
        for node, mean, weight in means:
            parameter = self._model.slots[node].tensor
            put_mean(parameter, mean, weight, total_weight,
                     parameter.grad if self.group.wraps else self._kept.get(node))

    @everywhere
    def _put_buffers(self, buffers: Dict[str, torch.Tensor]) -> None:
        self._training.buffers.load(buffers)

    # -- As an optimizer --------------------------------------------------------------------------

    @not_compiled
    def step(self, closure: Optional[Callable[[], Any]] = None) -> Any:
        """Updates the parameters with the mean gradients. A closure, which computes the gradients
        and returns the loss, is called once. Returns its loss."""
        if ignores_step(self._inner):
            return None
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if not self._averaged and self._passes == 0 and self._gradients():
            raise RuntimeError("there are gradients that were not sent: if the program sets .grad "
                               "itself, it must call synchronize() before step(). Convert the "
                               "model, as with double(), before you create the optimizer")
        if not self._averaged and not self._warned:
            self._warned = True
            warn("step() has to exchange the gradients, because backward() did not. If the program "
                 "clips or logs gradients before step(), it must call synchronize() before that")
        if not self._averaged:
            self.synchronize()
        if not self._has_state:
            with contextlib.nullcontext() if self.world_size == self.group.size == 1 else seeded(
                    self._training.seed + self.round, self._training.devices(), everything=False):
                self._inner.step()
            self.round += 1
        self._unused, loaded = False, self._has_state
        self._next_round()
        self._training.after_step(loaded)
        self._begin_step()
        return loss

    @not_compiled
    def zero_grad(self, *arguments: Any, **keywords: Any) -> None:
        """Clears the gradients. Means that no step() has used are dropped."""
        if ignores_step(self._inner):
            return
        if self._averaged:
            self._next_round()
            self._begin_step()
        else:
            self._start_round()
        self._inner.zero_grad(*arguments, **keywords)

    @not_compiled
    def steps(self, total: int) -> Iterator[int]:
        """Yields the number of each step until the training has made `total` steps. A restarted
        worker continues with the step of the others. A worker that drops a batch repeats the step
        with the next batch. A step that all workers skip, as with a GradScaler, counts."""
        self._in_steps = True
        if self.round >= total:
            warn(f"steps({total}) yields nothing, because this training has made {self.round} "
                 "steps already. In a loop over epochs, this is right for epochs that are over, if "
                 "it has opt.steps((epoch + 1) * n)")
        while self.round < total:
            self._draws.resume()
            self._note_generators(begins_step=True)
            step = self.round
            yield from self._one_step()
            if self._unused and self.round == step:
                self.round += 1
            self._unused = False
        if self.group.leads:
            self._run.forget()

    def _begin_step(self) -> None:
        """Without steps(), a step begins when the means of the last one are used or dropped."""
        if not self._in_step:
            self._note_generators()

    def _note_generators(self, begins_step: bool = False, is_exchange: bool = False) -> None:
        """begins_step: of steps(), whose step a restarted worker repeats with all its exchanges"""
        step, place = self._run.moment if self.group.leads else (0, 0)
        place = 0 if begins_step else _LATE if self._in_step else place + is_exchange
        self._draws.note((step, place), begins_step or self.group.leads and self._run.in_steps,
                         is_exchange)

    def _next_round(self) -> None:
        if not self._has_state and self.group.leads:
            self._run.next_round()
        self._start_round()

    def _start_round(self) -> None:
        self._passes, self._pass, self._weight = 0, None, 1
        self._averaged = self._has_state = False
        self._drop_gradients()

    def __repr__(self) -> str:
        return (f"DistributedOptimizer(job={self._job!r}, rank={self.rank}, "
                f"world_size={self.world_size}, {self._inner!r})")

    @not_compiled
    def close(self, complete: bool = True) -> None:
        """Leaves the training. complete: the training is at its end, and the next one under this
        name begins anew; False: it can be continued."""
        if not self.is_open:
            return
        self.is_open = False
        self._unhook()
        if not self.group.leads:
            return
        self._end.detach()
        self._run.close(complete, sys.exc_info()[1])
        self._servers.close()
