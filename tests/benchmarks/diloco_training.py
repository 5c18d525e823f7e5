"""The training script of `diloco.py loss` and `diloco.py lora`: a byte-level transformer in DDP.

From scratch, the model learns Python's standard library. With LoRA, it then learns CMake's manual.
"""

import argparse
import glob
import json
import os
import random
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F

import gradfold.torch

WIDTH, LAYERS, HEADS, CONTEXT, VOCABULARY, LORA_RANK = 96, 3, 4, 64, 128, 8


def load_text(*patterns: str) -> tuple[torch.Tensor, ...]:
    """Returns the bytes for training and those for validation."""
    excluded = ("site-packages", "/test", "lib2to3", "idlelib")
    paths = sorted(path for pattern in patterns for path in glob.glob(pattern))
    paths = [path for path in paths if not any(word in path for word in excluded)]
    random.Random(0).shuffle(paths)
    data = bytearray(b"\n".join(Path(path).read_bytes() for path in paths))
    text = torch.frombuffer(data, dtype=torch.uint8).clamp(max=VOCABULARY - 1)
    return text.split(len(text) * 9 // 10)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.up = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.down = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.attention_norm, self.mlp_norm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        qkv = self.qkv(self.attention_norm(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(*qkv, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(F.gelu(self.up(self.mlp_norm(x))))


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.position = nn.Parameter(torch.randn(CONTEXT, WIDTH) * 0.02)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)))
        self.norm = nn.RMSNorm(WIDTH)
        self.output = nn.Linear(WIDTH, VOCABULARY, bias=False)
        nn.init.normal_(self.embedding.weight, std=0.02)
        nn.init.normal_(self.output.weight, std=0.02)
        for block in self.blocks:
            for layer in (block.qkv, block.up):
                nn.init.normal_(layer.weight, std=layer.in_features**-0.5)
            for layer in (block.out, block.down):
                nn.init.normal_(layer.weight, std=(2 * LAYERS * layer.in_features) ** -0.5)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.output(self.norm(self.blocks(self.embedding(tokens) + self.position)))


class Muon(torch.optim.Optimizer):
    """Muon in float32. torch.optim.Muon multiplies in bfloat16, which is slow on most CPUs."""

    @torch.no_grad()
    def step(self) -> None:
        (group,) = self.param_groups
        for weight in group["params"]:
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight))
            momentum.lerp_(weight.grad, 0.05)
            rows, columns = weight.shape
            x = weight.grad.lerp(momentum, 0.95)
            x = (x.T if rows > columns else x) / (x.norm() + 1e-7)
            for _ in range(5):  # Newton-Schulz iterations
                gram = x @ x.T
                x = 3.4445 * x + (-4.775 * gram + 2.0315 * gram @ gram) @ x
            rate = group["lr"] * max(1, rows / columns) ** 0.5
            weight.sub_(x.T if rows > columns else x, alpha=rate)


def loss_of(model: nn.Module, text: torch.Tensor, size: int, rng: torch.Generator) -> torch.Tensor:
    starts = torch.randint(len(text) - CONTEXT - 1, (size, 1), generator=rng)
    tokens = text[starts + torch.arange(CONTEXT + 1)].long()
    return F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def adamw(parameters: list[nn.Parameter], lr: float) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr, betas=(0.9, 0.95), weight_decay=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=["loss", "lora"])
    parser.add_argument("base_model", help="written after a training from scratch with batch 16")
    parser.add_argument("--batch-size", type=int, default=4)
    options = parser.parse_args()
    dist.init_process_group()
    torch.manual_seed(1)
    model = Transformer()
    if options.task == "lora":
        import peft

        steps = 500
        training, validation = load_text("/usr/share/cmake*/Help/*/*.rst")
        model.load_state_dict(torch.load(options.base_model))
        lora = peft.LoraConfig(r=LORA_RANK, target_modules=["qkv", "out", "up", "down"])
        peft.inject_adapter_in_model(lora, model)
        optimizers = [adamw([p for p in model.parameters() if p.requires_grad], 0.008)]
    else:
        steps, library = 1500, os.path.dirname(os.__file__)
        training, validation = load_text(f"{library}/*.py", f"{library}/*/*.py")
        matrices = [p for p in model.blocks.parameters() if p.dim() == 2]
        others = [p for p in model.parameters() if p not in set(matrices)]
        optimizers = [Muon(matrices, {"lr": 0.01}), adamw(others, 0.002)]

    def schedule(step: int) -> float:
        return min(1, 15 * (step + 1) / steps) * (1 - 0.9 * step / steps)

    schedulers = [torch.optim.lr_scheduler.LambdaLR(each, schedule) for each in optimizers]
    ddp = nn.parallel.DistributedDataParallel(model)
    rng = torch.Generator().manual_seed(dist.get_rank())
    for _ in range(steps):
        model.zero_grad()
        loss_of(ddp, training, options.batch_size, rng).backward()
        for optimizer, scheduler in zip(optimizers, schedulers):
            optimizer.step()
            scheduler.step()
    gradfold.torch.average_weights()

    if options.task == "loss" and options.batch_size == 16:
        torch.save(model.state_dict(), options.base_model)
    if dist.get_rank() == 0:
        with torch.no_grad():
            losses = [loss_of(model, validation, 64, rng.manual_seed(seed)) for seed in range(40)]
        print("result", json.dumps({"loss": torch.stack(losses).mean().item()}))


if __name__ == "__main__":
    main()
