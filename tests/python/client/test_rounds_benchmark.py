"""tests/benchmarks/rounds makes its tables, and reports no time for a wrong sum."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from harness import BUILD

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


@pytest.mark.slow
def test_each_row_gets_a_cpu_time_and_a_wall_time():
    rows = [
        "3x4K,calls=each",
        "2x256K,workers=3,pushes=2,durability=memory,calls=async,dtype=float16",
        "20x64,path=tls,durability=memory,calls=into,tree=nested,dtype=int32,reduction=mean",
        "8of1000,path=tcp",
        "allof100,durability=memory",
    ]
    command = [sys.executable, BENCHMARKS / "rounds", *rows, "--runs=1", "--seconds=0"]
    command += ["--no-build", f"--build={BUILD}", "--rivals", "disk"]
    lines = subprocess.check_output(command, text=True).splitlines()
    cells = [line.strip("|").split("|") for line in lines if line.startswith("| `")]
    assert [name.strip(" `") for name, _, _ in cells] == 2 * rows
    assert all(float(gradfold.replace(",", "")) > 0 for _, gradfold, _ in cells)
    assert [bool(floor.strip()) for _, _, floor in cells] == 2 * [True, False, False, True, False]


def test_a_row_over_its_budget_of_cpu_time_fails(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    rounds = runpy.run_path(str(BENCHMARKS / "rounds"))
    row, cost = rounds["Row"].parse("lora"), rounds["Cost"]
    results = {
        ("gradfold", row): [cost(1, 120), cost(1, 240), cost(1, 900)],
        ("baseline", row): [cost(1, 100), cost(1, 200), cost(1, 100)],
    }
    rounds["check_budget"]([row], results, 1.25)
    with pytest.raises(rounds["Failed"], match="exceed the budget of 1.1: lora"):
        rounds["check_budget"]([row], results, 1.1)


def test_one_wrong_element_is_noticed(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    from rounds_worker import Row, check_sums, gradients_of

    row = Row.parse("3x4K")
    first, second = gradients_of(row, 0), gradients_of(row, 1)
    sums = {name: first[name] + second[name] for name in first}
    check_sums(row, sums, range(2))
    sums["layer.2.weight"][-1] += 1e-4
    with pytest.raises(RuntimeError, match="is wrong"):
        check_sums(row, sums, range(2))


@pytest.mark.parametrize("model", ["8of1000", "allof10"])
def test_held_weights_that_lack_their_pushes_are_noticed(monkeypatch, model):
    monkeypatch.syspath_prepend(BENCHMARKS)
    from weights_worker import Row, check_weights, first_weights

    row = Row.parse(model)
    check_weights(row, lambda ids: first_weights(row)[ids], [0, 0])
    with pytest.raises(RuntimeError, match="are wrong"):
        check_weights(row, lambda ids: first_weights(row)[ids], [1, 0])
