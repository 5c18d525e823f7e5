"""Whole trainings under plain torchrun, with private servers, on the CPU and on GPUs.

torchrun_trainings.py has the scripts. Each machine is a torchrun on the loopback interface."""

import contextlib
import sys
from pathlib import Path

import gpus
import pytest
from network import SECONDS, Command, environment
from ports import reserve_port

SCRIPT = Path(__file__).with_name("torchrun_trainings.py")


def train(row, directory, killed_step=0, **variables):
    """Returns the hash of the weights, which all ranks must share."""
    kind, device, shape = row.split()
    machines, ranks = map(int, shape.split("x"))
    directory.mkdir()
    words = [sys.executable, "-m", "torch.distributed.run", f"--nnodes={machines}"]
    words += [f"--nproc-per-node={ranks}", f"--max-restarts={2 if killed_step else 0}"]
    words += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{reserve_port()}"]
    rest = ["--local-addr=127.0.0.1", SCRIPT, kind, device, str(killed_step)]
    commands = [Command(directory / f"machine{machine}.log") for machine in range(machines)]
    with contextlib.ExitStack() as stack:
        # Lightning builds DDP in a side stream, and never waits for that stream.
        stack.enter_context(gpus.watching(directory, ranks, may_race=kind == "lightning"))
        for machine, command in enumerate(commands):
            inherited = (
                environment(directory)
                if device == "cpu"
                else gpus.variables(directory, ranks, machine)
            )
            # Otherwise all agents try to listen on the one address, and all of them can fail.
            is_host = f"--rdzv-conf=is_host={machine == 0}"
            command.execute(
                [*words, is_host, *rest],
                directory,
                inherited | variables | {"GLOO_SOCKET_IFNAME": "lo"},
            )
            stack.callback(command.process.terminate)  # torchrun then ends its ranks
        for command in commands:
            assert command.process.wait(3 * SECONDS) == 0, command.output()
    hashes = [path.read_text() for path in directory.glob("weights-*")]
    assert len(hashes) == machines * ranks and len(set(hashes)) == 1, hashes
    assert " nccl device=" not in gpus.log_of(directory)
    return hashes[0]


def rows(slow, exhaustive):
    return [
        pytest.param(row, marks=[mark, pytest.mark.gpu] if "cuda" in row else mark)
        for some, mark in ((slow, pytest.mark.slow), (exhaustive, pytest.mark.exhaustive))
        for row in some
    ]


@pytest.mark.parametrize(
    "row",
    [pytest.param("ddp cpu 2x1", marks=pytest.mark.slow)]
    + rows(
        ["fsdp2 cuda 1x2"],
        ["ddp cpu 1x3", "fsdp2 cpu 2x1", "hsdp cpu 2x2", "ddp cuda 2x1", "fsdp2 cuda 2x2"],
    ),
)
def test_a_restart_ends_with_the_bits_of_an_undisturbed_run(row, tmp_path):
    undisturbed = train(row, tmp_path / "undisturbed")
    assert train(row, tmp_path / "killed", killed_step=5) == undisturbed
    assert (tmp_path / "killed/resumed").exists()


@pytest.mark.parametrize(
    "row", rows([], ["trainer cuda 2x1", "lightning cuda 2x1", "ddp cuda 2x2"])
)
def test_compression_changes_the_weights_of_all_ranks_alike(row, tmp_path):
    assert train(row, tmp_path / "int8", GRADFOLD_COMPRESSION="int8") != train(
        row, tmp_path / "exact"
    )
