"""Trainings whose model only the servers hold. A recording has a copy of this program.

usage: models.py optimizers|wrapped STEPS

It continues the job "model" up to that step, and writes result.npz. With several servers in
GRADFOLD_SERVER, the job is spread.
"""

import os
import sys

import numpy as np

import gradfold
from gradfold import Node, Rows, Uniform, optim

IS_SPREAD = "," in os.environ["GRADFOLD_SERVER"]


def ids_of(step):
    """Some ids are new in each step, and others return."""
    return (np.arange(12) + 3 * step) % 40 * 10**15 - 7


def optimizers(steps):
    """Each optimizer and each kind of table. The arithmetic has the same bits on any machine."""
    dense = {
        "sgd": optim.SGD(0.1, momentum=0.5, nesterov=True),
        "adagrad": optim.Adagrad(0.1, initial_accumulator_value=0.25),
        "adam": optim.Adam(0.1, weight_decay=0.125),
        "adamw": None,
        "replace": optim.Replace(),
        "add": optim.Add(),
    }
    raw = {"adam_rows": optim.Adam(0.1), "rowwise": optim.Adagrad(0.1, rowwise=True)}
    nodes = [Node(name, (5, 3), optimizer=optimizer) for name, optimizer in dense.items()]
    for name, optimizer in raw.items():
        init = Uniform(-1, 1, seed=3)
        nodes.append(Node(name, (None, 4), rows=12, capacity=100, optimizer=optimizer, init=init))
    nodes.append(Node("indexed", (40, 4), "f64", rows=12, init=Uniform(0, 1)))
    initial = {name: np.arange(15, dtype=np.float32).reshape(5, 3) for name in dense}
    with gradfold.connect() as client:
        settings = {"quorum": 1, "optimizer": optim.AdamW(), "spread": IS_SPREAD}
        job = client.create_job("model", nodes, 2, initial=initial, **settings)
        first_step = client.pull(job).round
        for step in range(first_step, steps):
            rows = dict.fromkeys(raw, ids_of(step)) | {"indexed": ids_of(step) % 37}
            weights = client.pull(job, rows=rows)
            tensors = {name: weights[name] / 2 - step for name in dense}
            tensors |= {name: Rows(ids, weights[name] - step) for name, ids in rows.items()}
            client.push(job, None, step % 2, None, tensors, final=True, lr=1 / (8 + step))
        weights = client.pull(job)
    arrays = [weights[name] for name in (*dense, "indexed")]
    arrays += [part for name in raw for part in (weights[name].ids, weights[name].values)]
    return first_step, np.concatenate([array.ravel() for array in arrays])


def wrapped(steps):
    """ServerOptimizer with groups, buffers and a table."""
    import torch
    from torch import nn

    from gradfold.torch import ServerEmbeddings, ServerOptimizer

    torch.set_num_threads(1)
    torch.manual_seed(0)
    tower = nn.Sequential(nn.Linear(4, 8, bias=False), nn.BatchNorm1d(8), nn.Linear(8, 1))
    tables = ServerEmbeddings({"user": 4}, optimizer=optim.Adagrad(0.1))
    model = nn.ModuleDict({"tables": tables, "tower": tower})
    groups = [{"params": tower[0].parameters(), "lr": 0.05}, {"params": tower[1:].parameters()}]
    adamw = torch.optim.AdamW(groups, 0.02)
    optimizer = ServerOptimizer(adamw, model, "model", quorum=1, spread=IS_SPREAD)

    def outputs_of(step):
        return tower(tables({"user": torch.from_numpy(ids_of(step))})["user"])[:, 0]

    first_step = optimizer.steps
    for step in range(first_step, steps):
        nn.functional.mse_loss(outputs_of(step), torch.linspace(-1, 1, 12)).backward()
        optimizer.step()
        optimizer.zero_grad()
    model.eval()
    with torch.no_grad():
        return first_step, torch.cat([outputs_of(step) for step in range(12)]).numpy()


if __name__ == "__main__":
    first_step, values = {"optimizers": optimizers, "wrapped": wrapped}[sys.argv[1]](
        int(sys.argv[2])
    )
    np.savez("result.npz", first_step=first_step, values=values)
