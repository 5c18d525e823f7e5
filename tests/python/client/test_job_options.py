# Tests job_options.py.
"""A machine that runs the join command gives its workers the same settings as the first machine."""

import argparse
import os
import shlex

import pytest

from gradfold._cli import job_options

WORDS = shlex.split(
    "--checkpoint-dir s3://bucket/jobs --checkpoint-every 7 --rounding fine --microbatches 4 "
    "--local-steps 8 --non-finite propagate"
)
VARIABLES = {
    "GRADFOLD_CHECKPOINT_DIR": "s3://bucket/jobs",
    "GRADFOLD_CHECKPOINT_EVERY": "7",
    "GRADFOLD_ROUNDING": "fine",
    "GRADFOLD_MICROBATCHES": "4",
    "GRADFOLD_LOCAL_STEPS": "8",
    "GRADFOLD_NON_FINITE": "propagate",
}


@pytest.fixture(autouse=True)
def no_variables(monkeypatch):
    for name in VARIABLES.keys() & os.environ.keys():
        monkeypatch.delenv(name)


def parse(words):
    parser = argparse.ArgumentParser()
    job_options.add_to(parser)
    return parser.parse_args(words)


def test_each_option_reaches_the_workers_and_the_join_command():
    args = parse(WORDS)
    assert job_options.variables_of(args) == VARIABLES
    assert job_options.words_of(args) == WORDS


def test_a_variable_of_the_first_machine_becomes_an_option_of_the_join_command(monkeypatch):
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    assert job_options.words_of(parse([])) == WORDS


def test_the_join_command_omits_defaults():
    assert job_options.words_of(parse(["--rounding", "off"])) == []
