#!/usr/bin/env python3
"""Simulates DiLoCo in one process, to compare outer steps and ways of exchanging. Needs PyTorch 2.

usage: outer_step.py [NAME=VALUE[,VALUE...]]...

Four machines train a transformer of 0.12 million parameters on Python's standard library. Prints
the loss on other text for each combination of the values. A run takes half a minute. The names are
in DEFAULTS, and outer_step.txt has results.
"""

import itertools
import os
import pathlib
import random
import sys
import types

import torch
from torch.nn.functional import (cross_entropy, embedding, gelu, pad, rms_norm,
                                 scaled_dot_product_attention)

DEFAULTS = {
    "inner": "muon",      # or adamw
    "speeds": "1:1:1:1",  # of the machines, the fastest first
    "steps": 1500,        # of a machine with the mean speed
    "sync_every": 50, "fragments": 1, "wire": "int4", "outer_lr": 1.0, "outer_momentum": 0.5,
    "delay": 0,           # steps from a push to its result, as with overlap=True
    "plain_first": 0,     # rounds without momentum at the beginning
    "plain_last": 0,      # rounds without momentum at the end
    "heloco": 0,          # 1: each machine corrects its change as in arXiv 2606.00271
    "seed": 1}
WIDTH, LAYERS, HEADS, CONTEXT, BATCH, CHARACTERS = 64, 2, 4, 32, 4, 128
MATRICES = {"qkv": (1, 3), "out": (1, 1), "up": (1, 4), "down": (4, 1)}  # in units of WIDTH
BLOCKS = {"int4": (128, 7), "int8": (2048, 127)}  # elements of a block, the largest code


