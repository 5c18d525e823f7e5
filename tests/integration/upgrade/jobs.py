"""The trainings that a release begins, and that each later release must finish.

usage: jobs.py KIND [STEP]

The job has the name of its kind. The program dies at STEP, or else writes its weights and the first
step that it has seen to KIND.npz. Each recording contains its own copy of this file.

Data and initial weights are exact fractions, and random numbers are uniform ones. So they have the
same bits on each CPU, which is not true of torch.randn() or of dropout.
"""

import math
import os
import sys

import numpy as np

import gradfold

STEPS = 12


def fractions(seed, *shape):
    """Returns multiples of 1/128 between -1 and 1."""
    numbers = np.arange(math.prod(shape), dtype=np.int64) + 1000 * seed
    return ((numbers**2 * 7919 + numbers * 31) % 251 - 125).reshape(shape).astype("f4") / 128


def train_loop(at_step):
    """Only multiplies and adds elements, so the result is the same on each machine."""
    weights = np.asfortranarray(fractions(0, 3, 4))
    state = {"weights": weights, "moment": np.zeros((3, 4), "f4"), "rate": 0.25, "name": "line"}
    loop = gradfold.ElasticLoop(None, "loop", state, like=np.zeros((3, 4), "f4"), microbatches=3)
    for step in loop.steps(STEPS):
        at_step(step)
        for index in loop.microbatches():
            loop.push(index, state["weights"] - fractions(3 * step + index, 3, 4))
        state["moment"] = state["moment"] * 0.5 + loop.mean()
        state["weights"] -= state["rate"] * state["moment"]
        state["rate"] *= 0.875
    return state["weights"].flatten()


def initialized(model):
    import torch

    with torch.no_grad():
        for number, weight in enumerate(model.parameters()):
            weight.copy_(torch.from_numpy(fractions(number, *weight.shape)) / 2)
    return model


def trained_weights(model):
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    return np.concatenate([weight.detach().numpy().flatten() for weight in weights])


def classifier(first_layer):
    """Has a frozen layer, and noise that depends on the seed of each batch."""
    import torch

    class Classifier(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.frozen = first_layer, torch.nn.Linear(8, 8).requires_grad_(False)
            self.last = torch.nn.Linear(8, 3)

        def forward(self, inputs, labels):
            hidden = self.frozen(self.first(inputs).flatten(1).tanh())
            logits = self.last(hidden * 2 * torch.rand(hidden.shape))
            return {"loss": torch.nn.functional.cross_entropy(logits, labels)}

    return initialized(Classifier())


def points():
    import torch

    rows = torch.from_numpy(fractions(50, 32, 5))
    return [{"inputs": row, "labels": number % 3} for number, row in enumerate(rows)]


def train_steps(at_step):
    import torch

    from gradfold.torch import Steps

    model = classifier(torch.nn.Linear(5, 8))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, eps=1e-6)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.875)
    loader = torch.utils.data.DataLoader(points(), batch_size=2, shuffle=True)
    steps = Steps(model, loader, 2, {"optimizer": optimizer, "scheduler": scheduler}, job="steps")
    for step in steps.until(STEPS):
        at_step(step)
        for batch in steps.batches():
            steps.backward(model(**batch)["loss"])
        optimizer.step()
        scheduler.step()
    return trained_weights(model)


def run_trainer(job, model, rows, at_step, **options):
    import transformers

    import gradfold.transformers

    class Watcher(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            at_step(state.global_step)

    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_steps=STEPS,
        learning_rate=0.02,
        adam_epsilon=1e-6,
        logging_steps=2,
        use_cpu=True,
        disable_tqdm=True,
        save_strategy="no",
        report_to=[],
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Watcher()])
    gradfold.transformers.make_elastic(trainer, job, **options)
    trainer.train()
    return trained_weights(model)


def train_text(at_step):
    import peft
    import torch
    import transformers

    config = transformers.LlamaConfig(
        vocab_size=24,
        hidden_size=8,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    lora = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    model = initialized(peft.get_peft_model(transformers.LlamaForCausalLM(config), lora))
    tokens = torch.from_numpy(fractions(60, 32, 6) * 128).long() % 24
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    return run_trainer("text", model, rows, at_step)


def train_images(at_step):
    import torch

    class Images(torch.utils.data.Dataset):
        def __len__(self):
            return 32

        def __getitem__(self, index):
            image = torch.from_numpy(fractions(index, 3, 4, 4))
            return {"inputs": image + torch.rand(image.shape), "labels": index % 3}

    return run_trainer("images", classifier(torch.nn.Conv2d(3, 2, 3)), Images(), at_step)


def train_local(at_step):
    import torch

    model = classifier(torch.nn.Linear(5, 8))
    return run_trainer("local", model, points(), at_step, local_steps=2, microbatches=2)


KINDS = {
    "loop": train_loop,
    "steps": train_steps,
    "text": train_text,
    "images": train_images,
    "local": train_local,
}


def main(kind, fatal_step=None):
    seen = []

    def at_step(step):
        seen.append(step)
        if fatal_step and step >= int(fatal_step):
            os._exit(9)

    if kind != "loop":
        import torch

        torch.set_num_threads(1)
        torch.manual_seed(0)
    weights = KINDS[kind](at_step)
    np.savez(f"{kind}.npz", weights=weights, first_step=seen[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
