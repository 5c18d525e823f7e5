"""Whole trainings under the real `gradfold run`, on stand-in GPUs.

cuda_trainings.py has the scripts. The machines of a training share the loopback interface. Each has
its own home and checkpoints."""

import contextlib
import dataclasses
import re
from pathlib import Path

import gpus
import pytest
from harness import SUPPORT
from network import SECONDS, Command, needs_launcher
from pages import pasted
from ports import reserve_port

KINDS = (
    "quickstart",
    "ddp",
    "ddp_without_name",
    "fsdp2",
    "fsdp2_from_mesh",
    "trainer",
    "lightning",
)
PACKAGES = {"trainer": "transformers", "lightning": "pytorch_lightning"}


@dataclasses.dataclass(frozen=True)
class Row:
    kind: str
    machines: int
    gpus: int  # of each machine
    options: str = ""  # of `gradfold run`

    def __str__(self):
        options = self.options.replace("--", "").split()
        return "-".join([self.kind, f"{self.machines}x{self.gpus}", *options])


def marked(rows, default=(), slow=()):
    """All rows that are not named are exhaustive."""
    assert {*default, *slow} <= set(rows)
    parameters = []
    for row in rows:
        mark = pytest.mark.slow if row in slow else pytest.mark.exhaustive
        parameters.append(pytest.param(row, id=str(row), marks=() if row in default else mark))
    return parameters


def train(row, directory, killed_step=0):
    """Returns the hash of the weights, which all ranks must share, and the output of machine 0."""
    gpus.require()
    needs_launcher()
    if row.kind in PACKAGES:
        pytest.importorskip(PACKAGES[row.kind])
    directory.mkdir()
    kind = row.kind
    if kind == "quickstart":
        kind = "train.py"
        (directory / kind).write_text(
            pasted("docs/quickstart.md", "gradfold.torch.steps(200", "python")
        )

    commands, join = [], {}
    with contextlib.ExitStack() as stack:
        # Lightning builds DDP in a side stream, and never waits for that stream.
        stack.enter_context(gpus.watching(directory, row.gpus, may_race=row.kind == "lightning"))
        for machine in range(row.machines):
            words = ["gradfold", "run", "--listen", f"127.0.0.1:{reserve_port()}"]
            words += ["--checkpoint-dir", directory / f"checkpoints{machine}"]
            if row.machines > 1:
                words += ["--nnodes", str(row.machines), "--node-rank", str(machine)]
            words += [*row.options.split(), Path(SUPPORT, "cuda_trainings.py")]
            words += [kind, str(killed_step)]
            command = Command(directory / f"machine{machine}.log")
            stack.callback(command.kill)
            command.execute(words, directory, gpus.variables(directory, row.gpus, machine) | join)
            commands.append(command)
            if row.machines > 1 and not join:
                join = {"GRADFOLD_JOIN": command.wait_for(r"GRADFOLD_JOIN=(\S+) ")[1]}
        for command in commands:
            assert command.process.wait(3 * SECONDS) == 0, command.output()

    hashes = [path.read_text() for path in directory.glob("weights-*")]
    assert len(hashes) == row.machines * row.gpus and len(set(hashes)) == 1, hashes
    return hashes[0], commands[0].output()


def check_data_path(row, directory):
    """On one machine, NCCL must serve the GPUs by default, and never with `--backend gradfold`."""
    if row.machines == 1 and row.gpus > 1 and row.kind != "quickstart":  # its model is on the CPU
        uses_nccl = " nccl device=" in gpus.log_of(directory)
        assert uses_nccl == (row.options != "--backend gradfold")


@pytest.mark.parametrize(
    "row",
    marked(
        [Row("quickstart", 1, 1), Row("quickstart", 1, 2, "--backend gradfold")],
        default=[Row("quickstart", 1, 1)],
    ),
)
def test_the_script_of_the_quickstart_prints_the_right_weights(row, tmp_path):
    _, output = train(row, tmp_path / "run")
    weights = re.search(r"\[\[(.*)\]\]", output)[1].split(",")
    assert list(map(float, weights)) == pytest.approx([1] * 10, abs=0.1)


@pytest.mark.parametrize(
    "row",
    marked(
        [
            *(
                Row(kind, 1, count, options)
                for kind in KINDS
                for count in (1, 2)
                for options in ("", "--backend gradfold")
            ),
            *(Row(kind, 2, 1) for kind in KINDS),
            Row("ddp", 2, 1, "--backend native"),
            Row("ddp", 2, 2),
            Row("fsdp2", 2, 2),
        ],
        slow=[Row("fsdp2_from_mesh", 1, 2)],
    ),
)
def test_a_killed_training_ends_with_the_bits_of_an_undisturbed_one(row, tmp_path):
    undisturbed, _ = train(row, tmp_path / "undisturbed")
    check_data_path(row, tmp_path / "undisturbed")
    resumed, output = train(row, tmp_path / "killed", 150 if row.kind == "quickstart" else 6)
    assert re.search(r"resumed from step [1-9]", output), output
    assert resumed == undisturbed


@pytest.mark.parametrize(
    "row",
    marked(
        [
            Row(kind, 2, count, options)
            for kind, count in (("ddp_without_name", 1), ("ddp", 2), ("quickstart", 1))
            for options in ("--compression int8", "--sync-every 2")
        ],
    ),
)
def test_an_option_changes_the_weights_of_all_ranks_alike(row, tmp_path):
    changed, _ = train(row, tmp_path / "changed")
    exact, _ = train(dataclasses.replace(row, options=""), tmp_path / "exact")
    assert changed != exact
