# Tests _client/environment.py, _util/env.py, lib/setting.c, base/settings.c.
"""GRADFOLD_ variables mean the same in the library, the package and `gradfold worker`."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from harness import ROOT

import gradfold
from gradfold._client import environment
from gradfold._util import env


@contextlib.contextmanager
def open_loop(address, name):
    state = {"w": np.zeros(3)}
    with gradfold.connect(address) as client:
        with gradfold.ElasticLoop(client, name, state, like=np.zeros(3), microbatches=1) as loop:
            yield loop


@pytest.mark.parametrize(
    "variable, value, forms",
    [
        ("INSECURE", "maybe", "on or off"),
        ("TRACE", "2", "on or off"),
        ("LOSSLESS", "tunel", "off, on or tunnel"),
        ("TOKEN_FILE", "~/token", "full path"),
        ("CHECKPOINT_DIR", '"/jobs"', "quotes"),
        ("CHECKPOINT_EVERY", "1e3", "a whole number from 1"),
        ("JOB", "digits\r", "carriage return"),
        ("MICROBATCHES", "auto", "a whole number from 1"),
        ("ROUNDING", "on", "off, coarse or fine"),
        ("NON_FINITE", "skip", "reject or propagate"),
        ("MEAN_CACHE_MIB", "default", "a whole number from 0"),
        ("HOST_MEMORY", "-1", "a size"),
        ("PUSH_ALONE", "always", "on or off"),
        ("IO_THREADS", "9", "from 0 to 8"),
    ],
)
def test_a_wrong_variable_is_named_with_the_allowed_forms(
    address, name, monkeypatch, variable, value, forms
):
    monkeypatch.setenv(f"GRADFOLD_{variable}", value)
    with pytest.raises(
        (gradfold.InvalidArgument, ValueError), match=f"GRADFOLD_{variable} .*{forms}"
    ):
        with open_loop(address, name):
            pass


def test_a_loop_trains_with_values_as_people_type_them(address, name, monkeypatch):
    values = {"LOSSLESS": "False", "NON_FINITE": "Propagate", "HOST_MEMORY": "1.5Gi", "TRACE": ""}
    values["PORT"] = "tcp://10.0.0.1:7433"  # Kubernetes sets this for a Service named gradfold
    for variable, value in values.items():
        monkeypatch.setenv(f"GRADFOLD_{variable}", value)
    with open_loop(address, name) as loop:
        means = []
        for _ in loop.steps(1):
            for index in loop.microbatches():
                loop.push(index, np.full(3, np.inf))
            means.append(loop.mean()[0])
    assert means == [np.inf]


def test_the_package_reads_words_in_their_usual_spelling(monkeypatch):
    monkeypatch.setenv(env.COMPRESSION, "INT8")
    monkeypatch.setenv(env.ROUNDING, "False")
    monkeypatch.setenv(env.BACKGROUND_PUSH, "No")
    assert (environment.text(env.COMPRESSION), environment.text(env.ROUNDING)) == ("int8", "off")
    assert not environment.is_on(env.BACKGROUND_PUSH, default=True)


def test_each_variable_of_the_reference_is_in_the_table():
    page = Path(ROOT, "docs/reference/commands.md").read_text("utf-8")
    variables = set(re.findall(r"(?m)^\| `(GRADFOLD_\w+)`", page)) - {env.TOKEN}
    assert len(variables) > 15
    for variable in variables:
        with pytest.raises(environment.WrongSetting, match="carriage return"):
            environment.parse(variable, "1\r", variable)


@pytest.mark.slow
@pytest.mark.parametrize(
    "option, variable, value, message",
    [
        ("--state-dir=~/state", "TRACE", "", "--state-dir.*no shell has expanded"),
        ("--checkpoint-dir=~/jobs", "TRACE", "", "--checkpoint-dir.*no shell has expanded"),
        ("--rounding=Fine", "CHECKPOINT_DIR", "jobs\r", "GRADFOLD_CHECKPOINT_DIR.*carriage return"),
        ("--rounding=Fine", "LOG_LEVEL", "loud", "GRADFOLD_LOG_LEVEL 'loud': expected debug"),
        ("--rounding=Fine", "SECRET", f'"{"s" * 32}"', r"GRADFOLD_SECRET '\.\.\.': the quotes"),
    ],
)
def test_the_worker_command_follows_the_same_rules(
    tmp_path, monkeypatch, option, variable, value, message
):
    monkeypatch.setenv(f"GRADFOLD_{variable}", value)
    program = "import sys; from gradfold._cli import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "worker", "--job=a", option, "true"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2 and re.search(message, done.stderr), done.stderr
    assert not list(tmp_path.iterdir())
