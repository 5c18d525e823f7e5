"""Trains a transformer from PyPI with the changes that client/python/README.md shows."""

import os
import re

import pytest
from conftest import HERE
from test_examples import EXAMPLES, run_all

pytest.importorskip("transformers")


def changed(word):
    """Returns transformer.py with the changes of the README that contain the word, and the number
    of new lines."""
    with open(os.path.join(EXAMPLES, "transformer.py"), encoding="utf-8") as file:
        text = file.read()
    with open(os.path.join(HERE, "../../client/python/README.md"), encoding="utf-8") as file:
        [diff] = [found for found in re.findall(r"```diff\n(.*?)```", file.read(), re.DOTALL)
                  if word in found]
    for part in diff.split("...\n"):
        old, new = ("".join(line[1:] for line in part.splitlines(True) if line[0] in " " + sign)
                    for sign in "-+")
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text, len(re.findall(r"^\+.", diff, re.M))


@pytest.fixture
def hashes(address, tmp_path):
    """Returns the hashes of the weights that processes of a changed program end with."""
    def run(word, processes, job, *replacements):
        text, lines = changed(word)
        assert lines <= 10
        for old, new in (("127.0.0.1:7433", address), ('job="gpt"', f'job="{job}"'), *replacements):
            assert text.count(old) == 1, old
            text = text.replace(old, new)
        path = tmp_path / f"{job}.py"
        path.write_text(text, encoding="utf-8")
        said = run_all([[str(path)]] * processes)
        found = [re.search(r"loss [0-3]\.\d+, SHA-256 of the weights: (.*)", one) for one in said]
        assert all(found), said
        return {one.group(1) for one in found}
    return run


@pytest.mark.training
def test_the_program_trains_in_one_process():
    [said] = run_all([[os.path.join(EXAMPLES, "transformer.py")]])
    assert re.search(r"loss [0-3]\.\d+, SHA", said), said


def test_one_process_and_three_train_the_same_weights(hashes):
    one = hashes("ElasticOptimizer", 1, "one")
    assert len(one) == 1 and hashes("ElasticOptimizer", 3, "three") == one


@pytest.mark.training
def test_machines_behind_slow_links_end_with_the_same_weights(hashes):
    assert len(hashes("DiLoCo", 3, "far", ("rounds=10", "rounds=5, sync_every=40"))) == 1
