"""`gradfold run` continues here, after client/cli/run_command.c has read the options.

Mistakes that need no PyTorch are found first, because its import takes seconds.
"""

import contextlib
import hashlib
import importlib.metadata
import importlib.util
import json
import os
import re
import secrets
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gradfold import errors
from gradfold._client.client import Client
from gradfold._diloco.config import Config
from gradfold._launcher import addresses
from gradfold._launcher.membership import Machine
from gradfold._launcher.rendezvous import Failure, Rendezvous, say
from gradfold._launcher.shard_servers import Spread

_USAGE, _FILE, _UNREACHABLE, _INTERRUPTED = 2, 3, 4, 130  # exit statuses of gradfold(1)


@dataclass(frozen=True)
class Options:
    server: str | None
    job: str | None
    least: int
    most: int
    processes: int  # 0: one for each GPU
    fresh: bool
    module: bool
    grace_ms: int
    timeout_ms: int
    wire: str | None = None
    listen: str | None = None
    sync_every: int = 0  # 0: an all-reduce in every step
    outer_momentum: str | None = None


def _hash(*words: str) -> str:
    return hashlib.sha256(json.dumps(words).encode()).hexdigest()[:8]


def _default_job(program: list[str]) -> str:
    """A name that the same command gets again in the same folder of this machine."""
    stem = re.sub(r"[^A-Za-z0-9_]", "-", os.path.basename(program[0]).removesuffix(".py"))
    return f"{stem[:40].strip('-') or 'run'}-{_hash(socket.gethostname(), os.getcwd(), *program)}"


def _connect(address: str, job: str, seconds: float) -> Client:
    def attempt(timeout: float | None) -> Client:
        client = Client(address, connect_timeout=timeout, shared_memory=False)
        client.create_keys(job)
        return client

    try:
        try:
            return attempt(min(seconds, 2))
        except errors.Unreachable as error:
            say(f"waiting {seconds:g} s for the server at {address}: {error}")
        return attempt(seconds)
    except errors.Unreachable as error:
        raise Failure(str(error), _UNREACHABLE) from None
    except (errors.Unauthenticated, errors.PermissionDenied) as error:
        text = str(error).replace("token new --job NAME", f"token new --job {job}")
        advice = (
            f". On the server's machine, 'gradfold token new --job {job}' prints the line "
            "that sets GRADFOLD_TOKEN"
        ) * ("token new" not in text)
        raise Failure(f"cannot join job '{job}': {text}{advice}") from None


def _import_torch() -> None:
    os.environ.pop("GRADFOLD_ATTEMPT_ID", None)  # this process is no worker
    import torch  # noqa: F401

    from gradfold.distributed import check_pytorch

    try:
        check_pytorch()
    except RuntimeError as error:
        raise Failure(str(error)) from None
    if "gradfold" not in importlib.metadata.entry_points(group="torch.backends").names:
        raise Failure(
            f"cannot find the entry points of gradfold in '{sys.executable}': install "
            "the package with pip, and do not copy its folder"
        )
    os.environ.pop("TORCH_DEVICE_BACKEND_AUTOLOAD", None)  # workers need these entry points


def _export_diloco(options: Options) -> str:
    """Passes the options of DiLoCo to the workers. Returns them as all machines must have them."""
    if not options.sync_every:
        if options.outer_momentum is not None:
            raise Failure("--outer-momentum needs --sync-every", _USAGE)
        return ""
    os.environ.update(
        GRADFOLD_SYNC_EVERY=str(options.sync_every),
        GRADFOLD_OUTER_MOMENTUM=options.outer_momentum or "",
    )
    try:
        momentum = Config.from_environment().outer_momentum
    except ValueError:
        raise Failure("--outer-momentum needs a number from 0 to less than 1", _USAGE) from None
    if options.most == 1:
        say("--sync-every has no effect on one machine, which all-reduces in every step")
    words = f"--sync-every {options.sync_every}"
    return words if momentum is None else f"{words} --outer-momentum {momentum}"


def _run(options: Options, program: list[str]) -> None:
    if not options.module and not os.path.exists(program[0]):
        raise Failure(f"cannot run '{program[0]}': no such file. For a module, use -m", _FILE)
    if options.most > 1 and not (options.server and options.job):
        raise Failure(
            "several machines need --server and --job, with the same values on all of them", _USAGE
        )
    try:
        addresses.split(options.listen or "")
    except ValueError:
        raise Failure(
            "--listen needs HOST, HOST:PORT, :PORT or off, and brackets around an IPv6 address",
            _USAGE,
        ) from None
    diloco = _export_diloco(options)
    wire = options.wire or ("int4" if diloco else "none")
    if importlib.util.find_spec("torch") is None:
        raise Failure(
            f"cannot find PyTorch in '{sys.executable}': activate the environment of "
            "your program, or run `pip install torch`"
        )
    job = options.job or _default_job(program)
    client = _connect(options.server, job, options.timeout_ms / 1000) if options.server else None
    _import_torch()
    from gradfold._client.local_server import find_gradfoldd, persistent_server
    from gradfold._launcher import agent

    revive: Callable[[], Any] = lambda: None
    if client is None:
        client = _connect(persistent_server(is_first_use=True), job, options.timeout_ms / 1000)
        revive = persistent_server
    os.environ.update(GRADFOLD_SERVER=client.address, GRADFOLD_JOB=job, GRADFOLD_COMPRESSION=wire)
    me = Machine(
        id=secrets.token_hex(8),
        host=socket.gethostname(),
        processes=options.processes or agent.count_processes(),
        least=options.least,
        most=options.most,
        fresh=options.fresh,
        wire=wire,
        diloco=diloco,
        command=_hash(os.path.basename(program[0]), *program[1:]),
    )
    say('torch.distributed uses gradfold, also if the program asks for "nccl" or "gloo"')
    # Nobody else can continue a job on the private server, so Ctrl-C ends that job, too.
    with (
        Rendezvous(
            client, job, me, options.grace_ms / 1000, revive=revive, always_ends=not options.server
        ) as rendezvous,
        contextlib.closing(Spread(rendezvous, options.listen or "", find_gradfoldd())) as spread,
    ):
        agent.supervise(rendezvous, spread, me.processes, ["-m"] * options.module + program)


def main() -> int:
    """sys.argv: the options as JSON, the program, and its arguments. Returns the exit status."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    options = Options(**json.loads(sys.argv[1]))
    try:
        _run(options, sys.argv[2:])
    except KeyboardInterrupt:
        say("stopped by a signal" + ". The same command joins the job again" * (options.most > 1))
        return _INTERRUPTED
    except (Failure, errors.Error, OSError) as error:
        say(str(error))
        return error.status if isinstance(error, Failure) else 1
    return 0
