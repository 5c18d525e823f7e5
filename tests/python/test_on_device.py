"""Trainings on the simulated accelerator end with the bits of the same trainings on the CPU.

A row of the table names a training and its options. The simulator runs work as late as it may, so a
missing wait for a stream changes the bits.
"""

import contextlib
import functools

import pytest
import simulated
from simulated import DEVICE, batch, die, sha_of, torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from gradfold.distributed._work import Work
from gradfold.torch._copies import Copy

nn, optim, dist = torch.nn, torch.optim, torch.distributed
OPTIMIZERS = "SGD Adam NAdam RAdam Adamax ASGD Adagrad Adadelta RMSprop Rprop Adafactor".split()
WORDS = {"bf16": ("dtype", torch.bfloat16), "f64": ("dtype", torch.float64),
         "accumulate": ("accumulate", 3), "fragments": ("fragments", 3),
         **{name: ("wire", name) for name in ("int4", "int8", "f32")},
         **{name: ("optimizer", name) for name in OPTIMIZERS}}
# Mistakes that a row can make on purpose: the method that then does nothing
MISTAKES = {"no_stream_waits": (Copy, "precede"), "no_host_waits": (Copy, "wait"),
            "no_caller_waits": (Work, "_show_outputs")}


def build(device, o):
    # MPS has no float64. PyTorch's GradScaler needs it, and so does DiLoCo with FSDP2.
    torch.simgpu.refuse_float64(o.get("dtype") != torch.float64 and not {"scaler", "fsdp2"} & {*o})
    torch.manual_seed(0)
    middle = [nn.Unflatten(1, (4, 7, 7)), nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4),
              nn.Flatten()]
    model = nn.Sequential(nn.Linear(8, 196), *middle * ("buffers" in o), nn.GELU(),
                          nn.Linear(196, 196), nn.LayerNorm(196), nn.Linear(196, 8))
    model[0].requires_grad_("frozen" not in o)
    model.to(device, o.get("dtype"))
    if "channels_last" in o:
        model.to(memory_format=torch.channels_last)
    if "default_device" in o:
        torch.set_default_device(device)
    lr = torch.tensor(0.01, device=device) if "tensor_lr" in o else 0.01
    return model, getattr(optim, o.get("optimizer", "AdamW"))(
        [p for p in model.parameters() if p.requires_grad], lr,
        **{"fused" if "fused" in o else "foreach": True})


def loss_of(model, step, part, device, o):
    if step >= 2:  # before, DDP exchanges sizes, and wrong ones would end in a timeout
        for mistake in MISTAKES.keys() & o.keys():
            setattr(*MISTAKES[mistake], lambda _: None)
    x = batch(step, part, device).to(o.get("dtype", torch.float32))
    return (model(x) - x.sin()).square().mean()


@contextlib.contextmanager
def in_stream(device, o):
    """With the option "stream", the block works in a new stream. The host does not wait."""
    if "stream" not in o or device == "cpu":
        yield
        return
    torch.autograd.graph.set_warn_on_accumulate_grad_stream_mismatch(False)
    usual, stream = torch.accelerator.current_stream(), torch.Stream(device)
    stream.wait_stream(usual)
    with stream:
        yield
    usual.wait_stream(stream)


def hash_of(model):
    return sha_of(value.full_tensor() if hasattr(value, "full_tensor") else value
                  for value in model.state_dict().values())


def distributed(rank, dies, device, address, job, o):
    model, opt = build(device, o)
    schedule = optim.lr_scheduler.StepLR(opt, 2, 0.9)
    scaler = torch.amp.GradScaler(device, growth_interval=2, enabled="scaler" in o)
    path = o["folder"] / device
    if "checkpoint" in o and (found := gradfold.torch.load_checkpoint(path, model, opt)):
        schedule.load_state_dict(found["schedule"])
    passes = o.get("accumulate", 1)
    opt = gradfold.torch.DistributedOptimizer(
        opt, model, address, job=job, rank=rank, world_size=2, accumulate=passes,
        stateful=[schedule, scaler], shared_memory="tcp" not in o, bucket_bytes=4096,
        wire=o.get("wire"))
    for step in opt.steps(o.get("steps", 8)):
        if dies and step == 4:
            die()
        opt.zero_grad(set_to_none="keep" not in o)
        opt.weight = 1 + rank * ("weights" in o)
        with in_stream(device, o):
            for i in range(passes):
                loss = loss_of(model, step, 2 * i + rank, device, o)
                overflows = "scaler" in o and (step, rank) == (2, 1)
                scaler.scale(loss * 1e38 if overflows else loss).backward()
        if "clip" in o:
            scaler.unscale_(opt)
            nn.utils.clip_grad_norm_(model.parameters(), 0.1, foreach=True)
        scaler.step(opt)
        scaler.update()
        schedule.step()
    if "checkpoint" in o:
        gradfold.torch.save_checkpoint(path, model, opt, schedule=schedule.state_dict())
    return hash_of(model)


def elastic(rank, dies, device, address, job, o):
    model, opt = build(device, o)
    opt = gradfold.torch.ElasticOptimizer(opt, model, address, job=job, micro_batches=3, patience=1,
                                          state_every=2, shared_memory="tcp" not in o)
    for step in opt.steps(8):
        if dies and step >= 3:
            die()
        with in_stream(device, o):
            for j in opt.mine():
                loss_of(model, step, j, device, o).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1, foreach=True)
        opt.step()
    if dies:  # the other process has made all steps alone
        die()
    return hash_of(model)


