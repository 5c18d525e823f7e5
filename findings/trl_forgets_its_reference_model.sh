#!/usr/bin/env bash
# trl 1.20.0 with transformers 5.27.1: a DPO training with sync_ref_model=True resumes with its
# initial reference model, and so ends with other weights.
#
# Expected: resume_from_checkpoint continues the same training.
# Seen: the option moves the reference model towards the trained one, but no checkpoint has it.
# Without the option, the resumed weights are identical. In both cases, the logged num_tokens
# begins again at 0.
# Remedy: save trainer.ref_model in a callback, and load it before train().
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 transformers==5.27.1 accelerate==1.16.0 \
    datasets==5.2.0 trl==1.20.0 <<'END'
import tempfile

import datasets
import tokenizers
import torch
import transformers
import trl

WORDS = ["</s>", *"abcdefghijk"]
ROWS = {"prompt": WORDS[1:9], "chosen": [" i j"] * 8, "rejected": [" k"] * 8}


def train(folder, is_synced, checkpoint):
    args = trl.DPOConfig(
        f"{folder}/out", use_cpu=True, bf16=False, max_steps=8, save_steps=4, logging_steps=1,
        per_device_train_batch_size=2, learning_rate=0.01, disable_tqdm=True, report_to="none",
        sync_ref_model=is_synced, ref_model_sync_steps=3)
    trainer = trl.DPOTrainer(folder, args=args, train_dataset=datasets.Dataset.from_dict(ROWS))
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train(checkpoint)
    weights = torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()
    return weights, trainer.state.log_history[-2]["num_tokens"]


with tempfile.TemporaryDirectory() as folder:
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "</s>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")
    tokenizer.save_pretrained(folder)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=len(WORDS), hidden_size=32, intermediate_size=32, num_hidden_layers=1,
        num_attention_heads=2)).save_pretrained(folder)
    for is_synced in (False, True):
        right, tokens = train(folder, is_synced, None)
        resumed, resumed_tokens = train(folder, is_synced, f"{folder}/out/checkpoint-4")
        difference = (resumed - right).abs().max().item()
        print(f"sync_ref_model={is_synced}: a resumed weight differs by {difference:.6f}, "
              f"and num_tokens is {resumed_tokens:.0f} instead of {tokens:.0f}")
        assert (difference > 0) == is_synced and resumed_tokens == tokens / 2
END
