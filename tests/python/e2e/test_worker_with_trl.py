"""The unchanged `trl sft` fine-tunes a real model on three hosts, through faults.

The model must be in the cache of Hugging Face: `hf download HuggingFaceTB/SmolLM2-135M-Instruct`.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
from pathlib import Path

import network
import pytest

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADAPTER = "out/adapter_model.safetensors"
CONFIG = """
model_name_or_path: {model}
dataset_name: data
output_dir: out
dtype: float32
bf16: false
use_cpu: true
use_peft: true
lora_r: 4
lora_dropout: 0.1
per_device_train_batch_size: 1
gradient_accumulation_steps: 4
gradient_checkpointing: false
max_steps: 16
learning_rate: 1.0e-3
logging_steps: 1
report_to: none
disable_tqdm: true
"""


def start(host, words):
    variables = {"HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
    host.execute([*host.enter, *words], host.folder, network.environment(host.folder) | variables)


def signal_worker(host, number):
    """The worker is the child of the command that has begun a session, and is not the server."""
    for child in set(host.workers()) - set(host.servers()):
        os.killpg(child, number)


@contextlib.contextmanager
def frozen(host):
    """Keeps the training from ending while another worker loads its model."""
    signal_worker(host, signal.SIGSTOP)
    yield
    signal_worker(host, signal.SIGCONT)


def wait_for_steps(host, count):
    for _ in range(count):
        host.wait_for("'loss'")


@pytest.mark.exhaustive
def test_the_adapter_is_that_of_one_undisturbed_worker(tmp_path):
    pytest.importorskip("trl")
    import huggingface_hub
    import peft
    import transformers

    if not (cached := huggingface_hub.try_to_load_from_cache(MODEL, "model.safetensors")):
        pytest.skip(f"needs {MODEL} in the cache of Hugging Face")
    model = Path(cached).parent
    texts = [json.dumps({"text": f"{n} times {n} is {n * n}."}) for n in range(22)]
    training = ["trl", "sft", "--config", "sft.yaml"]

    with network.Network(tmp_path, machines=2, start_server=False) as hosts:
        ann, bob, cy = hosts.server, *hosts.machines
        for host in (ann, bob, cy):
            (host.folder / "sft.yaml").write_text(CONFIG.format(model=model), "utf-8")
            (host.folder / "data").mkdir()
            (host.folder / "data/train.jsonl").write_text("\n".join(texts), "utf-8")

        start(cy, ["gradfold", "worker", "--job", "chat", *training])
        assert cy.status() == 0, cy.output()
        undisturbed = (cy.folder / ADAPTER).read_bytes()
        shutil.rmtree(cy.folder / "out")
        cy.clear()

        first = ["gradfold", "worker", "--job", "chat", "--listen", f"{network.SERVER}:7433"]
        start(ann, [*first, *training])
        ann.wait_for("to add a machine")
        line = ["env", *shlex.split(ann.shell("gradfold token --job chat"))]  # only a worker
        wait_for_steps(ann, 1)
        with frozen(ann):
            start(bob, line)
            bob.wait_for("resumes from step")
        wait_for_steps(bob, 4)
        signal_worker(bob, signal.SIGKILL)
        assert bob.status() == 1
        with frozen(ann):
            start(cy, line)
            cy.wait_for("resumes from step")
        wait_for_steps(cy, 5)

        os.kill(*ann.servers(), signal.SIGKILL)
        assert ann.status() == 1
        # With a new secret, the server would have a key that cy's token does not accept.
        jobs = ann.folder / ".local/state/gradfold-workers"
        secret = (jobs / "chat/secret").read_text().strip()
        shutil.rmtree(jobs)
        start(ann, ["env", f"GRADFOLD_SECRET={secret}", *first, *training])
        cy.wait_for("has lost job")
        assert (cy.status(), ann.status()) == (0, 0), hosts.outputs()

    for host in (ann, cy):
        assert (host.folder / ADAPTER).read_bytes() == undisturbed
    base = transformers.AutoModelForCausalLM.from_pretrained(model)
    tuned = peft.PeftModel.from_pretrained(base, cy.folder / "out")
    assert all(weight.any() for name, weight in tuned.named_parameters() if "lora_B" in name)
