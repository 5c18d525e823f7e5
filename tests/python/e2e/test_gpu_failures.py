"""A GPU that fails, that is gone after a restart, or that the training has nearly filled."""

import functools
import gc
import os
import signal

import fakecuda
import gpus
import pytest
import ranks
import stores
from gpus import DEVICE, torch
from tensors import batch, sha_of
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

import gradfold.torch

dist, nn = torch.distributed, torch.nn


def status_of_fork(body):
    """A fork that hangs ends with SIGALRM."""
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    status = 1
    try:
        signal.alarm(int(ranks.SECONDS / 2))
        status = body()
    finally:
        os._exit(status)


def fail_at(moment):
    """All CUDA calls fail from one call of a step on. For None, returns the calls of a step."""
    dist.init_process_group("gradfold", store=dist.HashStore(), rank=0, world_size=1)
    model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8, bias=False, device=DEVICE))

    def step():
        with fakecuda.counting() as count:
            loss = model(torch.ones(8, device=DEVICE)).sum()
            loss.backward()
            dist.all_reduce(loss.detach())
            loss.item()
        return count.calls

    calls = [step() for _ in range(3)][-1]
    if moment is None:
        return min(calls, 255)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    fakecuda.fault(after=moment)
    while True:
        step()


def hanging_moments(stride):
    calls = status_of_fork(functools.partial(fail_at, None))
    assert calls > 20
    moments = range(0, calls, stride)
    return [m for m in moments if status_of_fork(functools.partial(fail_at, m)) == -signal.SIGALRM]


@pytest.mark.slow
@pytest.mark.parametrize(
    "stride, variables",
    [
        (5, {}),
        pytest.param(1, {}, marks=pytest.mark.exhaustive),
        pytest.param(1, {"FAKECUDA_ALL_FAIL": "1"}, marks=pytest.mark.exhaustive),
    ],
)
def test_a_fault_in_a_kernel_ends_the_worker_at_any_moment(address, name, stride, variables):
    variables = {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": name, **variables}
    assert gpus.call(hanging_moments, stride, **variables) == []


def collect_in_a_fork(_):
    model = fully_shard(nn.Linear(8, 8, device=DEVICE))
    model(batch(0, 0, DEVICE)).sum().backward()
    gc.disable()
    del model
    return status_of_fork(lambda: gc.collect() * 0)


def test_a_forked_loader_can_collect_a_dropped_model(address, name):
    assert gpus.run(collect_in_a_fork, [1, 1], address, name) == [0, 0]


class Average:
    """An EMA that keeps the tensors that it loads, or copies them into its own."""

    def __init__(self, model, keeps):
        self.tensors, self._keeps = [p.detach().clone() for p in model.parameters()], keeps

    def state_dict(self):
        return {"tensors": self.tensors}

    def load_state_dict(self, state):
        if self._keeps:
            self.tensors = state["tensors"]
        else:
            for own, loaded in zip(self.tensors, state["tensors"]):
                own.copy_(loaded)


class HalfMomentum(torch.optim.Optimizer):
    """Its state has half the bytes of the parameters."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            for key in "abcd":
                if key not in state:
                    state[key] = torch.zeros_like(parameter, dtype=torch.bfloat16)
                parameter.sub_(state[key].add_(parameter.grad), alpha=1e-4)


def peak_bytes(kind, last_step, _):
    """Returns the peak of GPU memory up to `last_step`, where the process leaves the loop."""
    stores.use(os.environ["GRADFOLD_JOB"])
    model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(32)))
    if "fsdp2" in kind:
        options = {"offload_policy": CPUOffloadPolicy()} if "offload" in kind else {}
        for part in (*model, model):
            fully_shard(part, **options)
    else:
        model.to(DEVICE)
    model[:-1].requires_grad_("frozen" not in kind)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = HalfMomentum(trained) if kind == "half" else torch.optim.AdamW(trained, fused=True)
    average = Average(model, "keeps" in kind) if "average" in kind else None
    for step in gradfold.torch.steps(9, model, optimizer, average, every=2):
        if step == last_step:
            break
        model(batch(step, 0, DEVICE, width=256)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert average is None or all(tensor.is_cuda for tensor in average.tensors)
    return torch.cuda.max_memory_allocated()


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["fsdp2", "fsdp2 offload", "half", "average", "average keeps"], ids=str
)
def test_a_resume_needs_no_more_memory_of_the_gpu_than_the_training(address, name, kind):
    first, resumed = (
        gpus.run(functools.partial(peak_bytes, kind, last_step), [1, 1], address, name)[0]
        for last_step in (3, 5)
    )
    assert resumed <= first + (256 << 10)


def test_an_object_gets_its_state_on_the_host_if_the_gpu_is_full(address, name):
    """The frozen model and its average take 16 MiB."""
    for last_step in (3, 5):
        body = functools.partial(peak_bytes, "frozen average", last_step)
        gpus.run(body, [1], address, name, FAKECUDA_MEGABYTES="23")


def with_bucket_views(last_step, _):
    stores.use(os.environ["GRADFOLD_JOB"])
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(32))).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(layers, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for step in gradfold.torch.steps(9, model, optimizer, every=2):
        optimizer.zero_grad()
        model(batch(step, 0, DEVICE, width=256)).square().mean().backward()
        optimizer.step()
        if step == last_step:
            return sha_of(model.parameters()), ranks.said


def test_a_full_gpu_resumes_although_ddp_has_kept_the_gradients_in_its_buckets(address, name):
    """Weights, buckets and the optimizer's state take 32 MiB, and gradients 8 more."""
    body = functools.partial(with_bucket_views, 3)
    settings = {"FAKECUDA_MEGABYTES": "48"}
    [(first, _)], [(resumed, said)] = (gpus.run(body, [1], address, name, **settings) for _ in "ab")
    assert resumed == first and "no memory for the gradients" in said[0]


def resume_on(device, _):
    stores.use(os.environ["GRADFOLD_JOB"])
    model = nn.Linear(4, 4, device=device)
    return list(gradfold.torch.steps(2, model))


def test_a_checkpoint_of_a_gpu_is_not_resumed_on_the_cpu_unasked(address, name):
    gpus.run(functools.partial(resume_on, DEVICE), [1], address, name)
    on_cpu = functools.partial(ranks.run, functools.partial(resume_on, "cpu"), [1], address, name)
    with pytest.raises(AssertionError, match="cannot train on host0: PyTorch finds no GPU there"):
        on_cpu(CUDA_VISIBLE_DEVICES="9")
    assert on_cpu(CUDA_VISIBLE_DEVICES="") == [[1]]
