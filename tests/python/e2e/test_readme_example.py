"""Runs the NumPy programs of the README and of docs/push-pull.md."""

from pages import pasted
from test_examples import run_all


def test_the_numpy_program(address):
    program = pasted("docs/push-pull.md", "# push_pull.py", "python")
    for _ in range(2):
        [said] = run_all([["-c", program.replace("127.0.0.1:7433", address)]])
        assert said == pasted("docs/push-pull.md", "[[2.", "text")


def test_the_parameter_server_in_ten_lines(address):
    program = pasted("README.md", "ten-lines", "python")
    assert run_all([["-c", program.replace("127.0.0.1:7433", address)]]) == ["[1. 1. 1.]\n"]


def test_the_program_with_a_tree(address):
    program = pasted("docs/push-pull.md", "# tree.py", "python")
    [said] = run_all([["-c", program.replace("127.0.0.1:7433", address)]])
    assert said == pasted("docs/push-pull.md", "['layers.0", "text")
