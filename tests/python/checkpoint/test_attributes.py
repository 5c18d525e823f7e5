"""The rule for attributes of modules: each one is saved up to 1 MiB, or gets a warning."""

import logging

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from gradfold._checkpoint.state import attributes  # noqa: E402


def module_with(**values):
    module = torch.nn.Module()
    vars(module).update(values)
    return module


def test_the_size_of_other_attributes_does_not_matter():
    saved, resumed = (
        module_with(**{name: np.zeros(1 << 20, np.uint8) for name in "abc"}) for _ in range(2)
    )
    watched = attributes.Attributes(saved)
    assert watched.state() == {}
    saved.c[5] = 7
    assert list(watched.state()) == [".c"]
    attributes.Attributes(resumed).load(watched.state())
    assert resumed.c[5] == 7


def test_a_larger_attribute_that_changes_gets_a_warning(monkeypatch):
    warnings = []
    monkeypatch.setattr(logging.Logger, "warning", lambda _, *words: warnings.append(words))
    module = module_with(table=np.zeros((1 << 20) + 1, np.uint8))
    watched = attributes.Attributes(module)
    assert watched.state() == {} and not warnings
    module.table += 1
    assert watched.state() == {}
    assert [words[1] for words in warnings] == ["table"]
