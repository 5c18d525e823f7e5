"""`gradfold check` on the CPU and on stand-in GPUs, which may be broken."""

import math

import gpus
import pytest
from network import Command, environment, needs_launcher

from gradfold._cli.check import Results, judge

RIGHT = {
    "first_step": 4,
    "checkpoint_step": 4,
    "equal": True,
    "error": 1e-6,
    "bytes": 10**7,
    "seconds": {"alone": 0.01, "backend": 0.02, "gloo": 0.03},
    "gpus": 2,
    "peak_bytes": [100, 101],
    "pinned_bytes": 1 << 27,
}


def check(home, *words, gpu_count=0):
    """Returns the exit status and the output. Modules in home/modules come first."""
    variables = gpus.variables(home, gpu_count) if gpu_count else environment(home)
    command = Command(home / "log")
    variables["PYTHONPATH"] = f"{home / 'modules'}:{variables['PYTHONPATH']}"
    command.execute(
        ["gradfold", "check", *words],
        home,
        {**variables, "GRADFOLD_SERVER": "unix:/of/another/training"},
    )
    try:
        status = command.process.wait()
    finally:
        command.kill()
    gpus.check_log(home, gpu_count)
    assert not list(home.glob("**/gradfold-*/log")), "its folder remains"
    return status, command.output()


def write(home, name, text):
    (home / "modules" / name).parent.mkdir(parents=True, exist_ok=True)
    (home / "modules" / name).write_text(text, "ascii")


@pytest.mark.parametrize(
    "change, line",
    [
        ({"first_step": 0}, "restart"),
        ({"equal": False}, "workers"),
        ({"error": 0.01}, "weights"),
        ({"error": math.nan}, "weights"),
        ({"peak_bytes": [100, 150]}, "memory"),
        ({"pinned_bytes": 1 << 29}, "memory"),
    ],
)
def test_each_wrong_result_makes_the_verdict_wrong(change, line):
    is_right, lines = judge(Results(**RIGHT | change))
    assert not is_right and [name for name, text in lines.items() if "WRONG" in text] == [
        line,
        "verdict",
    ]


@pytest.mark.parametrize("change", [{"distance": 0.01}, {"distance": 0.0, "equal": False}])
def test_a_wrong_training_with_nccl_makes_the_verdict_wrong(change):
    is_right, lines = judge(Results(**RIGHT), Results(**RIGHT | change))
    assert not is_right and "WRONG" in lines["NCCL"]


@pytest.mark.parametrize("seconds, verdict", [(0.05, "right here"), (0.07, "right but slow")])
def test_the_speed_is_compared_with_gloo(seconds, verdict):
    is_right, lines = judge(Results(**RIGHT | {"seconds": RIGHT["seconds"] | {"backend": seconds}}))
    assert is_right and verdict in lines["verdict"]


@pytest.mark.slow
def test_a_training_that_fails_is_reported_with_its_reason(tmp_path):
    write(tmp_path, "torch.py", '__version__ = "1.13.0a0"')
    status, text = check(tmp_path)
    assert status == 1 and "FAILED" in text and "PyTorch 1.13.0a0: it needs" in text, text


@pytest.mark.slow
def test_a_training_that_hangs_is_stopped(tmp_path):
    write(tmp_path, "torch.py", "import signal; signal.pause()")
    status, text = check(tmp_path, "--timeout", "200ms")
    assert status == 1 and "has not ended within 0.2 s" in text, text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "gpu_count, fault, status, sentence",
    [
        (0, "", 0, "PyTorch sees NO GPU"),
        (1, "", 0, "gradfold is right"),
        (2, "", 0, "NCCL     right"),
        (1, "torch.cuda.set_rng_state = lambda *_: None", 1, "weights  WRONG"),
    ],
)
def test_a_device_is_judged(tmp_path, gpu_count, fault, status, sentence):
    """`import torch` runs the fault, through an entry point."""
    needs_launcher()
    if fault:
        write(tmp_path, "fault.py", f"def load():\n    import torch\n    {fault}\n")
        write(tmp_path, "fault.dist-info/METADATA", "Name: fault\n")
        write(tmp_path, "fault.dist-info/entry_points.txt", "[torch.backends]\nf = fault:load\n")
    found, text = check(tmp_path, gpu_count=gpu_count)
    device = "cuda" if gpu_count else "cpu"
    assert found == status and sentence in text and f"device   {device}" in text, text
