"""Runs the programs of the README and of docs/push-pull.md."""

import re

import pytest
from pages import PAGES, TOP, blocks, pasted
from test_examples import run_all


@pytest.fixture(autouse=True)
def server_in_the_environment(address, monkeypatch):
    monkeypatch.setenv("GRADFOLD_SERVER", address)


def test_the_numpy_program():
    program = pasted("docs/push-pull.md", "# push_pull.py", "python")
    for _ in range(2):
        [said] = run_all([["-c", program]])
        assert said == pasted("docs/push-pull.md", "[[2.", "text")


def test_the_parameter_server_in_ten_lines():
    program = pasted("README.md", "ten-lines", "python")
    assert run_all([["-c", program]]) == ["[1. 1. 1.]\n"]


def test_the_pytorch_model_learns_its_table():
    pytest.importorskip("torch")
    [said] = run_all([["-c", pasted("README.md", "ServerEmbeddings", "python")]])
    losses = [float(loss) for loss in re.findall(r"loss (.*)", said)]
    assert len(losses) == 200 and losses[0] > 0.05 and losses[-1] < 0.01


def test_the_program_with_a_tree():
    [said] = run_all([["-c", pasted("docs/push-pull.md", "# tree.py", "python")]])
    assert said == pasted("docs/push-pull.md", "['layers.0", "text")


def test_no_example_overrides_the_server_of_the_environment():
    programs = [text for page in PAGES for kind in ("python", "c") for text in blocks(page, kind)]
    programs += [path.read_text("utf-8") for path in TOP.glob("client/examples/*.*")]
    fixed_address = re.compile(r'(?:connect\(|default=|server=)"[\w.]+:\d+"')
    assert not [address for text in programs for address in fixed_address.findall(text)]
