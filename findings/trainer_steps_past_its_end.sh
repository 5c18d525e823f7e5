#!/usr/bin/env bash
# transformers 5.27.1: a Trainer that resumes from its final checkpoint makes one more step.
#
# Expected: with global_step at max_steps, train() returns without a change.
# Seen: if max_steps ends within an epoch, the resumed Trainer trains on one more batch, changes the
# weights, and saves checkpoint-7 for max_steps=6. A failure after train(), as in the last
# evaluation, so leads to other weights. A schedule that ends at 0 hides the change.
# Remedy: do not call train() if the checkpoint's step has reached max_steps.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 transformers==5.27.1 accelerate==1.16.0 \
    deepspeed==0.20.4 <<'END'
import tempfile

import torch
import transformers


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}


def train(folder, checkpoint):
    torch.manual_seed(0)
    rows = [{"x": torch.randn(2), "labels": torch.randn(1)} for _ in range(40)]
    args = transformers.TrainingArguments(
        folder, max_steps=6, per_device_train_batch_size=2, lr_scheduler_type="constant",
        use_cpu=True, disable_tqdm=True)
    trainer = transformers.Trainer(Model(2, 1), args, train_dataset=rows)
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train(checkpoint)
    return trainer.state.global_step, trainer.model.weight.tolist()


with tempfile.TemporaryDirectory() as folder:
    first, resumed = train(folder, None), train(folder, f"{folder}/checkpoint-6")
print(f"step and weights: {first} at the end, and {resumed} after a resume from there")
assert (first[0], resumed[0]) == (6, 7) and first[1] != resumed[1]
END
