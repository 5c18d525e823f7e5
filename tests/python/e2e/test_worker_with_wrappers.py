"""The guide's commands for LLaMA-Factory, ms-swift and Axolotl give the plain command's adapter.

These tools need different versions of transformers, so `tests/run all` gives each an environment.
The model comes from the Hugging Face Hub.
"""

import json
import shlex
import shutil

import members
import numpy as np
import pytest
from pages import pasted
from test_worker_with_trl import MODEL, frozen, wait_for_steps

pytestmark = pytest.mark.exhaustive

# With dropout, the plain command would draw different random numbers.
COMMON = """
output_dir: out
max_steps: 24
gradient_accumulation_steps: 4
learning_rate: 1.0e-3
lora_dropout: 0.0
logging_steps: 1
bf16: false
fp16: false
seed: 42
"""
LLAMA_FACTORY = """
model_name_or_path: {folder}/model
stage: sft
do_train: true
finetuning_type: lora
dataset_dir: {folder}
dataset: squares
template: default
per_device_train_batch_size: 1
report_to: none
"""
SWIFT = """
model: {folder}/model
model_type: llama
template: default
torch_dtype: float32
tuner_type: lora
dataset: {folder}/squares.jsonl
per_device_train_batch_size: 1
use_cpu: true
report_to: none
"""
AXOLOTL = """
base_model: {folder}/model
adapter: lora
# The plain command would not seed a new adapter.
lora_model_dir: {folder}/adapter
lora_r: 8
lora_alpha: 16
lora_target_linear: true
# Without dropout, Axolotl switches these kernels on. They need a GPU.
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
datasets:
  - path: {folder}/squares.jsonl
    type: alpaca
micro_batch_size: 1
sequence_len: 128
"""
WRAPPERS = {
    "llamafactory-cli": (pasted("docs/trainer.md", "llamafactory-cli"), LLAMA_FACTORY),
    "swift": (pasted("docs/trainer.md", "swift sft"), SWIFT),
    "axolotl": (pasted("docs/trainer.md", "axolotl train"), AXOLOTL),
}
VARIABLES = dict.fromkeys(
    ["HF_HUB_OFFLINE", "AXOLOTL_DO_NOT_TRACK", "DISABLE_VERSION_CHECK", "PYTHONUNBUFFERED"], "1"
)


def write_model_and_data(folder):
    import peft
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(MODEL, num_hidden_layers=1, dtype="float32")
    model.save_pretrained(folder / "model")
    AutoTokenizer.from_pretrained(MODEL).save_pretrained(folder / "model")
    lora = peft.LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    peft.get_peft_model(model, lora).save_pretrained(folder / "adapter")
    rows = [{"instruction": f"Square {n}.", "input": "", "output": f"{n * n}"} for n in range(40)]
    (folder / "squares.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-8")
    index = {"squares": {"file_name": "squares.jsonl"}}
    (folder / "dataset_info.json").write_text(json.dumps(index), "utf-8")


def learned_weights(machine):
    """Returns the matrices B of the final adapter as one vector. They have begun as zeros."""
    from safetensors.numpy import load_file

    [path] = machine.folder.glob("out/**/checkpoint-24/adapter_model.safetensors")
    adapter = load_file(path)
    return np.concatenate([adapter[name].ravel() for name in sorted(adapter) if "lora_B" in name])


@pytest.mark.filterwarnings("ignore")  # of the libraries that the tools have chosen
@pytest.mark.parametrize("program", WRAPPERS)
def test_the_adapter_is_the_plain_one_after_a_join_and_a_kill(tmp_path, program):
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    command, config = WRAPPERS[program]
    words = shlex.split(command)
    write_model_and_data(tmp_path)

    with members.Cluster(tmp_path, variables=VARIABLES) as cluster:
        plain, first, second = (cluster.add() for _ in range(3))
        for machine in cluster.machines:
            (machine.folder / "lora.yaml").write_text(COMMON + config.format(folder=tmp_path))
        plain.run(words[words.index(program) :])
        members.expect_status_0([plain])

        line = first.run(words).join_command()
        wait_for_steps(first, 2)
        with frozen(first):
            wait_for_steps(second.run(line), 1)
        wait_for_steps(second, 6)
        first.kill()
        members.expect_status_0([second])
        assert second.output().count("{'loss'") < 24, "the second machine has trained from step 0"

    expected = learned_weights(plain)
    error = np.linalg.norm(learned_weights(second) - expected) / np.linalg.norm(expected)
    print(f"result: the adapter of {program} differs by {error:.1e} of its norm")
    assert error < 1e-3
