"""The worker in Python of test_replaced_workers.py. worker_process.py describes its commands."""

import sys

import numpy as np

import gradfold

TIMEOUT_SECONDS = 120


def run(line):
    verb, address, shares, job, *numbers, path = line.split(maxsplit=12)
    round, first, second, any_round, worker, sequence, final, checksum = map(int, numbers)
    with gradfold.connect(
        address,
        connect_timeout=TIMEOUT_SECONDS,
        call_timeout=TIMEOUT_SECONDS,
        shared_memory=shares == "1",
    ) as client:
        values = client.buffer(first + second)
        tensors = {0: values[:first], 1: values[first:]}
        if verb == "pull":
            print("begun", flush=True)
            counts = client.pull(job, round, tensors).contributions
            values.tofile(path)
            return f"pulled {counts[0]} {counts[1]}"
        values[:] = np.fromfile(path, np.float32)
        print("begun", flush=True)
        result = client.push(
            job,
            None if any_round else round,
            worker,
            sequence,
            tensors,
            final=bool(final),
            checksum=bool(checksum),
        )
        return "duplicate" if result.duplicate else "accepted"


if __name__ == "__main__":
    for command in sys.stdin:
        try:
            print(run(command.rstrip("\n")), flush=True)
        except gradfold.Conflict:
            print("conflict", flush=True)
        except gradfold.AlreadyExists:
            print("taken", flush=True)
        except gradfold.Error as error:
            print(repr(error), flush=True)
