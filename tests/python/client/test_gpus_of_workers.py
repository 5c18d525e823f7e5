# Tests gpus.py.
"""Which devices get a worker. Small programs stand for PyTorch's answer and for nvidia-smi."""

import os

import pytest

from gradfold._cli import gpus

CUDA, HIP, ROCR = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"
WHOLE = "GPU 0: A100 (UUID: GPU-a)\nGPU 1: A100 (UUID: GPU-b)\n"
DIVIDED = (
    "GPU 0: A100 (UUID: GPU-a)\n"
    "  MIG 3g.20gb     Device  0: (UUID: MIG-x)\n"
    "  MIG 3g.20gb     Device  1: (UUID: MIG-y)\n"
    "GPU 1: A100 (UUID: GPU-b)\n"
)
# The variables, PyTorch's version of HIP and its count, nvidia-smi's listing, the workers' GPUs,
# and the variables in which the workers get them.
MACHINES = {
    "no GPU": ({}, None, 0, None, [], []),
    "hidden GPUs": ({CUDA: ""}, None, 2, DIVIDED, [], []),
    "all GPUs": ({}, None, 2, WHOLE, ["0", "1"], [CUDA]),
    "no nvidia-smi": ({}, None, 2, None, ["0", "1"], [CUDA]),
    "a missing GPU": ({CUDA: "1, 0,9"}, None, 2, WHOLE, ["1", "0"], [CUDA]),
    "Slurm on NVIDIA": ({CUDA: "2,3", ROCR: "2,3"}, None, 2, WHOLE, ["2", "3"], [CUDA]),
    "HIP's list on NVIDIA": ({CUDA: "2,3", HIP: "0"}, None, 2, WHOLE, ["2", "3"], [CUDA, HIP]),
    "listed MIG": ({CUDA: "MIG-x,MIG-y,"}, None, 1, DIVIDED, ["MIG-x", "MIG-y"], [CUDA]),
    "one of the MIG": ({CUDA: "MIG-y"}, None, 1, DIVIDED, ["MIG-y"], [CUDA]),
    "all MIG": ({}, None, 1, DIVIDED, ["MIG-x", "MIG-y", "GPU-b"], [CUDA]),
    "all of AMD": ({}, "7.0", 2, DIVIDED, ["0", "1"], [CUDA]),
    "HIP's list": ({HIP: "4,5", CUDA: "0"}, "7.0", 2, None, ["4", "5"], [CUDA, HIP]),
    "ROCR's list": ({ROCR: "4,5"}, "7.0", 2, None, ["0", "1"], [CUDA, HIP]),
    "one of ROCR's list": ({ROCR: "4,5", CUDA: "1"}, "7.0", 2, None, ["1"], [CUDA, HIP]),
}


@pytest.mark.parametrize("machine", MACHINES)
def test_each_device_gets_one_worker(machine, monkeypatch, tmp_path):
    variables, hip, count, listing, expected, given = MACHINES[machine]
    (tmp_path / "torch.py").write_text(
        f"class version: hip = {hip!r}\nclass cuda: device_count = is_available = lambda: {count}\n"
    )
    if listing:
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\ntest $1 = -L && echo '{listing}'\n")
        (tmp_path / "nvidia-smi").chmod(0o755)
    for name in CUDA, HIP, ROCR:
        monkeypatch.delenv(name, raising=False)
    for name, value in (variables | dict.fromkeys(["PATH", "PYTHONPATH"], str(tmp_path))).items():
        monkeypatch.setenv(name, value)
    assert list(gpus.variables_of_each().items()) == [
        (gpu, dict.fromkeys(given, gpu)) for gpu in expected
    ]


def test_pytorch_counts_one_gpu_of_a_scheduler_in_each_worker(monkeypatch):
    """With PyTorch's own parser of the variables, and an imitated count of AMD's library."""
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(os, "environ", {ROCR: "4,5"})
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(gpus, "_ask_pytorch", lambda: (True, 2))
    seen = []
    for variables in gpus.variables_of_each().values():
        monkeypatch.setattr(os, "environ", {ROCR: "4,5", **variables})
        seen.append(torch.cuda._parse_visible_devices())
    monkeypatch.undo()
    assert seen == [[0], [1]]
