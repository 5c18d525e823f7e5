"""The rank, the world size and the job name of this process."""

import os
import sys
from typing import List, Optional, Tuple

from .._log import warn

# The variables for the rank and the world size.
_OWN = ("GRADFOLD_RANK", "GRADFOLD_WORLD_SIZE")
_TORCHRUN = ("RANK", "WORLD_SIZE")  # Ray sets these, too
_CLUSTERS = [("SLURM_PROCID", "SLURM_NTASKS"), ("SKYPILOT_NODE_RANK", "SKYPILOT_NUM_NODES"),
             ("PET_NODE_RANK", "PET_NNODES")]  # Kubeflow sets PET_…
_NO_SRUN = "Slurm has started only this process: put srun before the command"


def _first(*names: str) -> Optional[str]:
    """The first variable that is set. torchrun sets the run id to "none" without --rdzv_id."""
    return next((value for value in map(os.environ.get, names)
                 if value not in (None, "", "none")), None)


def _several(*names: str) -> bool:
    """True if one of the variables has another count than 1."""
    return any(_first(name) not in (None, "1") for name in names)


def is_spread() -> bool:
    """True if a cluster has started this program on several machines."""
    return _several("SLURM_STEP_NUM_NODES", "SKYPILOT_NUM_NODES", "PET_NNODES")


def _variables(processes: int) -> List[Tuple[str, str]]:
    """The variables that can tell the place of a worker that has so many processes."""
    if processes == 1:
        return [_OWN, _TORCHRUN, *_CLUSTERS]
    return [_OWN, *_CLUSTERS] if _first("GROUP_WORLD_SIZE") == "1" else [_OWN]


def _ray_experiment() -> Optional[str]:
    try:
        return str(sys.modules["ray.train"].get_context().get_experiment_name() or "")
    except (KeyError, RuntimeError):  # this is no worker of Ray Train
        return None


def job_name(job: Optional[str], otherwise: Optional[str] = None) -> str:
    """Returns the given name, or one that all machines get, also after a restart."""
    if _several("SLURM_NTASKS") and not _first("SLURM_STEP_ID", *_OWN, *_TORCHRUN):
        warn(_NO_SRUN)
    job = (job or _first("GRADFOLD_JOB") or _ray_experiment() or
           _first("SKYPILOT_TASK_ID", "SLURM_JOB_ID") or otherwise)
    if not job:
        raise ValueError("cannot determine the job name: pass job, or set GRADFOLD_JOB")
    return job


def restart_advice(rank: int, world_size: int) -> str:
    """Says how a missing worker is started."""
    job = _first("SLURM_JOB_ID")
    if job and _first("WORLD_SIZE") != str(world_size):  # else torchrun or Ray starts the workers
        if _first("SLURM_STEP_ID"):
            return (f"Slurm does not start a dead worker again: use GRADFOLD_RANK={rank} "
                    f"GRADFOLD_WORLD_SIZE={world_size} srun --jobid {job} --overlap --nodes 1 "
                    "--ntasks 1 --nodelist NODE COMMAND")
        if not _first(*_OWN):
            return _NO_SRUN
    return "A dead worker can be started again"


def is_on_one_machine(world_size: int) -> bool:
    """Returns True if the launcher tells that all workers are on this machine."""
    if is_spread() or _several("GRADFOLD_WORLD_SIZE", "SLURM_JOB_NUM_NODES") or \
            _first("JOB_COMPLETION_INDEX") and not _first("PET_NNODES"):  # a Job of Kubernetes
        return False
    return world_size == 1 or not _first(*_OWN) and str(world_size) == _first("WORLD_SIZE") and (
        _first("LOCAL_WORLD_SIZE") == str(world_size) or
        _first("MASTER_ADDR") in ("localhost", "127.0.0.1"))


def given_rank() -> str:
    """The rank that any launcher has given to this process, or ""."""
    return _first(*(names[0] for names in _variables(1))) or ""


def run_name(world_size: int) -> Optional[str]:
    """The name that torchrun has given to all workers, and gives them again after a restart.
    Without a run id, it is that of the folder for their errors: FOLDER/attempt_0/RANK/error.json"""
    folder = os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    for _ in range(3):
        folder = os.path.dirname(folder)
    return _first("TORCHELASTIC_RUN_ID") or \
        (os.path.basename(folder) or None if is_on_one_machine(world_size) else None)


def local_processes() -> int:
    """How many processes the launcher has started, or 0 if some may be on other machines."""
    processes = int(_first("WORLD_SIZE") or 1)
    return processes if is_on_one_machine(processes) else 0


def open_job_name(job: Optional[str], address: Optional[str]) -> str:
    """Returns the name of a job that workers can join at any time. Each torchrun has a name of its
    own, so that name is used only if no address is given: then no other machine can join."""
    processes = 0 if address or _first("GRADFOLD_SERVER") else local_processes()
    return job_name(job, run_name(processes) if processes else None)


def place_of(rank: Optional[int], world_size: Optional[int], job: Optional[str],
             processes: int = 1) -> Tuple[int, int, str]:
    """Returns rank, world size and job name. Missing values come from the launcher.

    processes: of this worker. If there are several, torchrun has numbered them, not the workers."""
    found = [names for names in _variables(processes) if all(map(_first, names))]
    found.sort(key=lambda names: names != _OWN and os.environ[names[1]] == "1")
    if rank is None or world_size is None:
        if not found:
            raise ValueError(
                "cannot determine the rank of this worker: pass rank and world_size, or set "
                "GRADFOLD_RANK and GRADFOLD_WORLD_SIZE" + (
                    ", or start the program with torchrun or srun" if processes == 1 else
                    f". The {processes} processes of DDP or FSDP2 are one worker"))
        if found[0] == _TORCHRUN and _first("GROUP_WORLD_SIZE") == "1" and is_spread():
            raise ValueError(
                "cannot determine the rank of this worker: torchrun has numbered only the "
                "processes of this machine. Wrap the model in DDP, or pass rank and world_size")
        rank = int(os.environ[found[0][0]]) if rank is None else rank
        world_size = int(os.environ[found[0][1]]) if world_size is None else world_size
    if not 0 <= rank < world_size:
        raise ValueError(f"rank is {rank}, but must be 0 to {world_size - 1}")
    if processes > 1 or found and found[0] != _TORCHRUN:  # each machine has its own run id
        return rank, world_size, job_name(job)
    return rank, world_size, job_name(job or _first("GRADFOLD_JOB", "TORCHELASTIC_RUN_ID"),
                                      run_name(world_size))
