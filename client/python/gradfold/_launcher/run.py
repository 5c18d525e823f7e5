"""`gradfold run`: checks the command, connects to the server, and hands over to `agent`.

Mistakes that need no PyTorch are reported first, because its import takes seconds.
"""

import contextlib
import hashlib
import importlib.metadata
import importlib.util
import json
import logging
import os
import re
import secrets
import shutil
import socket
import sys
from collections.abc import Sequence

from gradfold import errors
from gradfold._client import env
from gradfold._client.client import Client
from gradfold._client.local_server import find_gradfoldd, persistent_server
from gradfold._launcher.errors import ExitStatus, LaunchError
from gradfold._launcher.membership import Machine
from gradfold._launcher.options import RunOptions, parse_run_options
from gradfold._launcher.rendezvous import Rendezvous
from gradfold._launcher.shard_servers import ShardServers
from gradfold.distributed import check_pytorch

logger = logging.getLogger(__name__)


def main(argv: Sequence[str]) -> int:
    options = parse_run_options(argv)
    _check_script(options)
    if options.sync_every and options.nnodes.max == 1:
        logger.warning("--sync-every has no effect on one machine, which all-reduces in every step")
    try:
        _run(options)
    except KeyboardInterrupt:
        logger.info("stopped by a signal. The same command resumes the job")
        raise
    return 0


def _run(options: RunOptions) -> None:
    job = options.job or _default_job(options.command)
    client = _connect(options.server, job, options.timeout) if options.server else None
    _import_torch()
    from gradfold._launcher.agent import Agent

    agent = Agent(options, job)
    if client is None:
        client = _connect(persistent_server(is_first_use=True), job, options.timeout)
    _export(options, client.address, job)
    script, *arguments = options.command
    machine = Machine(
        id=secrets.token_hex(8),
        host=socket.gethostname(),
        workers=agent.workers,
        min_nodes=options.nnodes.min,
        max_nodes=options.nnodes.max,
        node_rank=options.node_rank,
        max_restarts=options.max_restarts,
        fresh=options.fresh,
        shared_options=options.shared(),
        command_hash=_hash(os.path.basename(script), *arguments),
    )
    logger.info('torch.distributed uses gradfold, also if the script asks for "nccl" or "gloo"')
    restart_server = None if options.server else persistent_server
    with (
        Rendezvous(client, job, machine, options.grace, restart_server) as rendezvous,
        contextlib.closing(ShardServers(rendezvous, options.listen, find_gradfoldd())) as servers,
    ):
        agent.run(rendezvous, servers)


def _check_script(options: RunOptions) -> None:
    script = options.command[0]
    if options.no_python and not shutil.which(script):
        raise LaunchError(f"cannot run '{script}': no such executable", ExitStatus.FILE)
    if not (options.no_python or options.module or os.path.exists(script)):
        raise LaunchError(
            f"cannot run '{script}': no such file. For a module, use -m", ExitStatus.FILE
        )
    if importlib.util.find_spec("torch") is None:
        raise LaunchError(
            f"cannot find PyTorch in '{sys.executable}': activate the environment of your "
            "script, or run `pip install torch`"
        )


def _export(options: RunOptions, server: str, job: str) -> None:
    """Sets the environment variables that workers inherit."""
    values = {
        env.SERVER: server,
        env.JOB: job,
        env.COMPRESSION: options.compression,
        env.SYNC_EVERY: options.sync_every,
        env.OUTER_MOMENTUM: options.outer_momentum,
    }
    os.environ.update({name: str(value) for name, value in values.items() if value is not None})


def _hash(*words: str) -> str:
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:8]


def _default_job(command: list[str]) -> str:
    """Returns a name that the same command gets again in the same directory of this machine."""
    stem = re.sub(r"[^A-Za-z0-9_]", "-", os.path.basename(command[0]).removesuffix(".py"))
    return f"{stem[:40].strip('-') or 'run'}-{_hash(socket.gethostname(), os.getcwd(), *command)}"


def _connect(address: str, job: str, timeout: float) -> Client:
    def connect(seconds: float) -> Client:
        client = Client(address, connect_timeout=seconds, shared_memory=False)
        client.create_keys(job)
        return client

    try:
        try:
            return connect(min(timeout, 2))
        except errors.Unreachable as error:
            logger.info("waiting %g s for the server at %s: %s", timeout, address, error)
        return connect(timeout)
    except errors.Unreachable as error:
        raise LaunchError(str(error), ExitStatus.UNREACHABLE) from None
    except (errors.Unauthenticated, errors.PermissionDenied) as error:
        message = str(error).replace("token new --job NAME", f"token new --job {job}")
        if "token new" not in message:
            message += (
                f". On the server's machine, 'gradfold token new --job {job}' prints the line "
                "that sets GRADFOLD_TOKEN"
            )
        raise LaunchError(f"cannot join job '{job}': {message}") from None


def _import_torch() -> None:
    os.environ.pop(env.ATTEMPT_ID, None)  # this process is no worker
    try:
        check_pytorch()
    except RuntimeError as error:
        raise LaunchError(str(error)) from None
    if "gradfold" not in importlib.metadata.entry_points(group="torch.backends").names:
        raise LaunchError(
            f"cannot find the entry points of gradfold in '{sys.executable}': install the package "
            "with pip, and do not copy its directory"
        )
    os.environ.pop("TORCH_DEVICE_BACKEND_AUTOLOAD", None)  # workers need these entry points
