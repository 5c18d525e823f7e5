"""The program of test_torchrun.py: torchrun_trainings.py KIND DEVICE KILLED_STEP.

KIND is a function of this file. Once, the last rank dies before KILLED_STEP, unless that is 0. At
the end, each rank writes a hash of its weights to the file weights-RANK."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tensors import sha_of
from torch import nn

STEPS = 8
CHECKPOINT_STEP = 3
KIND, DEVICE, KILLED_STEP = sys.argv[1], sys.argv[2], int(sys.argv[3])
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 256), nn.Dropout(0.1), nn.GELU(), nn.Linear(256, 8))


def loss_of(model, inputs):
    return (model(inputs) - inputs.sin()).square().mean()


def begin():
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("gradfold")


def train(model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    checkpoint, first_step = Path(f"checkpoint-{RANK}"), 0
    if checkpoint.exists():
        for target, state in zip((model, optimizer), torch.load(checkpoint, weights_only=False)):
            target.load_state_dict(state)
        first_step = CHECKPOINT_STEP
        Path("resumed").touch()
    for step in range(first_step, STEPS):
        if first_step == 0 and step == CHECKPOINT_STEP:
            torch.save((model.state_dict(), optimizer.state_dict()), checkpoint)
        if first_step == 0 and 0 < step == KILLED_STEP and RANK == WORLD_SIZE - 1:
            os.kill(os.getpid(), signal.SIGKILL)
        torch.manual_seed(step * WORLD_SIZE + RANK)
        optimizer.zero_grad()
        loss_of(model, torch.randn(16, 8, device=DEVICE)).backward()
        optimizer.step()
    return model


def ddp():
    begin()
    return train(nn.parallel.DistributedDataParallel(network().to(DEVICE)))


def fsdp2(shape=(WORLD_SIZE,), names=None):
    from torch.distributed.fsdp import fully_shard

    begin()
    model, mesh = network(), dist.init_device_mesh(DEVICE, shape, mesh_dim_names=names)
    for part in model[0], model:
        fully_shard(part, mesh=mesh)
    return train(model)


def hsdp():
    """The groups within a machine must not read their keys of the first attempt."""
    return fsdp2((2, WORLD_SIZE // 2), ("replicate", "shard"))


def trainer():
    import transformers

    begin()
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
    training.train()
    assert model.device.type == "cuda"
    return model


def lightning():
    import pytorch_lightning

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
        strategy=pytorch_lightning.strategies.DDPStrategy(process_group_backend="gradfold"),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        precision="16-mixed",
        max_steps=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(module, torch.utils.data.DataLoader(torch.randn(48, 8), 4, shuffle=True))
    return module


def main():
    model = globals()[KIND]()
    weights = [
        weight.full_tensor() if hasattr(weight, "full_tensor") else weight
        for weight in model.parameters()
    ]
    assert all(weight.isfinite().all() for weight in weights)
    Path(f"weights-{RANK}").write_text(sha_of(weights))


if __name__ == "__main__":
    main()
