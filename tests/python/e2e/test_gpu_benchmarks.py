"""tests/benchmarks/gpu_report, gpu_rounds and gpu_training run to their end, at small sizes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import gpus
import pytest
from harness import BUILD

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"

pytestmark = pytest.mark.slow


def output_of(program, *arguments, environment):
    command = [sys.executable, BENCHMARKS / program, *arguments]
    variables = {**environment, "GRADFOLD_BUILD": str(BUILD)}
    return subprocess.check_output(command, env=variables, text=True)


@pytest.mark.ci
def test_the_report_has_each_answer_and_names_a_failed_test(tmp_path):
    pytest.importorskip("peft")
    junit = tmp_path / "gpu.xml"
    junit.write_text(
        '<testsuite><testcase name="good"/><testcase name="bad"><failure>'
        "E  AssertionError: Traceback\nE  ValueError: other bits</failure></testcase></testsuite>"
    )
    options = ["--trial", "--tests", junit]
    output = output_of("gpu_report", *options, environment=gpus.variables(tmp_path))
    assert "failure: bad: ValueError: other bits\n1 of the 2 tests" in output
    assert re.search(r"^tiny, alone: [\d.]+ s", output, re.MULTILINE)
    assert re.search(r"^\| 4x64K:2:cuda(?: \| [\d.]+){4} \|$", output, re.MULTILINE)
    assert re.search(r"^\| read-only shared memory \|  \| [\d.]+ \|$", output, re.MULTILINE)


def test_each_row_of_rounds_gets_a_time_for_each_system(tmp_path):
    rows = ["4x64K:2:cuda", "4x64K:3:cpu"]
    options = ["--runs=1", "--seconds=0"]
    output = output_of("gpu_rounds", *rows, *options, environment=gpus.variables(tmp_path))
    timed = re.findall(r"^\| (\S+)(?: \| [\d.]+){4} \|$", output, re.MULTILINE)
    assert timed == rows


def test_a_training_gets_a_time_with_two_workers_and_with_ddp():
    pytest.importorskip("peft")
    without_gpu = {**os.environ, "CUDA_VISIBLE_DEVICES": ""}
    output = output_of("gpu_training", "tiny", "--modes", "two-2", "ddp", environment=without_gpu)
    assert re.findall(r"^tiny, (\S+): [\d.]+ s, ", output, re.MULTILINE) == ["two-2", "ddp"]
