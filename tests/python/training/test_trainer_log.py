"""The figures of TRL that a step's micro-batches give to the Trainer's log."""

import collections
import types

import pytest

transformers = pytest.importorskip("transformers")

from gradfold._trainer.state import Log  # noqa: E402


def test_the_extremes_of_a_step_are_those_of_all_its_completions():
    table = collections.defaultdict(list)
    log = Log(types.SimpleNamespace(state=transformers.TrainerState(), _metrics={"train": table}))
    pushed = collections.defaultdict(list)
    for lengths, terminated in ([3, 9], [3]), ([5, 7], [5, 7]), ([9, 9], [0]):
        with log.diverted() as metrics:
            table["completions/mean_length"].append(sum(lengths) / 2)
            table["completions/max_length"].append(max(lengths))
            table["completions/min_terminated_length"].append(min(terminated))
        for name, value in metrics.items():
            pushed[name].append(value)
    log.add_steps(1, 0.0, {name: sum(own) / len(own) for name, own in pushed.items()}, 3)
    assert {name: set(values) for name, values in table.items()} == {
        "completions/mean_length": {7},
        "completions/max_length": {9},
        "completions/min_terminated_length": {3},
    }
