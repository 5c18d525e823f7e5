#!/usr/bin/env bash
# trl 1.21.0 with transformers 5.27.1: GRPOTrainer adds two more forward hooks to the embeddings for
# each generation, and never removes them.
#
# Expected: a generation leaves the model as it was.
# Seen: TRL turns activation checkpointing off for generate(), and on again afterwards. Turning it on
# registers a hook that makes the embeddings require a gradient, but turning it off removes none.
# So the embeddings have 3, 5, 7, 9 and 11 hooks in the first five steps, and all of them run. A tool
# that compares the model's attributes around a batch sees a change in each one.
# Remedy: none is needed for short runs. Otherwise turn activation checkpointing off.
set -euo pipefail
CUDA_VISIBLE_DEVICES='' "$(dirname "$0")/with" torch==2.16.0 transformers==5.27.1 trl==1.21.0 <<'END'
import tempfile

import datasets
import tokenizers
import transformers
import trl

words = {word: number for number, word in enumerate(["pad", "end", "a", "b"])}
core = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "pad"))
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="pad", eos_token="end")
sizes = dict(vocab_size=4, hidden_size=8, intermediate_size=8, num_hidden_layers=1)
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_attention_heads=2, **sizes))
hooks = []


def reward(completions, **_):
    hooks.append(len(model.get_input_embeddings()._forward_hooks))
    return [float(len(completion)) for completion in completions]


with tempfile.TemporaryDirectory() as folder:
    arguments = trl.GRPOConfig(
        folder, max_steps=5, num_generations=2, per_device_train_batch_size=2,
        max_completion_length=2, use_cpu=True, bf16=False, report_to=[], disable_tqdm=True,
    )
    prompts = datasets.Dataset.from_dict({"prompt": ["a"] * 8})
    trl.GRPOTrainer(model, reward, arguments, prompts, processing_class=tokenizer).train()
print("hooks after each generation:", hooks)
assert [later - earlier for earlier, later in zip(hooks, hooks[1:])] == [2] * 4
END