def load_text():
    """Returns the text for the training, and other text."""
    files = sorted(pathlib.Path(os.__file__).parent.glob("*.py"))
    random.Random(0).shuffle(files)
    text = bytearray(b"".join(path.read_bytes() for path in files))
    return torch.frombuffer(text, dtype=torch.uint8).clamp(max=127).split(len(text) * 9 // 10)


def first_weights():
    weights = {"characters": torch.randn(CHARACTERS, WIDTH) / 50,
               "places": torch.randn(CONTEXT, WIDTH) / 50,
               "head": torch.randn(WIDTH, CHARACTERS) / 50}
    for layer, (name, (rows, columns)) in itertools.product(range(LAYERS), MATRICES.items()):
        weights[layer, name] = torch.randn(rows * WIDTH, columns * WIDTH) / (
            rows * WIDTH * (1 if columns > 1 else 2 * LAYERS)) ** 0.5
    return weights


def loss_of(weights, text, batch):
    """The sum of the losses of the machines, which are the first dimension of all weights."""
    machines = len(weights["head"])
    sample = text[torch.randint(len(text) - CONTEXT, (machines, batch, 1)) +
                  torch.arange(CONTEXT + 1)].long()
    x = embedding(sample[..., :-1] + CHARACTERS * torch.arange(machines)[:, None, None],
                  weights["characters"].flatten(0, 1))
    x = (x + weights["places"][:, None]).flatten(1, 2)
    for layer in range(LAYERS):
        qkv = (rms_norm(x, (WIDTH,)) @ weights[layer, "qkv"]).view(
            -1, CONTEXT, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
        seen = scaled_dot_product_attention(*qkv, is_causal=True).transpose(1, 2).reshape(x.shape)
        x = x + seen @ weights[layer, "out"]
        x = x + gelu(rms_norm(x, (WIDTH,)) @ weights[layer, "up"]) @ weights[layer, "down"]
    logits = rms_norm(x, (WIDTH,)) @ weights["head"]
    return machines * cross_entropy(logits.flatten(0, 1), sample[..., 1:].flatten())


def orthogonal(x):
    """The iteration of Newton and Schulz, with the constants of Muon."""
    if x.shape[1] > x.shape[2]:
        return orthogonal(x.mT).mT
    x = x / (x.norm(dim=(1, 2), keepdim=True) + 1e-7)
    for _ in range(5):
        square = x @ x.mT
        x = x.baddbmm(square.baddbmm(square, square, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x


def rounded(x, wire):
    if wire not in BLOCKS:
        return x.bfloat16().float() if wire == "bf16" else x.clone()
    size, top = BLOCKS[wire]
    blocks = pad(x.flatten(), (0, -x.numel() % size)).view(-1, size)
    scales = (blocks.abs().amax(1, keepdim=True) / top).clamp(min=1e-30)
    return ((blocks / scales).round() * scales).flatten()[:x.numel()].view(x.shape)


def corrected(change, momentum):
    """Equations 9 to 15 of HeLoCo, with the constants of its authors."""
    size, speed = change.norm(), momentum.norm()
    cosine, confidence = (change * momentum).sum() / (size * speed), size / (size + 3 * speed)
    if speed == 0 or cosine >= 0.2:
        return change
    along = momentum * (size / speed)
    if cosine < 0:
        return change + 0.5 * cosine**2 * confidence * along
    turned = change.lerp(along, (1 - cosine) * confidence)
    return turned * (size / turned.norm())


class Parameter:
    """One parameter on all machines and on the server."""

    def __init__(self, first, machines, muon):
        self.common, self.muon = first, muon
        self.local = first.repeat(machines, 1, 1)
        self.mean, self.squares, self.rest, self.sent = torch.zeros(4, *self.local.shape)
        self.velocity, self.owed = torch.zeros(2, *first.shape)
        self.round = 0

    def step(self, gradient, rate, counts):
        """Makes an inner step on the first machines. counts: their steps, including this one"""
        local, mean, squares = (x[:len(counts)] for x in (self.local, self.mean, self.squares))
        if self.muon:
            local.sub_(orthogonal(gradient.lerp(mean.lerp_(gradient, 0.05), 0.95)),
                       alpha=0.01 * rate * max(1, local.shape[2] / local.shape[1]) ** 0.5)
        else:
            size = (squares.lerp_(gradient.square(), 0.05) / (1 - 0.95**counts)).sqrt_() + 1e-8
            local.addcdiv_(mean.lerp_(gradient, 0.1) / (1 - 0.9**counts), size, value=-0.003 * rate)

    def exchange(self, run, shares):
        change = self.common - self.sent
        if run.heloco:
            change = torch.stack([corrected(one, self.velocity * (1 - run.outer_momentum))
                                  for one in change])
        pushed = rounded(self.rest.add_(change), run.wire)
        self.rest -= pushed
        mean = rounded(self.owed.add_((pushed * shares).sum(0)), run.wire)
        self.owed -= mean
        plain = not run.plain_first <= self.round < run.steps // run.sync_every - run.plain_last
        momentum = 0 if plain else run.outer_momentum
        self.velocity.mul_(momentum).add_(mean)
        self.common = self.common - run.outer_lr * (mean + momentum * self.velocity)
        self.local += self.common - self.sent
        self.round += 1


def train(run, text, other_text):
    torch.manual_seed(run.seed)
    speeds = [int(speed) for speed in run.speeds.split(":")]
    shares = torch.tensor(speeds).view(-1, 1, 1) / sum(speeds)
    parameters = {name: Parameter(first, len(speeds), run.inner == "muon" and name[1] in MATRICES)
                  for name, first in first_weights().items()}
    counts = torch.zeros(len(speeds), 1, 1)
    ticks, period, delay = (steps * speeds[0] * len(speeds) // sum(speeds)  # steps of the fastest
                            for steps in (run.steps, run.sync_every, run.delay))
    for tick in range(1, ticks + 1):
        active = sum(tick * speed % speeds[0] == 0 for speed in speeds)
        weights = {name: p.local[:active].requires_grad_() for name, p in parameters.items()}
        loss_of(weights, text, BATCH).backward()
        counts[:active] += 1
        rate = min(1, 15 * tick / ticks) * (1 - 0.9 * tick / ticks)
        for i, (name, parameter) in enumerate(parameters.items()):
            parameter.step(weights[name].grad, rate, counts[:active])
            phase = tick + i % run.fragments * (period - delay) // run.fragments
            if (phase + delay) % period == 0:
                parameter.sent.copy_(parameter.local)
            if phase % period == 0:
                parameter.exchange(run, shares)
    torch.manual_seed(0)
    common = {name: parameter.common[None] for name, parameter in parameters.items()}
    return sum(loss_of(common, other_text, 128).item() for _ in range(20)) / 20


def main():
    chosen = dict(word.partition("=")[::2] for word in sys.argv[1:])
    if not chosen.keys() <= DEFAULTS.keys():
        sys.exit(__doc__)
    torch.set_num_threads(1)
    texts = load_text()
    for values in itertools.product(*(text.split(",") for text in chosen.values())):
        options = {name: type(DEFAULTS[name])(value) for name, value in zip(chosen, values)}
        loss = train(types.SimpleNamespace(**{**DEFAULTS, **options}), *texts)
        print(f"{loss:.3f}", *(f"{name}={value}" for name, value in options.items()), flush=True)


if __name__ == "__main__":
    main()
