# spread.py
import sys
from pathlib import Path

import numpy as np

import gradfold

worker = int(sys.argv[1])
saved, unfinished = Path(f"worker-{worker}.npz"), Path(f"worker-{worker}.new.npz")
is_restart = saved.exists()
state = np.load(saved) if is_restart else {"round": 0, "w": np.zeros(100_000)}
round, w = int(state["round"]), state["w"]


def exchange(gradient):
    try:
        return client.push_pull(job, round, worker, 0, {"w": gradient})[1]
    except gradfold.Conflict:  # this worker has pushed a different gradient before its restart
        if not is_restart:
            raise
        return client.pull(job, round)


with gradfold.connect() as client:
    job = client.create_job("wide", {"w": w}, world_size=2, reduction="mean", spread=True)
    while round < 40:
        np.savez(unfinished, round=round, w=w)
        unfinished.replace(saved)
        gradient = w - np.random.normal(3, 0.001, w.shape)
        try:
            w = w - 0.5 * exchange(gradient)["w"]
        except gradfold.RoundLost:  # all workers get it, and push again in the next round
            print(f"round {round} is lost")
        round += 1
print(f"mean weight {w.mean():.3f}")

