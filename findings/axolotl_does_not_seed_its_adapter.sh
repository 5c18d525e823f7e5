#!/usr/bin/env bash
# Axolotl 0.19.0: `seed` in the configuration does not decide the first weights of a LoRA.
#
# Expected: two runs of `axolotl train` with one seed give one adapter, as in LLaMA-Factory.
# Seen: their matrices A are unrelated. The Trainer sets the seed only after Axolotl has made the
# adapter. The first loss is the same in both runs, because the matrices B begin as zeros.
# Remedy: begin with a saved adapter, in `lora_model_dir`.
set -euo pipefail
"$(dirname "$0")/with" axolotl==0.19.0 torch==2.13.0 transformers==5.16.1 <<'END'
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

CONFIG = {
    "base_model": "HuggingFaceTB/SmolLM2-135M-Instruct", "seed": 42, "output_dir": "out",
    "adapter": "lora", "lora_r": 8, "lora_alpha": 16, "lora_dropout": 0.05,
    "lora_target_modules": ["q_proj"], "datasets": [{"path": "rows.jsonl", "type": "alpaca"}],
    "micro_batch_size": 1, "gradient_accumulation_steps": 1, "max_steps": 1, "sequence_len": 128,
    "learning_rate": 0.001, "logging_steps": 1, "bf16": False, "fp16": False,
}
ROW = {"instruction": "Square 3.", "input": "", "output": "9"}
os.environ["AXOLOTL_DO_NOT_TRACK"] = "1"


def train():
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "lora.yaml").write_text(json.dumps(CONFIG))
        Path(folder, "rows.jsonl").write_text(4 * (json.dumps(ROW) + "\n"))
        command = [f"{sys.prefix}/bin/axolotl", "train", "lora.yaml", "--launcher", "python"]
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        adapter = load_file(f"{folder}/out/adapter_model.safetensors")
        state = json.loads(Path(folder, "out/checkpoint-1/trainer_state.json").read_text())
    matrices = [adapter[name].ravel() for name in sorted(adapter) if "lora_A" in name]
    return state["log_history"][0]["loss"], np.concatenate(matrices)


losses, weights = zip(train(), train())
correlation = np.corrcoef(*weights)[0, 1]
print(f"first losses: {losses}. Correlation of the matrices A: {correlation:.3f}")
assert losses[0] == losses[1] and abs(correlation) < 0.05
END
