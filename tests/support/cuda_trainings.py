"""The program of test_on_cuda.py, which `gradfold run` starts: cuda_trainings.py KIND KILLED_STEP.

KIND is a function of this file, or the path of a script. In the first attempt, the last rank dies
after KILLED_STEP steps of its optimizer, unless that number is 0. At the end, each rank writes a
hash of its weights to the file weights-RANK."""

import os
import runpy
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tensors import sha_of
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

STEPS = 8
CHECKPOINT_STEPS = 2


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 256), nn.Dropout(0.1), nn.GELU(), nn.Linear(256, 8))


def loss_of(model, inputs):
    return (model(inputs) - inputs.sin()).square().mean()


def own_gpu():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    return device


def train(model):
    """The inputs and the dropout come from the generator of the GPU."""
    import gradfold.torch

    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    torch.manual_seed(dist.get_rank())
    for _ in gradfold.torch.steps(STEPS, model, optimizer, every=CHECKPOINT_STEPS):
        optimizer.zero_grad()
        loss_of(model, torch.randn(16, 8, device="cuda")).backward()
        optimizer.step()
    return model


def ddp():
    device = own_gpu()
    dist.init_process_group("nccl", device_id=device)
    return train(nn.parallel.DistributedDataParallel(network().to(device)))


def ddp_without_name():
    device = own_gpu()
    dist.init_process_group()
    return train(nn.parallel.DistributedDataParallel(network().to(device)))


def sharded(mesh):
    from torch.distributed.fsdp import fully_shard

    model = network()
    for part in model[0], model:
        fully_shard(part, mesh=mesh)
    return model


def fsdp2():
    dist.init_process_group("nccl", device_id=own_gpu())
    return train(sharded(mesh=None))


def fsdp2_from_mesh():
    """init_device_mesh() chooses the GPU, and creates the default group without a name."""
    return train(sharded(dist.init_device_mesh("cuda", (int(os.environ["WORLD_SIZE"]),))))


def trainer():
    import transformers

    import gradfold.transformers

    arguments = transformers.TrainingArguments(
        "out",
        bf16=True,
        max_steps=STEPS,
        per_device_train_batch_size=2,
        learning_rate=0.01,
        save_strategy="no",
        disable_tqdm=True,
    )
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=64,
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=2,
        num_attention_heads=2,
        attention_dropout=0.1,
    )
    model = transformers.LlamaForCausalLM(config)
    samples = [{"input_ids": row, "labels": row} for row in torch.randint(64, (24, 8))]
    training = transformers.Trainer(model, arguments, train_dataset=samples)
    gradfold.transformers.resume(training, CHECKPOINT_STEPS)
    training.train()
    assert model.device.type == "cuda"
    return model


def lightning():
    import pytorch_lightning

    import gradfold.lightning

    class Module(pytorch_lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = network()

        def training_step(self, inputs, _):
            assert inputs.is_cuda
            return loss_of(self.model, inputs)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01)

    module = Module()
    pytorch_lightning.Trainer(
        accelerator="cuda",
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        precision="16-mixed",
        max_steps=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[gradfold.lightning.Resume(CHECKPOINT_STEPS)],
    ).fit(module, torch.utils.data.DataLoader(torch.randn(48, 8), 4, shuffle=True))
    return module


def die_after(killed_step):
    steps = 0

    def count(*_):
        nonlocal steps
        steps += 1
        if steps == killed_step:
            os.kill(os.getpid(), signal.SIGKILL)

    register_optimizer_step_post_hook(count)


def main(kind, killed_step):
    rank = int(os.environ["RANK"])
    is_last_rank = rank == int(os.environ["WORLD_SIZE"]) - 1
    if is_last_rank and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        die_after(int(killed_step))
    if kind.endswith(".py"):
        model = runpy.run_path(kind, run_name="__main__")["model"]
    else:
        model = globals()[kind]()
    weights = [
        weight.full_tensor() if hasattr(weight, "full_tensor") else weight
        for weight in model.parameters()
    ]
    assert all(weight.isfinite().all() for weight in weights)
    Path(f"weights-{rank}").write_text(sha_of(weights))


if __name__ == "__main__":
    main(*sys.argv[1:])
