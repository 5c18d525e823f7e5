"""gradfold/torch/_launcher.py: rank, world size and job name come from the right launcher."""

import os

import pytest

pytest.importorskip("torch")

from gradfold.torch._launcher import (is_on_one_machine, job_name, place_of,  # noqa: E402
                                      restart_advice)
from gradfold.torch._local import choose_server  # noqa: E402

TORCHRUN = "RANK=5 WORLD_SIZE=8 GROUP_WORLD_SIZE=1 TORCHELASTIC_RUN_ID=drawn "
SINGLE = "RANK=0 WORLD_SIZE=1 GROUP_WORLD_SIZE=1 TORCHELASTIC_RUN_ID=drawn "
SLURM = "SLURM_PROCID=1 SLURM_NTASKS=3 SLURM_JOB_ID=77 "
OWN = "GRADFOLD_RANK=2 GRADFOLD_WORLD_SIZE=4 "


@pytest.fixture
def launch(monkeypatch):
    return lambda text: monkeypatch.setattr(
        os, "environ", dict(word.split("=") for word in text.split()))


@pytest.mark.parametrize("variables, processes, place", [
    (TORCHRUN, 1, (5, 8, "drawn")),
    (TORCHRUN + SLURM, 8, (1, 3, "77")),
    (SINGLE + SLURM, 1, (1, 3, "77")),
    (SLURM + OWN, 1, (2, 4, "77")),
    (TORCHRUN + OWN + "GRADFOLD_JOB=mine", 8, (2, 4, "mine")),
    ("SKYPILOT_NODE_RANK=1 SKYPILOT_NUM_NODES=2 SKYPILOT_TASK_ID=sky", 1, (1, 2, "sky")),
    ("PET_NODE_RANK=1 PET_NNODES=2 GRADFOLD_JOB=mine", 1, (1, 2, "mine"))])
def test_the_place_is_found(launch, variables, processes, place):
    launch(variables)
    assert place_of(None, None, None, processes) == place


@pytest.mark.parametrize("variables, processes, missing", [
    (TORCHRUN, 8, "rank"), (SLURM, 3, "rank"), (TORCHRUN + OWN, 8, "job"),
    (SINGLE + OWN, 1, "job"), (TORCHRUN + SLURM + "SLURM_STEP_NUM_NODES=3", 1, "rank")])
def test_what_belongs_to_one_machine_is_not_used(launch, variables, processes, missing):
    launch(variables)
    with pytest.raises(ValueError, match=f"cannot determine the {missing}"):
        place_of(None, None, None, processes)


def test_machines_do_not_train_alone_under_the_run_ids_of_torchrun(launch):
    launch(TORCHRUN)
    with pytest.raises(ValueError, match="GRADFOLD_JOB"):
        job_name(None)


def test_users_of_slurm_are_told_how_to_start_a_worker(launch):
    launch(SLURM)
    assert "put srun before" in restart_advice(1, 3)
    launch(SLURM + "SLURM_STEP_ID=0")
    assert "GRADFOLD_RANK=1 GRADFOLD_WORLD_SIZE=3 srun --jobid 77 --overlap" in restart_advice(1, 3)
    launch(SLURM + TORCHRUN)
    assert "srun" not in restart_advice(1, 8)


@pytest.mark.parametrize("variables", [
    OWN, "SLURM_JOB_NUM_NODES=2", "SKYPILOT_NUM_NODES=2", "PET_NNODES=2", "PET_NNODES=1:4",
    "JOB_COMPLETION_INDEX=0"])
@pytest.mark.parametrize("inside, size", [("", 1), (TORCHRUN + "LOCAL_WORLD_SIZE=8 ", 8)])
def test_one_of_several_machines_gets_no_server_of_its_own(launch, variables, inside, size):
    launch(inside)
    assert is_on_one_machine(size)
    launch(inside + variables)
    assert not is_on_one_machine(size)


def test_the_machines_of_a_cluster_need_an_address(launch):
    launch("SKYPILOT_NUM_NODES=2")
    assert choose_server("host:1", "job", 1) == "host:1"
    with pytest.raises(ValueError, match="GRADFOLD_SERVER"):
        choose_server(None, "job", 1)
