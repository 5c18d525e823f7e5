#!/usr/bin/env python3
"""Benchmarks of `gradfold run --sync-every`, on machines that are network namespaces. Needs root.

step   time of a step with 1.24 million parameters, 10 Mbit/s and 50 ms of round trip. A step
       sleeps for 0.3 s. That is a 1:100 model of 124 million parameters on a GPU with 1 Gbit/s.
cpu    CPU time of a worker for a round, with 100 million parameters
loss   validation loss and traffic of four machines that train from scratch, with Muon
lora   the same for LoRA on other text. `loss batch-x4` must have written the base model before.

A variant is a number N for --sync-every, N:MOMENTUM, `ddp` for an all-reduce in every step,
`alone` for one machine, or `batch-x4` for one machine that computes what synchronous DDP does.
All traffic goes through one server, with TLS.
"""

import argparse
import json
import statistics
import sys
from pathlib import Path

import ethernet
import launch

HERE = Path(__file__).resolve().parent


def run_variant(options: argparse.Namespace, variant: str) -> dict[str, float]:
    trains = options.benchmark in ("loss", "lora")
    machines, words = (4 if trains else 2), []
    if variant in ("alone", "batch-x4"):
        machines = 1
    elif variant != "ddp":
        sync_every, _, momentum = variant.partition(":")
        words = ["--sync-every", sync_every]
        if momentum:
            words += ["--outer-momentum", momentum]
    if trains:
        words += [HERE / "diloco_training.py", options.benchmark, options.build / "base_model.pt"]
        words += ["--batch-size", "16" if variant == "batch-x4" else "4"]
    else:
        steps = "5" if variant == "ddp" else {"step": "50", "cpu": "20"}[options.benchmark]
        words += [HERE / "diloco_timing.py", options.benchmark, steps]
    mbit, round_trip_ms = (10, 50) if options.benchmark == "step" else (0, 0)
    with ethernet.machines([mbit] * machines, round_trip_ms, options.build / "bin") as hosts:
        return launch.through_one_server(hosts, options.build, words)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("benchmark", choices=["step", "cpu", "loss", "lora"])
    parser.add_argument("variants", nargs="+")
    parser.add_argument("--runs", type=int, default=1, help="the variants take turns (default: 1)")
    parser.add_argument("--build", type=Path, default=HERE.parents[1] / "build/release")
    options = parser.parse_args()
    options.build = options.build.resolve()
    results = {variant: [] for variant in options.variants}
    for _ in range(options.runs):
        for variant, runs in results.items():
            runs.append(run_variant(options, variant))
            print(variant, json.dumps(runs[-1]), file=sys.stderr)
    for variant, runs in results.items():
        medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
        print(f"{variant:>10}", *(f"{key}={value:.4g}" for key, value in medians.items()))


if __name__ == "__main__":
    main()
