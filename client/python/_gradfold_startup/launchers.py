"""A torchrun or `accelerate launch` inside a worker starts its script once, as that worker.

Otherwise each worker would start a world of its own. The inner launcher still reads its options,
so the script gets the arguments and variables that these ask for. A launcher that a rank starts
during the training, as for an evaluation, stays what it is.
"""

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from typing import Any

from _gradfold_startup import lifeline, patches, seeds, world
from _gradfold_startup.imports import after_import

logger = logging.getLogger("gradfold.launchers")

# Tells the next Python process that an inner launcher has started it.
_IS_WORKER = "GRADFOLD_INNER_WORKER"


def watch() -> None:
    if os.environ.pop(_IS_WORKER, None):
        lifeline.hold()
    after_import("torch.distributed.launcher.api", _adapt_torchrun)
    after_import("accelerate.utils.launch", _adapt_accelerate)


def _adapt_torchrun(api: Any) -> None:
    """All forms of torchrun end in launch_agent(), and so does Accelerate with several GPUs."""
    if not patches.INNER_TORCHRUN.is_available():
        return
    from torch.distributed.elastic.utils.api import macros

    def launch_agent(
        config: Any, entrypoint: Callable[..., object] | str, args: list[Any], **options: object
    ) -> Any:
        place = world.place()
        if place and world.is_rank() and place.group_world_size > 1:
            logger.warning(
                "this torchrun starts a world of its own, apart from the other machines, because "
                "the script has called init_process_group() before"
            )
        if place is None or world.is_rank():
            return original(config, entrypoint, args, **options)
        _announce("torchrun", place, config.nproc_per_node, config.min_nodes)
        if callable(entrypoint):
            os.environ.update(place.variables())
            lifeline.hold()
            result = entrypoint(*args)
            world.forget_group()
            return {place.rank: result}
        words = macros.substitute(args, str(place.local_rank))
        seeds.pass_to_child()
        _run([entrypoint, *map(str, words)], {**os.environ, **_variables_of_worker(place)})
        return {place.rank: None}

    original = patches.wrap(api, "launch_agent", launch_agent)


def _adapt_accelerate(launch: Any) -> None:
    """Without several GPUs, Accelerate starts the script itself."""
    if not patches.INNER_ACCELERATE.is_available():
        return

    def prepare(args: Any) -> Any:
        place = world.place()
        if place is None or world.is_rank():
            return original(args)
        machines = args.num_machines or 1
        _announce("accelerate launch", place, (args.num_processes or 1) // machines, machines)
        args.num_machines, args.mpirun_hostfile = 1, None
        if not sys.modules["torch"].accelerator.is_available():
            args.cpu = True  # otherwise Accelerate would create no process group
        seeds.pass_to_child()
        command, variables = original(args)
        return command, {**variables, **_variables_of_worker(place)}

    original = patches.wrap(launch, "prepare_simple_launcher_cmd_env", prepare)


def _variables_of_worker(place: world.WorldPosition) -> dict[str, str]:
    return {**place.variables(), _IS_WORKER: "1"}


def _announce(launcher: str, place: world.WorldPosition, processes: int, machines: int) -> None:
    """processes, machines: what the inner launcher asks for"""
    if place.local_rank != 0:
        return
    logger.info(
        "%s runs its script once in each worker, in the world of `gradfold run` with %d rank(s)",
        launcher,
        place.world_size,
    )
    for asked, present, noun, option in (
        (processes, place.local_world_size, "processes on this machine", "--nproc-per-node"),
        (machines, place.group_world_size, "machines", "--nnodes"),
    ):
        if asked > present:
            logger.warning(
                f"{launcher} asks for {asked} {noun}, but gets {present}. "
                f"For more, use `gradfold run {option} {asked}`"
            )


def _run(command: list[str], variables: dict[str, str]) -> None:
    """If the command fails, this process ends in the same way. exec() would skip what the caller of
    the launcher does afterwards. Signals of the outer launcher reach the whole process group."""
    status = subprocess.Popen(command, env=variables).wait()
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    if status:
        sys.exit(status)
