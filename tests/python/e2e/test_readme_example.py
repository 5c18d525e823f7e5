"""Runs the NumPy program of docs/parameter-server.md."""

from pages import pasted
from test_examples import run_all


def test_the_numpy_program(address):
    program = pasted("docs/parameter-server.md", "# push_pull.py", "python")
    [said] = run_all([["-c", program.replace("127.0.0.1:7433", address)]])
    assert said == "[[2. 2. 2.]\n [2. 2. 2.]] 2\n"
