# Tests _util/log.py.
"""The log of the Python package, as `gradfold worker` prints it."""

import logging

import pytest

from gradfold._util import log


@pytest.fixture
def logger(monkeypatch):
    """The package's logger, which gets its settings back after the test."""
    package = logging.getLogger("gradfold")
    level = package.level
    monkeypatch.setattr(package, "handlers", [])
    monkeypatch.setattr(package, "propagate", True)
    yield package
    package.setLevel(level)


def test_a_name_with_control_characters_stays_in_its_line(logger, capsys):
    log.log_to_stderr("gradfold")
    logger.getChild("worker").info("worker %s has joined", "a\nb\tc")
    assert capsys.readouterr().err == "gradfold: worker a\\nb\\tc has joined\n"


@pytest.mark.parametrize("setting, lines", [("debug", 3), ("warning", 1), ("info", 2)])
def test_the_level_hides_lines(logger, capsys, setting, lines):
    log.log_to_stderr("gradfold", setting)
    for level in logging.DEBUG, logging.INFO, logging.WARNING:
        logger.log(level, "a line")
    assert len(capsys.readouterr().err.splitlines()) == lines
