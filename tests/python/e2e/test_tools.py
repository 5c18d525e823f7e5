"""Public tools with no changed line and no shared disk lose machine 0, with its disk.

The oracle is the file that the tool writes in an undisturbed run."""

import json
import re
import shutil
import subprocess
import sys

import pytest

torch = pytest.importorskip("torch")

import network as networks  # noqa: E402
from machines import die, weights_of  # noqa: E402
from network import Network  # noqa: E402
from starts import assert_same, start  # noqa: E402

STEPS, OWN_INTERVAL, LOST_AT = 12, 3, 8
WORDS = [f"w{number}" for number in range(40)]

# The sitecustomize.py of the machines. It lets the test hold a step from outside of the tool.
HOLD = """
import itertools
from _gradfold_startup.imports import after_import

def watch(module):
    import held
    steps = itertools.count()
    module.register_optimizer_step_pre_hook(lambda *_: held.before(next(steps)))

after_import("torch.optim.optimizer", watch)
"""

LIGHTNING = f"""
import os, torch, pytorch_lightning as lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))

    def training_step(self, batch, _):
        return (self.net(batch) - batch[:, :1]).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)

lightning.seed_everything(0)
saving = lightning.callbacks.ModelCheckpoint(
    "out", save_last=True, every_n_train_steps={OWN_INTERVAL}
)
trainer = lightning.Trainer(num_nodes=2, max_steps={STEPS}, callbacks=[saving])
module, loader = Module(), torch.utils.data.DataLoader(torch.randn(20, 4), 2, shuffle=True)
trainer.fit(module, loader, ckpt_path="out/last.ckpt" if os.path.exists("out/last.ckpt") else None)
if trainer.is_global_zero:
    with open("out/weights", "w") as file:
        print([parameter.tolist() for parameter in module.parameters()], file=file)
"""


def write_model_and_data(folder):
    """A tiny Llama with dropout, and texts for it."""
    import tokenizers
    import transformers

    vocabulary = {word: number for number, word in enumerate(["<unk>", "</s>", *WORDS])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")
    tokenizer.save_pretrained(folder / "model")
    config = transformers.LlamaConfig(
        vocab_size=len(vocabulary),
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        attention_dropout=0.1,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    texts = [" ".join(WORDS[first : first + 8]) for first in range(20)]
    (folder / "data").mkdir()
    (folder / "data/train.json").write_text(json.dumps([{"text": text} for text in texts]))


def trainer_options(folder):
    return {
        "model_name_or_path": str(folder / "model"),
        "output_dir": "out",
        "max_steps": STEPS,
        "save_steps": OWN_INTERVAL,
        "per_device_train_batch_size": 2,
        "learning_rate": 0.01,
        "use_cpu": True,
        "bf16": False,
        "report_to": "none",
    }


def lightning(folder):
    """Returns the command, and the file with its result."""
    pytest.importorskip("pytorch_lightning")
    return ["train.py"], "weights"


def trl_sft(folder):
    pytest.importorskip("trl")
    write_model_and_data(folder)
    options = trainer_options(folder) | {"dataset_name": folder / "data"}
    words = [f"--{name}={value}" for name, value in options.items()]
    return ["trl", "sft", *words], "model.safetensors"


def llama_factory(folder):
    """It needs an older transformers, so it gets its own environment."""
    pytest.importorskip("transformers")
    write_model_and_data(folder)
    uv = [sys.executable, "-m", "uv", "--quiet"]
    subprocess.run([*uv, "venv", "--python", sys.executable, folder / "venv"], check=True)
    packages = [
        "llamafactory==0.9.5",
        f"torch=={torch.__version__.partition('+')[0]}",
        "cffi",
        "xxhash",
    ]
    subprocess.run([*uv, "pip", "install", "--python", folder / "venv", *packages], check=True)
    datasets = {
        "texts": {"file_name": "train.json", "columns": {"prompt": "text", "response": "text"}}
    }
    (folder / "data/dataset_info.json").write_text(json.dumps(datasets))
    options = trainer_options(folder) | {
        "stage": "sft",
        "do_train": True,
        "finetuning_type": "lora",
        "template": "empty",
        "dataset": "texts",
        "dataset_dir": str(folder / "data"),
    }
    (folder / "train.yaml").write_text(json.dumps(options))
    command = ["llamafactory-cli", "train", folder / "train.yaml"]
    return command, "adapter_model.safetensors"


@pytest.mark.exhaustive
@pytest.mark.parametrize("tool", [lightning, trl_sft, llama_factory])
def test_an_unchanged_tool_loses_machine_0_and_ends_bitwise_identical(tmp_path, monkeypatch, tool):
    command, result = tool(tmp_path)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(HOLD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=":")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("PATH", str(tmp_path / "venv/bin"), prepend=":")
    monkeypatch.setattr(networks, "SECONDS", 3 * networks.SECONDS)  # the tools import a lot

    def train(job):
        network.run(job, LIGHTNING, command=command)

    def take_result():
        network.finish()
        (path,) = tmp_path.glob(f"host*/out/{result}")
        weights = path.read_bytes()
        for folder in tmp_path.glob("host*/out"):
            shutil.rmtree(folder)
        return weights

    with Network(tmp_path, machines=2) as network:
        train("undisturbed")
        right = take_result()
        assert "saves checkpoints automatically" in network.machines[0].output()
        assert not re.search("gradfold: (cannot|.*warning)", network.outputs())

        network.hold(LOST_AT)
        train("disturbed")
        network.wait_until_held(LOST_AT)
        lost, other = sorted(network.machines, key=lambda machine: machine.starts())
        lost.vanish()
        other.wait_for(f"waiting for {lost.name}")
        network.release(LOST_AT)
        lost.start()
        assert take_result() == right
        assert "resumed from step" in lost.output()


def with_a_moving_reference(again, folder, method, dies):
    """Returns the weights, and the token counts of the log."""
    import datasets
    import transformers
    import trl

    import gradfold.transformers

    class Failure(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if dies and not again and state.global_step == 5:
                die()

    options = trainer_options(folder) | {"max_steps": 8, "save_strategy": "no", "logging_steps": 1}
    options |= {"sync_ref_model": True, "ref_model_sync_steps": 3, "beta": 0.1}
    model = options.pop("model_name_or_path")
    rows = {"prompt": WORDS[:8], "chosen": [" w8 w9"] * 8, "rejected": [" w10"] * 8}
    common = {"train_dataset": datasets.Dataset.from_dict(rows), "callbacks": [Failure]}
    if method == "dpo":
        trainer = trl.DPOTrainer(model, args=trl.DPOConfig(**options), **common)
    else:
        args = trl.GRPOConfig(num_generations=2, max_completion_length=8, **options)
        trainer = trl.GRPOTrainer(
            model, lambda completions, **_: list(map(len, completions)), args, **common
        )
    gradfold.transformers.resume(trainer, every=4)
    trainer.train()
    return weights_of(trainer.model), [row.get("num_tokens") for row in trainer.state.log_history]


@pytest.mark.exhaustive
@pytest.mark.parametrize("method", ["dpo", "grpo"])
def test_trl_resumes_its_reference_model_and_its_token_count(tmp_path, address, name, method):
    pytest.importorskip("trl")
    write_model_and_data(tmp_path)
    options = {"folder": tmp_path, "method": method}
    resumed = start(address, name, 2, with_a_moving_reference, dies=True, **options)
    assert "resumed from step 4" in resumed.said
    assert_same(resumed, start(address, None, 2, with_a_moving_reference, dies=False, **options))
