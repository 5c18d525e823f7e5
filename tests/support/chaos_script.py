"""The training script of the chaos test: chaos_script.py ddp|fsdp2|trainer STEPS

Each rank appends a line with the hash of its weights after each step. All wait at the step that the
file "limit" names, so that the training outlasts the faults.
"""

import datetime
import os
import random
import sys
import time
import zlib
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

import gradfold.torch

SHARED = Path(os.environ["HELD_FOLDER"])
TIMEOUT_SECONDS = 45  # after which a hung worker counts as failed


def after_step(step, model):
    tensors = [t.to_local() if hasattr(t, "to_local") else t for t in model.state_dict().values()]
    weights = zlib.crc32(b"".join(tensor.numpy().tobytes() for tensor in tensors))
    with open(SHARED / "steps", "a") as file:
        file.write(f"{os.environ['GRADFOLD_ATTEMPT_ID']} {dist.get_rank()} {step} {weights}\n")
    while step >= int((SHARED / "limit").read_text() or 0):
        time.sleep(0.05)


def own_loop(kind, total):
    torch.manual_seed(0)
    width = 640 if kind == "fsdp2" else 200  # the shards must be too large for all machines
    layers = nn.Linear(8, width), nn.BatchNorm1d(width), nn.Dropout(), nn.Linear(width, width)
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(nn.Sequential(*layers))
    else:
        model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.99)
    for set_seed in (torch.manual_seed, random.seed, np.random.seed):
        set_seed(dist.get_rank())
    for step in gradfold.torch.steps(total, model, optimizer, scheduler, every=1):
        inputs = torch.randn(8, 8) * random.random() + np.random.rand()
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :1].sin()).square().mean().backward()
        optimizer.step()
        scheduler.step()
        after_step(step, model)


def with_trainer(total):
    import transformers

    import gradfold.transformers

    class Recorder(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            after_step(state.global_step - 1, model)

    torch.manual_seed(0)
    # Gradients of over 64 KiB use all servers, so that each killed server causes a restart.
    config = transformers.GPT2Config(vocab_size=64, n_positions=8, n_embd=64, n_layer=1, n_head=2)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (400, 8))]
    args = transformers.TrainingArguments(
        "out", use_cpu=True, max_steps=total, save_strategy="no", disable_tqdm=True
    )
    model = transformers.GPT2LMHeadModel(config)
    trainer = transformers.Trainer(model, args, train_dataset=data, callbacks=[Recorder])
    gradfold.transformers.resume(trainer, every=1)
    trainer.train()


if __name__ == "__main__":
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=TIMEOUT_SECONDS))
    if sys.argv[1] == "trainer":
        with_trainer(int(sys.argv[2]))
    else:
        own_loop(sys.argv[1], int(sys.argv[2]))
