"""Measures rounds with the NumPy client: named arrays go in, and new arrays come out.

The arguments are those of gradfold_round, and round.h describes the steps and the report.
"""

import json
import multiprocessing
import sys
import time
from pathlib import Path

import numpy as np

import gradfold

WARM_UP_ROUNDS = 6
ROUNDS_MIN = 3
STAMPS = 1000
STOP_SIGNAL = 1 << 20


def charged_cpu_seconds(worker: int, server_pid: str) -> float:
    seconds = time.process_time()
    if worker == 0:
        for path in Path(f"/proc/{server_pid}/task").glob("*/schedstat"):
            seconds += int(path.read_text("ascii").split()[0]) / 1e9
    return seconds


def work(words: dict[str, str], worker: int) -> None:
    workers = int(words["workers"])
    shape = (workers, int(words["nodes"]), int(words["bytes"]) // 4)
    gradients = np.random.default_rng(0).standard_normal(shape, np.float32)
    tensors = {f"layer.{i}": array.copy() for i, array in enumerate(gradients[worker])}
    with gradfold.connect(words["address"]) as client:
        job = client.create_job("benchmark", tensors, workers)

        def make_round(number: int, signals_stop: bool) -> dict[str, np.ndarray]:
            stamp = number % STAMPS
            tensors["layer.0"][0] = stamp + STOP_SIGNAL if signals_stop else stamp
            _, sums = client.push_pull(job, number, worker, 0, tensors)
            if int(sums["layer.0"][0]) % STOP_SIGNAL != stamp * workers:
                sys.exit("cannot report the time: the sum of element 0 is wrong")
            return sums

        for number in range(WARM_UP_ROUNDS):
            sums = make_round(number, signals_stop=False)
        cpu_before = charged_cpu_seconds(worker, words["server-pid"])
        times, seconds, rounds = [time.perf_counter()], int(words["ms"]) / 1e3, 0
        while sums["layer.0"][0] < STOP_SIGNAL:
            is_last = times[-1] - times[0] > seconds and rounds + 1 >= ROUNDS_MIN
            sums = make_round(WARM_UP_ROUNDS + rounds, signals_stop=worker == 0 and is_last)
            times.append(time.perf_counter())
            rounds += 1
        cpu_seconds = charged_cpu_seconds(worker, words["server-pid"]) - cpu_before

        expected = gradients.sum(axis=0, dtype=np.float64).astype(np.float32).ravel()
        if not np.array_equal(np.concatenate([sums[name] for name in tensors])[1:], expected[1:]):
            sys.exit("cannot report the time: a sum of the last round is wrong")
    report = {"cpu_us": cpu_seconds / rounds * 1e6}
    if worker == 0:
        report["round_us"] = float(np.median(np.subtract(times[2:], times[:-2]))) / 2 * 1e6
    sys.stdout.write(json.dumps(report) + "\n")  # one write, so that the lines do not mix


def main() -> None:
    words = dict(word.split("=", 1) for word in sys.argv[1:])
    context = multiprocessing.get_context("fork")
    processes = [
        context.Process(target=work, args=(words, worker))
        for worker in range(int(words["workers"]))
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    sys.exit(any(process.exitcode for process in processes))


if __name__ == "__main__":
    main()
