#!/usr/bin/env python3
"""Measures how long DiLoCo stops the training thread in a round, and the memory of its process.

usage: diloco_round.py BUILD [TREE]... [NAME=VALUE]...

Trains 100 million parameters with AdamW on the CPU: with DDP, and then with the DiLoCo of each
TREE in turn. The default is this tree. After two real steps, each step only sleeps, as if a GPU
computed. The times are means of eight rounds, one of which stores a state. The names are in
DEFAULTS. Needs PyTorch 2 and 8 GB of memory.
"""

import json
import os
import pathlib
import resource
import subprocess
import sys
import time

TOP = pathlib.Path(__file__).absolute().parents[2]
DEFAULTS = {"millions": 100, "batch": 16, "wire": "bf16", "overlap": 1, "fragments": 1, "pairs": 1}
ROUNDS, STEP_SECONDS = 8, 0.1


def train(kind, options):
    import torch

    torch.set_num_threads(1)
    model = torch.nn.Sequential(*(torch.nn.Linear(1000, 1000) for _ in range(options["millions"])))
    for layer in model:  # else the signal would shrink to slow, subnormal numbers
        torch.nn.init.normal_(layer.weight, std=1000**-0.5)
    opt = torch.optim.AdamW(model.parameters(), lr=1e-5)

    def real_steps(module):
        for _ in range(2):
            opt.zero_grad()
            module(torch.randn(options["batch"], 1000)).square().mean().backward()
            opt.step()

    if kind == "DDP":
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0,
                                             world_size=1)
        real_steps(torch.nn.parallel.DistributedDataParallel(model))
        return {}

    import gradfold.torch

    with gradfold.torch.DiLoCo(opt, model, job=f"bench-{os.getpid()}", sync_every=20, grace=0,
                               outer_momentum=0.5, state_every=ROUNDS, wire=options["wire"],
                               overlap=bool(options["overlap"]),
                               fragments=options["fragments"]) as outer:
        real_steps(model)
        gradients = [parameter.grad for parameter in model.parameters()]
        opt.zero_grad()  # the optimizer has nothing to do, but the memory stays in use
        while outer.round == 0:
            time.sleep(STEP_SECONDS), opt.step()
        wall, thread, process = 0.0, 0.0, time.process_time()
        while outer.round <= ROUNDS:
            time.sleep(STEP_SECONDS)
            wall, thread = wall - time.monotonic(), thread - time.thread_time()
            opt.step()
            wall, thread = wall + time.monotonic(), thread + time.thread_time()
        process = time.process_time() - process
    del gradients
    return {"wall": wall / ROUNDS, "thread": thread / ROUNDS, "process": process / ROUNDS}


def measure(kind, tree, options, **variables):
    return json.loads(subprocess.run(
        [sys.executable, __file__, "--child", kind, json.dumps(options)], stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": f"{tree}/client/python", **variables}, check=True).stdout)


def main(build, *words):
    sys.path.insert(0, str(TOP / "tests" / "integration"))
    import server

    server.BIN[0] = os.path.abspath(f"{build}/bin")
    chosen = dict(word.split("=") for word in words if "=" in word)
    options = {**DEFAULTS, **{name: type(DEFAULTS[name])(text) for name, text in chosen.items()}}
    ddp = measure("DDP", TOP, options)["bytes"]
    print(f"DDP: {ddp / 1e9:.2f} GB", flush=True)
    for tree in ([word for word in words if "=" not in word] or [TOP]) * options["pairs"]:
        with server.Server("--memory", "12GiB", unix=True) as running:
            found = measure("DiLoCo", tree, options, GRADFOLD_SERVER=f"unix:{running.unix}",
                            GRADFOLD_LIBRARY=os.path.abspath(f"{build}/client/libgradfold.so.0"))
        print(f"{tree}: a round stops the training for {found['wall']:.3f} s. Processor time: "
              f"{found['thread']:.3f} s in its thread, {found['process']:.2f} s in all threads. "
              f"{found['bytes'] / 1e9:.2f} GB, {found['bytes'] / ddp:.2f} x DDP", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--child"]:
        times = train(sys.argv[2], json.loads(sys.argv[3]))
        print(json.dumps({**times,
                          "bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss}))
    elif len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    else:
        main(*sys.argv[1:])
