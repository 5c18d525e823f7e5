"""Real gradients of a LoRA on SmolLM2-135M. Computing them needs transformers and peft."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np

MODEL = "HuggingFaceTB/SmolLM2-135M"
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "gradfold-lora.npy")
MICROBATCHES = 16
TOKENS = 96
WARM_UP = 2  # steps of Adam. Before the first, half of a LoRA's gradients are zero.


def load():
    """Returns a row for each micro-batch. The first call computes them in another process."""
    if not CACHE.exists():
        subprocess.run([sys.executable, __file__], check=True)
    return np.load(CACHE)


def compute():
    from pydoc_data.topics import topics  # English text

    import peft
    import torch
    import transformers

    torch.manual_seed(0)
    layers = r".*\.\d*[49]\..*_proj"  # the linear layers of each fifth block
    model = transformers.AutoModelForCausalLM.from_pretrained(MODEL).float()
    model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules=layers))
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer, rows = torch.optim.Adam(weights), []
    texts = [text for _, text in sorted(topics.items()) if len(text) > 10 * TOKENS]
    for number, text in enumerate(texts[: WARM_UP + MICROBATCHES]):
        tokens = tokenizer(text, truncation=True, max_length=TOKENS, return_tensors="pt").input_ids
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        if number < WARM_UP:
            optimizer.step()
        else:
            rows.append(torch.cat([weight.grad.flatten() for weight in weights]).numpy())
    return np.stack(rows)


if __name__ == "__main__":
    CACHE.parent.mkdir(parents=True, exist_ok=True)
    np.save(CACHE, compute())
