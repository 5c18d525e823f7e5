"""The torchrun command of TOOLS.md on two machines, with DDP inside and a killed first process."""

import importlib.util
import re

import pytest
from cluster import run_script
from pages import pasted

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("transformers"),
                                reason="needs the PyTorch of requirements.txt")

MODEL = """
import os, signal, torch
place = [int(os.environ[name]) for name in ("GRADFOLD_RANK", "RANK", "TORCHELASTIC_RESTART_COUNT")]

class Model(torch.nn.Linear):
    steps = 0

    def forward(self, x):
        if place == [0, 0, 0] and self.steps == 4:
            os.kill(os.getpid(), signal.SIGKILL)
        Model.steps += 1
        store = torch.distributed.group.WORLD.get_group_store()  # old keys fail only some restarts
        assert store.add(f"steps of {place[1]}", 1) == Model.steps, "the store has old keys"
        return {"loss": super().forward(x).square().mean()}

model, x = Model(3, 1), torch.ones(3) + place[0]
"""
LOOP = """
import gradfold.torch
torch.distributed.init_process_group("gloo")
ddp = torch.nn.parallel.DistributedDataParallel(model)
opt = gradfold.torch.DistributedOptimizer(torch.optim.AdamW(ddp.parameters()), ddp)
for step in opt.steps(10):
    ddp(x)["loss"].backward()
    opt.step()
    opt.zero_grad()
"""
END = r"""
os.write(1, f"{place} made {Model.steps} steps and has {model.weight.tolist()}\n".encode())
torch.distributed.barrier()
os._exit(0)
"""


def test_one_restart_brings_a_machine_back(tmp_path):
    command = pasted("client/python/TOOLS.md", "--nproc_per_node 8")
    command = command.replace("node 8", "node 2").replace("RANK=0", "RANK=$1")
    (tmp_path / "with_trainer.py").write_text(MODEL + LOOP + END)
    said = run_script(tmp_path, f"""
        serve ddp
        export GRADFOLD_JOB=ddp GRADFOLD_WORLD_SIZE=2
        torchrun() {{ python3 -m torch.distributed.run "$@"; }}
        machine() {{ {command} }}
        machine 1 &
        machine 0
        wait $!""")
    found = sorted(re.findall(r"\[(\d), \d, (\d)\] made (\d+) steps and has (.*)", said))
    assert [line[:2] for line in found] == [("0", "1")] * 2 + [("1", "0")] * 2, said
    assert int(found[0][2]) < 10 and len({line[3] for line in found}) == 1, said
