"""A usual script for the Trainer of transformers: a LoRA on the last block of distilgpt2.

    python lora_script.py FOLDER STEPS

time_to_loss times it. To save CPU time, prepare() runs the five frozen blocks only once, and keeps
only those rows of the head whose tokens occur. So the model has one block, and reads activations.
"""

import re
import sys
import tempfile
from pathlib import Path
from pydoc_data.topics import topics

import peft
import torch
import transformers

BASE_MODEL = "distilbert/distilgpt2"
ROW_TOKENS, TRAINING_ROWS = 32, 1024
ACCUMULATION, RANK, RATE = 4, 16, 4e-3


@torch.no_grad()
def prepare(folder):
    """Writes the model and the data. The text is Python's built-in help."""
    unique_lines = dict.fromkeys("\n".join(topics.values()).splitlines())
    text = re.sub(r"[\s*=+|-]{2,}", " ", " ".join(unique_lines))  # removes the frames of tables
    tokenizer = transformers.AutoTokenizer.from_pretrained(BASE_MODEL)
    rows = torch.tensor(tokenizer(text).input_ids).unfold(0, ROW_TOKENS, ROW_TOKENS)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    rows = rows[order[:TRAINING_ROWS]]
    tokens, labels = rows.unique(return_inverse=True)

    base = transformers.AutoModel.from_pretrained(
        BASE_MODEL, activation_function="gelu_pytorch_tanh"
    )
    config = transformers.GPT2Config(
        vocab_size=len(tokens),
        n_positions=ROW_TOKENS,
        n_layer=1,
        activation_function=base.config.activation_function,
        resid_pdrop=0,
        embd_pdrop=0,
        attn_pdrop=0,
        bos_token_id=None,
        eos_token_id=None,
        use_cache=False,
    )
    model = transformers.GPT2LMHeadModel(config)
    top = model.transformer
    top.wte.weight.copy_(base.wte.weight[tokens])
    top.wpe.weight.zero_()  # the activations contain the positions
    top.h[0], top.ln_f, base.ln_f = base.h.pop(-1), base.ln_f, torch.nn.Identity()
    model.save_pretrained(folder)
    activations = torch.cat([base(part, use_cache=False)[0] for part in rows.split(16)])
    torch.save([activations, labels], folder / "data.pt")


def new_trainer(folder, output, steps):
    transformers.set_seed(0)
    lora = peft.LoraConfig(
        r=RANK,
        lora_alpha=2 * RANK,
        target_modules=["c_attn", "c_proj", "c_fc"],
        fan_in_fan_out=True,
    )
    model = peft.get_peft_model(transformers.GPT2LMHeadModel.from_pretrained(folder), lora)
    rows = [
        {"inputs_embeds": activations, "labels": labels}
        for activations, labels in zip(*torch.load(folder / "data.pt", mmap=True))
    ]
    arguments = transformers.TrainingArguments(
        output,
        max_steps=steps,
        learning_rate=RATE,
        warmup_steps=round(steps / 10),
        per_device_train_batch_size=1,
        gradient_accumulation_steps=ACCUMULATION,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    return transformers.Trainer(model, arguments, train_dataset=rows)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as output:
        new_trainer(Path(sys.argv[1]), output, int(sys.argv[2])).train()
