"""Tools with their own checkpoints lose machine 0 with its disk, and have no shared one.

The oracle is the tool's own resume from the same checkpoint, under torchrun in one directory."""

import json
import re
import shutil
import subprocess
import sys

import pytest

pytest.importorskip("torch")

import network as networks
from network import Network, environment
from pages import pasted
from test_tools import trainer_options, write_model_and_data

# The sitecustomize.py of the machines. DeepSpeed makes several optimizer steps in a Trainer's step.
SITE = """
import cpu_as_gpu
from _gradfold_startup.imports import after_import

def watch(module):
    import held
    module.DefaultFlowCallback.on_step_begin = (
        lambda self, args, state, control, **_: held.before(state.global_step)
    )

after_import("transformers.trainer_callback", watch)
cpu_as_gpu.install()
"""

FABRIC = """
import os, held, lightning, torch

fabric = lightning.Fabric(accelerator="cpu", strategy="ddp", devices=1, num_nodes=2)
fabric.launch()
torch.manual_seed(0)
model = torch.nn.Linear(300, 300)
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters()))
state = {"model": model, "optimizer": optimizer, "step": 0}
if os.path.exists("out/last.ckpt"):
    fabric.load("out/last.ckpt", state)
print("first step", state["step"], flush=True)
while state["step"] < 12:
    held.before(state["step"])
    inputs = torch.full((2, 300), state["step"] + fabric.global_rank / 2)
    optimizer.zero_grad()
    fabric.backward(model(inputs).square().mean())
    optimizer.step()
    state["step"] += 1
    if state["step"] in (4, 12):
        fabric.save("out/last.ckpt", state)
held.result(model.parameters())
"""


def lose_machine_0(network, step, mirrored):
    network.wait_until_held(step)
    lost, other = sorted(network.machines, key=lambda machine: machine.starts())
    other.wait_for(mirrored)
    kept = network.folder / "shared"
    for machine in (other, lost):
        if (machine.folder / "out").exists():
            shutil.copytree(machine.folder / "out", kept / "out", dirs_exist_ok=True)
    lost.vanish()
    other.wait_for(f"waiting for {lost.name}")
    network.release(step)
    lost.start()
    network.finish()
    return lost, other, kept


def under_torchrun(folder, *command):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    variables = environment(folder) | {"HELD_FOLDER": str(folder)}
    words = [*torchrun, "--nproc-per-node=2", *command]
    done = subprocess.run(words, cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.exhaustive
def test_a_fabric_script_resumes_by_its_own_code(tmp_path):
    pytest.importorskip("lightning")
    *options, script = pasted("docs/mirror.md", "--mirror").split()[4:]
    with Network(tmp_path, machines=2) as network:
        network.hold(7)
        network.run("fabric", FABRIC, options=options, command=[script])
        lost, other, shared = lose_machine_0(network, 7, "mirrored '.*/out'")
        assert re.findall(r"first step (\d+)", other.output()) == ["0", "4"]
        final = [(machine.folder / "out/last.ckpt").read_bytes() for machine in (lost, other)]
        assert final[0] == final[1] != (shared / "out/last.ckpt").read_bytes()
        (shared / "train.py").write_text(FABRIC.replace("devices=1, num_nodes=", "devices="))
        under_torchrun(shared, "train.py")
        assert network.results()[0] == (shared / "result.0").read_text()


# The Trainer's own checkpoints are the same with and without an engine, which would need a GPU.
FOLDS = """
import os, recorded
from gradfold._integrations import trainer_mirror

trainer_mirror.is_needed = lambda trainer: True
for fold in range(2):
    model = recorded.Model()
    recorded.make_trainer(model, max_steps=4, save_strategy="steps", save_steps=4).train()
os._exit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""


@pytest.mark.exhaustive
def test_a_fold_never_resumes_from_the_checkpoint_of_another(tmp_path):
    pytest.importorskip("transformers")
    networks.needs_launcher()
    (tmp_path / "train.py").write_text(FOLDS)
    command = networks.Command(tmp_path / "log")
    command.execute(["gradfold", "run", "train.py"], tmp_path, environment(tmp_path))
    try:
        assert command.status() != 0
    finally:
        command.kill()
    assert "another training of this script has replaced it" in command.output()


def zero(stage):
    sizes = {"reduce_bucket_size": 1e4, "allgather_bucket_size": 1e4}
    config = {
        "zero_optimization": {"stage": stage, "stage3_gather_16bit_weights_on_model_save": True},
        "train_micro_batch_size_per_gpu": "auto",
        "gradient_clipping": "auto",
    }
    config["zero_optimization"] |= sizes
    return {"deepspeed": config}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "engine",
    [
        pytest.param(zero(2), id="zero2"),
        pytest.param(zero(3), id="zero3"),
        pytest.param(
            {"fsdp": "full_shard", "fsdp_config": {"version": 1, "sync_module_states": False}},
            id="fsdp1",
        ),
    ],
)
def test_trl_resumes_with_no_option_and_no_changed_line(tmp_path, monkeypatch, engine):
    pytest.importorskip("deepspeed")
    pytest.importorskip("trl")
    write_model_and_data(tmp_path)
    options = trainer_options(tmp_path) | engine | {"dataset_name": str(tmp_path / "data")}
    options |= {"use_cpu": False, "dataloader_pin_memory": False, "save_total_limit": 2}
    options["report_to"] = "tensorboard"
    for name in ("deepspeed", "fsdp_config"):
        if name in options:
            (tmp_path / f"{name}.json").write_text(json.dumps(options[name]))
            options[name] = tmp_path / f"{name}.json"
    command = ["trl", "sft", *(f"--{name}={value}" for name, value in options.items())]
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(SITE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=":")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setattr(networks, "SECONDS", 3 * networks.SECONDS)  # the tools import a lot

    with Network(tmp_path, machines=2) as network:
        network.hold(8)
        network.run("sft", "", command=command)
        lost, other, shared = lose_machine_0(network, 8, "mirrored '.*/checkpoint-6'")
        assert re.search("the Trainer resumes from '.*/checkpoint-6'", lost.output())
        assert "a failure costs the work since" in other.output()
        loggers = {path.read_text() for path in lost.folder.glob("out/*/gradfold_loggers.json")}
        assert loggers == {(shared / "out/checkpoint-6/gradfold_loggers.json").read_text()}
        assert "gradfold: cannot" not in network.outputs()
        for machine in (lost, other):  # only rank 0 deletes old checkpoints
            names = {path.name for path in machine.folder.glob("out/checkpoint-*")}
            assert names == {"checkpoint-9", "checkpoint-12"}

    resume = "--resume_from_checkpoint=out/checkpoint-6"
    under_torchrun(shared, "-m", "trl.scripts.sft", *command[2:], resume)
    weights = [folder / "out/model.safetensors" for folder in (lost.folder, shared)]
    assert weights[0].read_bytes() == weights[1].read_bytes()
