"""What a launcher learns from the Python of a worker, and which run a command then belongs to."""

import contextlib
import json
import os
import subprocess
import sys

import pytest
import stores

import _gradfold_startup
from _gradfold_startup import messages, seeds
from gradfold._launcher.core.sources import Sources
from gradfold._launcher.identity import Identity
from gradfold._launcher.storage import checkpoint_directory


class Worker:
    """Runs train.py with the variables of `gradfold run`, and keeps what its launcher hears."""

    def __init__(self, directory):
        self._directory = directory

    def run(self, script, *arguments, **variables):
        (self._directory / "train.py").write_text(script)
        self.launcher = stores.Launcher()
        site = os.path.join(_gradfold_startup.__path__[0], "site")
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([site, os.environ["PYTHONPATH"], "extra"]),
            "GRADFOLD_ATTEMPT_ID": "1",
            "RANK": "3",
            **self.launcher.variables,
            seeds.VARIABLE: "7",
            **variables,
        }
        command = [sys.executable, "train.py", *arguments]
        output = subprocess.run(command, env=environment, capture_output=True, text=True).stdout
        self.reports = self.launcher.catch_up().workers
        return output


@pytest.fixture
def worker(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Worker(tmp_path / "project")


READS = """
import json, os, pathlib, sys, _gradfold_startup.sources, models.net
for path in "configs/a.yaml", sys.argv[1][9:], "../other.yaml", ".cache/b.json", "data.txt":
    pathlib.Path(path).read_text()
json.load(open("progress.json"))
open("generated.json", "w").close(), open("generated.json").close()
_gradfold_startup.sources.stop()
open("sample.json").close()
open("new", "w").close(), os.replace("new", "progress.json")
"""


def test_the_files_of_a_run_are_its_modules_and_what_it_only_reads_before_its_loop(worker):
    expected = ["train.py", "models/net.py", "configs/a.yaml", "../named.toml"]
    others = "../other.yaml .cache/b.json data.txt progress.json sample.json unused.py".split()
    for path in expected + others:
        os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
        with open(path, "w") as file:
            file.write("0")
    worker.run(READS, "--config=../named.toml")
    sources = Sources(Identity.of(["train.py", "--config=../named.toml"], True))
    for message in worker.launcher.heard:
        if isinstance(message, (messages.FileRead, messages.FileWritten)):
            sources.handle(message)
    [order] = sources.decide()
    sources.on_hashed(sources.identity.hashes_of(order.names))
    saved = sources.identity
    assert sorted(saved.files) == sorted(expected)

    for path in expected[1:3] + others:
        with open(path, "w") as file:
            file.write("1")
    now = Identity.of(["./train.py", "--config=../named.toml", "--lr", "2"], True)
    assert now.with_files(saved.files).changes_since(saved) == [
        "it had no arguments '--lr 2'",
        "configs/a.yaml, models/net.py have changed",
    ]


@pytest.mark.parametrize(
    "script, text",
    [
        ("import absent", "has failed: ModuleNotFoundError: No module named 'absent'"),
        ("import sys; sys.excepthook = print; {}['key']", "has failed: KeyError: 'key'"),
        ("import sys\ntry: 1 / 0\nexcept Exception: sys.exit(1)", "has failed: ZeroDivisionError"),
        ("import sys; sys.exit('the loss is NaN')", "has failed: SystemExit: the loss is NaN"),
        ("import sys; sys.exit(1)", "ended with exit status 1"),
    ],
)
def test_the_exception_of_a_worker_is_reported_with_its_rank(worker, script, text):
    worker.run(script)
    failure = worker.reports.failure(0, "3", exit_code=1)
    assert failure.text.startswith(f"rank 3 on {os.uname().nodename} {text}")


def test_a_real_exception_goes_before_an_earlier_one_of_a_rank_that_waited(worker):
    worker.run(
        "import os, subprocess, sys\n"
        "waits = 'class DistError(Exception): pass\\nraise DistError'\n"
        "subprocess.run([sys.executable, '-c', waits], env=os.environ | {'RANK': '2'})\n"
        "raise OSError('no data')"
    )
    failure = worker.reports.failure(0, "2", exit_code=1)
    assert failure.text.startswith("rank 3") and not failure.is_symptom


@pytest.mark.parametrize("name, stops", [("SIGTERM", True), ("SIGUSR1", False)])
def test_a_handled_request_to_stop_is_noted(worker, name, stops):
    script = f"""
import signal
from gradfold._torch_utils import progress
progress.on_loop()
signal.signal(signal.{name}, lambda *_: print("handled"))
signal.raise_signal(signal.{name})
"""
    assert worker.run(script) == "handled\n"
    failure = worker.reports.stop_signal(is_checkpointing=False)
    assert failure.text.startswith("rank 3") if stops else failure is None


DRAWS = """
import json, random, subprocess, sys
{first_line}
import numpy
child = [sys.executable, "-c", "import random; print(random.random())"]
print(json.dumps([random.random(), numpy.random.rand(), float(subprocess.check_output(child))]))
"""


def test_seeds_depend_on_run_and_rank_and_yield_to_those_of_the_script(worker):
    def draws(first_line="", **variables):
        return json.loads(worker.run(DRAWS.format(first_line=first_line), **variables))

    first = draws()
    for other, expected in [
        (draws(), [True, True, False]),
        (draws(RANK="4"), [False] * 3),
        (draws(**{seeds.VARIABLE: "8"}), [False] * 3),
        (draws("random.seed(0)"), [False, True, False]),
    ]:
        assert [a == b for a, b in zip(first, other)] == expected


REPEATS = """
import multiprocessing, os, subprocess, sys, numpy, _gradfold_startup.seeds
def draw(_):
    print(numpy.random.rand(), flush=True)
if sys.argv[1:]:
    sys.exit(draw(0))
for _ in range(2):
    (fork := multiprocessing.get_context("fork").Process(target=draw, args=[0])).start()
    fork.join()
    _gradfold_startup.seeds.pass_to_child()
    subprocess.run([sys.executable, "train.py", "repetition"])
"""


def test_forks_and_repetitions_get_numbers_of_their_own(worker):
    first, second = (worker.run(REPEATS).split() for _ in range(2))
    assert len(set(first)) == 4 and first[1::2] == second[1::2]


def test_a_library_that_imports_pytorch_is_adapted_without_the_path_of_the_launcher(worker):
    with open("pytorch_lightning.py", "w") as file:
        file.write("import torch\nclass Trainer:\n    def fit(self): pass")
    script = "import pytorch_lightning as pl, this; print(hasattr(pl.Trainer.fit, '__wrapped__'))"
    assert worker.run(script, PYTHONPATH=os.environ["PYTHONPATH"]).endswith("True\n")


def test_another_sitecustomize_still_runs(worker):
    os.mkdir("extra")
    with open("extra/sitecustomize.py", "w") as file:
        file.write("print('mine')")
    assert worker.run("") == "mine\n"


INTERRUPTED = """
import os
class OtherWriter:
    def __str__(self):
        os.write(1, b"another line\\n")
        return "3"
print("step", OtherWriter())
print("50 %", end="\\r")
os._exit(0)
"""


def test_a_line_is_written_whole_and_at_once(worker):
    assert worker.run(INTERRUPTED, PYTHONUNBUFFERED="1") == "another line\nstep 3\n50 %\n"


def test_only_resume_takes_the_last_run_with_other_arguments(tmp_path):
    def command(*words):
        return Identity.of(list(words), is_python_file=words[0].endswith(".py"))

    jobs = {
        "first": command("train.py", "1"),
        "second": command("train.py", "2"),
        "second.previous": command("train.py", "2"),
        "tool": command("trl", "sft"),
        "wrapped": command("python", "-u", "a.py"),
    }
    for seconds, (job, identity) in enumerate(jobs.items()):
        with contextlib.closing(checkpoint_directory.claim(tmp_path / job, True)) as directory:
            directory.record.identity = identity
            directory.record.default_name = repr(identity.arguments)
            directory.save(directory.record)
            file = directory.path / "generation1-loop0/step1.ckpt"
            file.parent.mkdir(), file.touch(), os.utime(file, (seconds, seconds))
    for identity, resume, expected in [
        (command("./train.py", "1"), False, "first"),
        (command("train.py", "1"), True, "first"),
        (command("train.py", "3"), False, None),
        (command("train.py", "3"), True, "second"),
        (command("python", "a.py", "1e-3"), True, "wrapped"),
        (command("python", "-u", "b.py", "1e-3"), True, None),
        (command("trl", "sft", "--epochs=2"), True, "tool"),
        (command("trl", "dpo", "--beta=1"), True, None),
    ]:
        default_name, resumed = repr(identity.arguments), identity if resume else None
        assert checkpoint_directory.find_run(tmp_path, default_name, resumed) == expected
