"""The Trainer script of tests/benchmarks/gpu_training, with random weights and tokens.

    gpu_training_script.py RECIPE PAUSE

It prints the median time of a step. The ranks of DDP divide a step's batches. After each of the
first three steps it sleeps for PAUSE seconds, so that a second worker joins before the measurement.
"""

import os
import statistics
import sys
import time
from typing import Any

import peft
import torch
import transformers

BATCHES = 8  # of a step
STEPS, WARM_UP_STEPS = 10, 5  # the background push begins after the first steps


def model_of(recipe: str) -> tuple[Any, int, int]:
    """Also returns the rows of a batch, and the tokens of a row."""
    size = {"num_hidden_layers": 2, "vocab_size": 8000} if recipe.startswith("small-") else {}
    if recipe.endswith("gpt2"):
        return transformers.GPT2LMHeadModel(transformers.GPT2Config(**size)), 8, 1024
    if recipe.endswith("tiny"):
        tiny = transformers.GPT2Config(n_layer=1, n_embd=32, n_head=2, vocab_size=100)
        return transformers.GPT2LMHeadModel(tiny), 2, 16
    size.setdefault("num_hidden_layers", 22)
    tiny_llama = transformers.LlamaConfig(
        hidden_size=2048, intermediate_size=5632, num_key_value_heads=4, **size
    )
    base = transformers.LlamaForCausalLM(tiny_llama).to(torch.bfloat16)
    adapter = peft.LoraConfig(r=16, target_modules="all-linear", lora_dropout=0.05)
    return peft.get_peft_model(base, adapter), 4, 2048


class Clock(transformers.TrainerCallback):
    def __init__(self, pause_seconds: float) -> None:
        self._pause_seconds = pause_seconds
        self.ends: dict[int, float] = {}  # by the step's number

    def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        self.ends[state.global_step] = time.perf_counter()
        if state.global_step <= 3:
            time.sleep(self._pause_seconds)


def main() -> None:
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    transformers.set_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model, rows, tokens = model_of(sys.argv[1])
    model.config.use_cache = False
    zipf = 1 / torch.arange(1, model.config.vocab_size + 1.0)
    ids = torch.multinomial(zipf, STEPS * BATCHES * rows * tokens, replacement=True)
    arguments = transformers.TrainingArguments(
        max_steps=STEPS,
        per_device_train_batch_size=rows,
        gradient_accumulation_steps=BATCHES // ranks,
        bf16=torch.cuda.is_available(),
        use_cpu=not torch.cuda.is_available(),
        ddp_backend="gloo" if ranks > 1 else None,
        ddp_find_unused_parameters=False,
        learning_rate=3e-4,
        save_strategy="no",
        disable_tqdm=True,
    )
    data = [{"input_ids": row, "labels": row} for row in ids.view(-1, tokens)]
    clock = Clock(float(sys.argv[2]))
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=[clock]).train()
    if WARM_UP_STEPS not in clock.ends:
        sys.exit("cannot report the time: this worker has joined too late")
    times = [clock.ends[step + 1] - clock.ends[step] for step in range(WARM_UP_STEPS, STEPS)]
    print(f"a step takes {statistics.median(times):.3f} s, of", *(f"{t:.3f}" for t in times))
    if torch.cuda.is_available():
        print(f"the GPU's peak is {torch.cuda.max_memory_reserved() / 2**30:.2f} GiB")


if __name__ == "__main__":
    main()
