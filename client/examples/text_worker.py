#!/usr/bin/env python3
"""Trains a small language model on machines that are far apart. The text is gradfold's source code.

    gradfoldd --listen 0.0.0.0:7433 &
    gradfold token new        # prints a line for the other machines: export GRADFOLD_TOKEN=…
    client/examples/text_worker.py --server HOST:7433

Start this command on one more machine, at any time: the machine joins the training. Stop a machine
at any time: the others continue. After the last round, all machines have the same weights.
"""

import argparse
import hashlib
import os
import pathlib
import time

import torch

import gradfold.torch

SOURCE = pathlib.Path(__file__).resolve().parents[2]
CONTEXT = 16  # the model predicts a character from so many characters before


def load_text():
    """Returns the text as character codes from 0 to 127."""
    files = sorted(path for folder in ("client", "common", "include", "proto", "server")
                   for path in (SOURCE / folder).rglob("*.[ch]"))
    text = b"".join(path.read_bytes() for path in files)
    return torch.frombuffer(bytearray(text), dtype=torch.uint8).long().clamp(max=127)


def network():
    return torch.nn.Sequential(
        torch.nn.Embedding(128, 12), torch.nn.Flatten(), torch.nn.Linear(12 * CONTEXT, 48),
        torch.nn.ReLU(), torch.nn.Linear(48, 128))


def optimizers_of(model):
    """Muon trains the hidden matrix, and AdamW the rest. PyTorch has Muon since version 2.9."""
    hidden = model[2].weight
    others = [parameter for parameter in model.parameters() if parameter is not hidden]
    return [getattr(torch.optim, "Muon", torch.optim.AdamW)([hidden], lr=0.01),
            torch.optim.AdamW(others, lr=0.005)]


def loss_of(model, text, size=16):
    """The loss for random places in the text."""
    places = torch.randint(len(text) - CONTEXT, (size, 1)) + torch.arange(CONTEXT + 1)
    chosen = text[places]
    return torch.nn.functional.cross_entropy(model(chosen[:, :-1]), chosen[:, -1])


def hash_of(model):
    weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    return hashlib.sha256(weights).hexdigest()


def main():
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--server", default="127.0.0.1:7433")
    parser.add_argument("--job", default="text", help="a name for this training")
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--sync-seconds", type=float, default=1, help="time between two exchanges")
    options = parser.parse_args()

    torch.set_num_threads(1)
    torch.manual_seed(os.getpid())  # each machine reads other parts of the text
    text, model = load_text(), network()
    optimizers = optimizers_of(model)
    with gradfold.torch.DiLoCo(optimizers, model, options.server, job=options.job, wire="int4",
                               rounds=options.rounds, sync_seconds=options.sync_seconds) as outer:
        shown = time.monotonic()
        while not outer.done:
            model.zero_grad()
            loss = loss_of(model, text)
            loss.backward()
            for opt in optimizers:
                opt.step()
            if time.monotonic() > shown + 2:
                shown = time.monotonic()
                print(f"round {outer.round}: loss {loss.item():.2f}", flush=True)
    print(f"SHA-256 of the weights: {hash_of(model)}")


if __name__ == "__main__":
    main()
