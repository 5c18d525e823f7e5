# Tests own_batches.py.
"""With images, a Trainer's worker loads only its own batches. The plain script is the oracle."""

import types

import pytest

pytest.importorskip("trl")

import image_scripts as scripts
import torch
import transformers
from team import assert_near, teams_of

from gradfold._trainer import own_batches

LOADS_ALL = "each worker loads all batches"


@pytest.mark.slow
@pytest.mark.parametrize("script", scripts.SCRIPTS)
def test_the_model_and_the_log_are_those_of_the_plain_script(tmp_path, address, name, script):
    team = teams_of(tmp_path, address, name)
    three = team(scripts.train, 3, name=script)
    result = three.result()
    one = team(scripts.train, 1, name=script)
    assert result == one.result()
    rounding = 2e-3 if script == "float16" else 1e-4
    assert_near(result, team(scripts.train, 0, name=script).result(), rounding)

    options, loads_own = scripts.SCRIPTS[script]
    assert one.log(0).count(LOADS_ALL) == (0 if loads_own else 1)
    if loads_own and "dataloader_num_workers" not in options and "compiled" not in script:
        for worker in range(3):
            assert three.count("loaded", worker) == three.count("computed", worker)


@pytest.mark.slow
@pytest.mark.parametrize(
    "floats, is_worthwhile",
    [
        ({}, False),
        ({"labels": torch.ones(3), "attention_mask": torch.ones(3), "score": 0.5}, False),
        ({"input_values": torch.ones(3)}, True),
    ],
)
def test_text_keeps_the_reader_that_compares_all_batches(floats, is_worthwhile):
    rows = [{"input_ids": torch.arange(3), **floats}] * 4
    trainer = object.__new__(transformers.Trainer)
    vars(trainer).update(args=types.SimpleNamespace(), label_names=[])
    loader = torch.utils.data.DataLoader(rows, 2)
    assert own_batches.is_worthwhile(trainer, loader) == is_worthwhile