def step_of(model, opt, step, rank, device, o):
    opt.zero_grad()
    with in_stream(device, o):
        loss_of(model, step, rank, device, o).backward()
    opt.step()


def diloco(rank, dies, device, address, job, o):
    model, opt = build(device, o)
    with gradfold.torch.DiLoCo(opt, model, address, job=job, rounds=3, sync_every=3, min_workers=2,
                               overlap="overlap" in o, wire=o.get("wire", "bf16"),
                               fragments=o.get("fragments", 1),
                               shared_memory="tcp" not in o) as outer:
        while not outer.done:
            step_of(model, opt, outer.steps, rank, device, o)
    return hash_of(model)


def parallel(device, o):
    model, _ = build(device, o)
    if "fsdp2" in o:
        mesh = init_device_mesh(device, (2,))
        for part in model[0], model[-3], model:
            fully_shard(part, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.005,
                                                    gradient_as_bucket_view="view" in o)
    if "hook" in o:
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
        model.register_comm_hook(None, fp16_compress_hook)
    return model, optim.AdamW(model.parameters(), 0.01, foreach=True)


def group(rank, dies, device, address, job, o):
    """Two processes of DDP or FSDP2 are one worker."""
    dist.init_process_group(f"cpu:gloo,{DEVICE}:gloo", f"file://{o['folder']}/{job}", rank=rank,
                            world_size=2)
    model, opt = parallel(device, o)
    if "wire" in o:
        with gradfold.torch.DiLoCo(opt, model, address, job=job, rounds=2, sync_every=3, grace=0.2,
                                   overlap=False, wire=o["wire"], fragments=2) as outer:
            while not outer.done:
                step_of(model, opt, outer.steps, rank, device, o)
    else:
        opt = gradfold.torch.DistributedOptimizer(opt, model, address, job=job, rank=0,
                                                  world_size=1)
        for step in opt.steps(6):
            step_of(model, opt, step, rank, device, o)
    return hash_of(model)


def backend(device, o, rank):
    model, opt = parallel(device, o)
    for step in range(6):
        step_of(model, opt, step, rank, device, o)
    for buffer in model.buffers():  # as DDP does before the next step
        dist.broadcast(buffer, 0)
    return hash_of(model)


def hashes(row, device, address, name, folder):
    """The hashes of the two trained models."""
    kind, *words = row.split()
    o = {**dict(WORDS.get(word, (word, True)) for word in words), "folder": folder}
    body, job = globals()[kind], f"{name}-{device}"
    if body is backend:
        return simulated.with_backend(functools.partial(backend, device, o),
                                      [2] if "local" in o else [1, 1], address, job,
                                      GRADFOLD_WIRE=o.get("wire", "exact"))
    if "restart" in o:
        return simulated.with_restart(body, device, address, job, o)
    if "checkpoint" in o:
        simulated.together(body, 2, False, device, address, f"{job}-before", {**o, "steps": 4})
    return simulated.together(body, 2, False, device, address, job, o)


SAMPLE = ["distributed buffers clip stream", "distributed tcp accumulate keep",
          "elastic buffers stream", "backend buffers stream", "backend fsdp2"]
OTHERS = [
    *(f"distributed {words}{more}" for more in ("", " tcp") for words in (
        "plain", "bf16 clip", "scaler clip", "weights frozen", "restart", "checkpoint",
        "buffers channels_last fused restart")),
    *(f"distributed {words}" for words in (
        "accumulate keep", "tcp clip stream", "int8", "f64", "scaler restart", "bf16 restart",
        "default_device restart", "tensor_lr fused restart",
        *(f"{name} restart" for name in OPTIMIZERS))),
    *(f"elastic {words}" for words in (
        "plain", "tcp bf16", "buffers channels_last restart", "default_device frozen")),
    *(f"diloco {words}" for words in (
        "f32", "int4 fragments stream", "int8 tcp frozen", "bf16 int4 fragments", "default_device",
        "overlap int4 fragments")),
    *(f"group {words}" for words in ("ddp buffers", "ddp int4", "fsdp2", "fsdp2 int4")),
    *(f"backend {words}" for words in (
        "plain", "local buffers channels_last", "view bf16 frozen", "hook", "default_device",
        "int8", "fsdp2 local stream"))]


@pytest.mark.parametrize("row", [
    *SAMPLE, *(pytest.param(row, marks=pytest.mark.training) for row in OTHERS)])
def test_the_device_gives_the_bits_of_the_cpu(row, address, name, tmp_path):
    found = hashes(row, DEVICE, address, name, tmp_path)
    if "overlap" not in row:  # with overlap, the result depends on the timing
        found += hashes(row, "cpu", address, name, tmp_path)
    assert len(set(found)) == 1, found


@pytest.mark.training
@pytest.mark.parametrize("row", [
    *(f"{kind} {mistake}" for kind in ("distributed", "distributed tcp", "elastic", "backend")
      for mistake in ("no_stream_waits", "no_host_waits")), "backend fsdp2 no_caller_waits"])
def test_a_missing_wait_is_noticed(row, address, name, tmp_path):
    right = hashes(row, "cpu", address, name, tmp_path)
    try:
        assert hashes(row, DEVICE, address, name, tmp_path) == right
    except AssertionError:  # other bits, or gradfold has refused NaN
        return
    pytest.fail("the training has ended with the right bits")
