"""An elastic loop with local steps, for slow links: one exchange for eight steps of AdamW.

    gradfold worker --job digits --rounding fine python pytorch_local_steps.py

Each of four replicas gets one batch of each step. docs/performance.md says when that pays.
"""

import os

import torch
from pytorch_loop import load_digits, summary
from torch import nn

import gradfold
from gradfold.local_steps import LocalSteps

REPLICAS, LOCAL_STEPS, OUTER_STEPS = 4, 8, 20
BATCH_SIZE = 16


def main() -> None:
    torch.manual_seed(0)
    training, test = load_digits()
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, OUTER_STEPS * LOCAL_STEPS)

    job = os.environ.get("GRADFOLD_JOB", "pytorch-local-steps")
    local = LocalSteps(optimizer, scheduler)
    state = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "local": local}
    loop = gradfold.ElasticLoop(None, job, state, local.like, REPLICAS, local_steps=LOCAL_STEPS)
    for number in loop.steps(OUTER_STEPS):
        for index in loop.microbatches():
            with local.replica(index) as replica:
                for step in range(number * LOCAL_STEPS, (number + 1) * LOCAL_STEPS):
                    torch.manual_seed(step * REPLICAS + index)  # for the batch and the dropout
                    images, labels = training[torch.randint(len(training), (BATCH_SIZE,))]
                    loss = nn.functional.cross_entropy(model(images), labels)
                    loss.backward()
                    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                    replica.step()
            loop.push(index, replica.result, loss)
        local.update(loop.mean(), LOCAL_STEPS)
        if number % 5 == 0 and not loop.is_replay:
            print(f"step {number * LOCAL_STEPS}: loss {loop.loss():.4f}", flush=True)
    print(summary(model, test))


if __name__ == "__main__":
    main()
