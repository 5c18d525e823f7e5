"""`gradfold worker` runs an unchanged script with a Trainer as elastic workers.

1. Unless the user has named a server, it starts one: see worker_server.py.
2. It runs the user's command once for each GPU. In each Python of that command,
   _gradfold_startup/worker_command.py makes Trainer.train() elastic, and reports how far it came.
3. It waits for the workers, and restarts none: the others take over the work of one that fails.
4. At SIGTERM or Ctrl-C, the workers finish their step and leave. A second signal kills them.
5. It ends what the workers have left behind. After SIGKILL of this command, the reaper does that.

The status is 0 if a worker has the result of the finished job, and has then ended with status 0.
"""

import argparse
import contextlib
import logging
import math
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import _gradfold_startup
from _gradfold_startup import worker_command
from _gradfold_startup.worker_command import Report
from gradfold._cli import leftovers, worker_server
from gradfold._cli.errors import CommandError, ExitStatus, Terminated
from gradfold._util import env

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.5
_STOP_SECONDS = 5.0  # time from SIGTERM to SIGKILL
_LAST_STEP_SECONDS = 20.0  # most engines kill a task 30 s after SIGTERM
_JOINING_SECONDS = 50.0  # a worker that has joined no job by then is named in a warning
_COUNT_GPUS = "import torch; print(torch.cuda.device_count() if torch.cuda.is_available() else 0)"


@dataclass(frozen=True)
class Worker:
    """One run of the user's command."""

    name: str  # for messages
    number: int
    reports: str  # the directory
    process: "subprocess.Popen[bytes]"

    def has_reported(self, report: Report) -> bool:
        return os.path.exists(worker_command.report_path(self.reports, self.number, report))

    def may_have_joined(self, job: str) -> bool:
        """Only Python reports. Of a program in C, the command sees just that the job exists."""
        if self.has_reported(Report.BEGUN) or self.has_reported(Report.LOOP_OPENED):
            return True
        return not self.has_reported(Report.PYTHON) and worker_server.has_result(job) is not None

    def failure(self, job: str) -> str | None:
        """Returns what has gone wrong in a worker that has ended, or None."""
        status = self.process.returncode
        if self.has_reported(Report.REPEATED):
            return "has called train() a second time, which was refused"
        if self.has_reported(Report.GPU_TAKEN):
            return (
                "has ended, because the script chooses its own GPU, which another worker uses. To "
                "use all GPUs, remove CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES from the script"
            )
        if status < 0:
            return (
                f"was ended by signal {-status} ({signal.strsignal(-status)}). To join the job "
                "again, run the same command"
            )
        if status > 0:
            return f"has ended with status {status}"
        has_result: bool | None
        if self.has_reported(Report.BEGUN):
            has_result = self.has_reported(Report.FINISHED)
        elif self.has_reported(Report.LOOP_OPENED):
            has_result = self.has_reported(Report.LOOP_FINISHED)
        else:  # a program in C reports nothing
            has_result = worker_server.has_result(job)
        if has_result is None:
            return (
                "has ended, and gradfold has seen no call of train() of transformers' Trainer, "
                f"and no elastic loop of job '{job}'. The command needs one of them, in C or in a "
                "Python that has gradfold installed. For any other training, use torchrun"
            )
        if not has_result:
            return "has left before the end of the job. The same command joins the job again"
        return None


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise CommandError(message, ExitStatus.USAGE)


def _job_name(text: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,127}", text, re.ASCII):
        raise argparse.ArgumentTypeError("needs a name of letters, digits, '.', '_' and '-'")
    return text


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = _Parser(
        prog="gradfold worker",
        usage="%(prog)s [OPTION]... COMMAND [ARGUMENT]...",
        allow_abbrev=False,
        description="Runs a command that trains with transformers' Trainer or TRL on one GPU, once "
        "for each GPU of this machine. All workers of a job, on any machines, share the batches of "
        "each step. Kill any of them, or add others. The exit status is 0 only if the job has "
        "finished, and 143 after SIGTERM. The command may also have an elastic loop of its own.",
    )
    parser.add_argument(
        "-j",
        "--job",
        default=os.environ.get(env.JOB) or None,
        type=_job_name,
        metavar="NAME",
        help=f"name of the training; required [environment: {env.JOB}]",
    )
    parser.add_argument(
        "--server",
        default=os.environ.get(env.SERVER),
        metavar="ADDRESS",
        help="server, or list of servers, to use [default: start one on this machine] "
        f"[environment: {env.SERVER}]",
    )
    parser.add_argument(
        "--listen",
        metavar="ADDRESS",
        help="let other machines join at this address, such as 0.0.0.0:7433, and print their "
        "command [default: only this machine]",
    )
    parser.add_argument(
        "--state-dir",
        type=Path,
        metavar="DIR",
        help="where the server of this machine keeps the job "
        "[default: ~/.local/state/gradfold-workers/NAME]",
    )
    parser.add_argument(
        "--checkpoint-dir",
        default=os.environ.get(env.CHECKPOINT_DIR) or None,
        type=os.path.abspath,
        metavar="DIR",
        help="existing folder on NFS or in a mounted bucket, from which the job resumes after the "
        f"loss of all machines [environment: {env.CHECKPOINT_DIR}]",
    )
    parser.add_argument(
        "--checkpoint-every",
        type=int,
        metavar="STEPS",
        help="steps from one checkpoint to the next [default: by time, a twentieth of it]",
    )
    parser.add_argument(
        "--rounding",
        default=os.environ.get(env.ROUNDING) or "off",
        choices=["off", "coarse", "fine"],
        metavar="MODE",
        help="fine or coarse: round the gradients, so that a slow link carries fewer bytes "
        f"[default: off] [environment: {env.ROUNDING}]",
    )
    parser.add_argument(
        "--non-finite",
        default=os.environ.get(env.NON_FINITE) or "reject",
        choices=["reject", "propagate"],
        metavar="RULE",
        help="reject: a gradient with a NaN or an infinity ends its worker. propagate: it reaches "
        "the sum, for a script that drops such a step itself [default: reject] "
        f"[environment: {env.NON_FINITE}]",
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    args = parser.parse_args(argv)
    if args.command[:1] == ["--"]:
        del args.command[0]
    if not args.job:
        parser.error("--job is missing: gradfold worker --job NAME python train.py")
    if not args.command:
        parser.error(f"COMMAND is missing: gradfold worker --job {args.job} python train.py")
    if args.server and (args.listen or args.state_dir):
        parser.error(
            f"cannot use {'--listen' if args.listen else '--state-dir'}: this command starts no "
            f"server, because --server or {env.SERVER} names '{args.server}'"
        )
    if args.checkpoint_every is not None and args.checkpoint_every < 1:
        parser.error("--checkpoint-every must be at least 1")
    if args.checkpoint_dir and not os.path.isdir(args.checkpoint_dir):
        parser.error(
            f"cannot read the checkpoint folder '{args.checkpoint_dir}'. Mount it, or create it "
            "for a new training. A bucket keeps a folder only with a file in it, and a mount can "
            "show a new one minutes later"
        )
    program = args.command[0]
    if not shutil.which(program):
        hint = f". Write `python {program}`" if program.endswith(".py") else ""
        parser.error(f"cannot run '{program}': there is no such program{hint}")
    return args


def _announce(server: worker_server.JobServer, directory: Path, args: argparse.Namespace) -> None:
    action = "started a server" if server.is_own else "using the running server"
    logger.info("%s at %s, which keeps the job in %s", action, server.local_address, directory)
    logger.info("to see the progress: gradfoldctl status --admin %s", server.admin_address)
    if not server.public_address and args.listen:
        logger.info("only this machine or a tunnel reaches %s", args.listen)
    address = server.public_address or args.listen
    if not address:
        logger.info("no other machine can join. To allow that, add --listen 0.0.0.0:7433")
        return
    if sys.stderr.isatty():
        token = worker_server.new_token(args.job)
        logger.info("to add a machine, run this line there. Keep its token secret:")
    else:  # others may read a log, such as Slurm's output file
        token = "TOKEN"
        logger.info(
            "to add a machine, make a token here with `gradfoldctl token new --quiet --job %s`. "
            "Then run this line there, with that token:",
            args.job,
        )
    options = ["--checkpoint-dir", args.checkpoint_dir] if args.checkpoint_dir else []
    options += ["--rounding", args.rounding] if args.rounding != "off" else []
    options += ["--non-finite", args.non_finite] if args.non_finite != "reject" else []
    words = [
        f"{env.SERVER}={shlex.quote(address)}",
        f"{env.TOKEN}={shlex.quote(token)}",
        shlex.join(["gradfold", "worker", "--job", args.job, *options, *args.command]),
    ]
    print("   ", *words, file=sys.stderr, flush=True)


def _places() -> dict[str, dict[str, str]]:
    """Returns for the name of each worker the variables that give it its GPU."""
    # With AMD's GPUs, the first variable overrides the second.
    variable = (
        "HIP_VISIBLE_DEVICES" if "HIP_VISIBLE_DEVICES" in os.environ else "CUDA_VISIBLE_DEVICES"
    )
    visible = os.environ.get(variable)
    count = 0 if visible == "" else _count_gpus()
    if count == 0:
        return {"the worker": {}}
    gpus = visible.split(",")[:count] if visible else map(str, range(count))
    return {f"the worker on GPU {gpu.strip()}": {variable: gpu.strip()} for gpu in gpus}


def _count_gpus() -> int:
    """Asks another process, so that this one keeps neither PyTorch nor the driver in memory."""
    result = subprocess.run(
        [sys.executable, "-c", _COUNT_GPUS], capture_output=True, text=True, errors="replace"
    )
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        logger.warning("cannot count the GPUs, so one worker starts: %s", reason)
        return 0
    return int(result.stdout.split()[-1])


def _sessions(workers: list[Worker]) -> list[int]:
    """Omits the workers that have ended, because another process may have got their id."""
    return [worker.process.pid for worker in workers if worker.process.returncode is None]


def _let_workers_leave(workers: list[Worker], mark: str, reports: str) -> None:
    """Python's loops get SIGTERM first, because they need their data loaders for the last step."""
    sessions = _sessions(workers)
    try:
        loops = worker_command.processes_in_loop(reports) & leftovers.find(mark, sessions)
        leftovers.send(loops, signal.SIGTERM)
        logger.info("the workers leave after their step. A second signal kills them")
        leftovers.wait(loops, math.inf)
        leftovers.send(leftovers.find(mark, sessions), signal.SIGTERM)
        leftovers.wait(set(sessions), math.inf)
    except KeyboardInterrupt:
        leftovers.kill(mark, sessions)


@contextlib.contextmanager
def _started(job: str, command: list[str]) -> Iterator[list[Worker]]:
    """Starts the workers. No process of theirs outlives the block."""
    places = _places()
    site = os.path.join(os.path.dirname(_gradfold_startup.__file__), "site")
    workers: list[Worker] = []
    with (
        tempfile.TemporaryDirectory(prefix="gradfold-") as reports,
        subprocess.Popen(
            [sys.executable, "-I", "-S", leftovers.__file__],
            stdin=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # a signal to the command's group must not reach the reaper
        ) as reaper,
    ):
        mark = f"{worker_command.DIRECTORY}={reports}"
        assert reaper.stdin
        reaper.stdin.write(mark.encode())
        variables = {
            "PYTHONHASHSEED": "0",  # the order of a set of strings must be the same on all workers
            **os.environ,
            "PYTHONPATH": os.pathsep.join(filter(None, [site, os.environ.get("PYTHONPATH")])),
            env.JOB: job,
            worker_command.DIRECTORY: reports,
        }
        try:
            for number, (name, gpu) in enumerate(places.items()):
                logger.info("starting %s", name)
                process = subprocess.Popen(
                    command,
                    env={
                        **variables,
                        **gpu,
                        worker_command.NUMBER: str(number),
                    },
                    start_new_session=True,
                )
                workers.append(Worker(name, number, reports, process))
            yield workers
        except KeyboardInterrupt:
            _let_workers_leave(workers, mark, reports)
            raise
        finally:
            sessions = _sessions(workers)
            remaining = leftovers.find(mark, sessions)
            leftovers.send(remaining, signal.SIGTERM)
            leftovers.wait(remaining, _STOP_SECONDS)
            leftovers.kill(mark, sessions)
            for worker in workers:
                worker.process.kill()
                worker.process.wait()


def _warn_of_workers_without_job(job: str, workers: list[Worker]) -> None:
    """A script without a Trainer or a loop would train by itself for hours, on each machine."""
    for worker in workers:
        if not worker.may_have_joined(job):
            logger.warning(
                "%s has not joined the job yet. That is fine if it still loads its model or data. "
                "But a script that calls no train() of transformers' Trainer, and has no "
                "ElasticLoop, trains alone",
                worker.name,
            )


def _run_workers(job: str, command: list[str], tend_server: Callable[[list[Worker]], None]) -> int:
    """Returns the exit status.

    Args:
        tend_server: Is called regularly, with the workers that still run.
    """
    has_result = False
    with _started(job, command) as workers:
        running = list(workers)
        warning_time = time.monotonic() + _JOINING_SECONDS
        while running:
            if time.monotonic() > warning_time:
                _warn_of_workers_without_job(job, running)
                warning_time = math.inf
            try:
                tend_server(running)
            except CommandError:
                if has_result:
                    break
                raise
            time.sleep(_POLL_SECONDS)
            for worker in [worker for worker in running if worker.process.poll() is not None]:
                running.remove(worker)
                if failure := worker.failure(job):
                    logger.error("%s %s", worker.name, failure)
                else:
                    has_result = True
    if not has_result:
        return ExitStatus.FAILED
    logger.info("job '%s' has finished", job)
    return 0


def _run_with_named_server(args: argparse.Namespace) -> int:
    os.environ[env.SERVER] = args.server
    with contextlib.closing(worker_server.Presence()) as presence:
        presence.renew()
        return _run_workers(args.job, args.command, lambda _: presence.renew())


def _default_state_directory(job: str) -> Path:
    """A default that is not on a local disk becomes the checkpoint folder."""
    directory = worker_server.default_directory(job).absolute()
    if not worker_server.is_remote(directory):
        return directory
    if not os.environ.get(env.CHECKPOINT_DIR):
        os.environ[env.CHECKPOINT_DIR] = str(directory.parent)
        logger.info("%s is not on a local disk, so it is the checkpoint folder", directory.parent)
    return worker_server.local_directory(directory)


def _run_with_local_server(args: argparse.Namespace) -> int:
    for name in env.CREDENTIALS:  # they are meant for a different server
        os.environ.pop(name, None)
    directory = (args.state_dir or _default_state_directory(args.job)).absolute()
    server = worker_server.JobServer(directory, args.listen)

    def check_server(running: list[Worker]) -> None:
        is_saving = any(worker.has_reported(Report.FINISHED) for worker in running)
        if not is_saving and not server.is_running():
            raise CommandError(
                f"cannot continue job '{args.job}': its server has ended, see '{server.log}'. "
                "The same command starts the server again"
            )

    try:
        _announce(server, directory, args)
        os.environ[env.SERVER] = server.local_address
        # A file keeps the token out of the environment, which programs like to log.
        with tempfile.NamedTemporaryFile("w", prefix="gradfold-token-") as token_file:
            print(server.own_token, file=token_file, flush=True)
            os.environ[env.TOKEN_FILE] = token_file.name
            status = _run_workers(args.job, args.command, check_server)
    except Terminated:
        if server.public_address:  # workers elsewhere may be leaving, too, and need the server
            server.disconnect()
            server.wait(_LAST_STEP_SECONDS)
        raise
    finally:
        server.disconnect()
    with contextlib.suppress(KeyboardInterrupt):
        server.wait()
    return status


def main(argv: Sequence[str]) -> int:
    args = _parse(argv)
    os.environ[worker_command.CHECKPOINT_EVERY] = str(args.checkpoint_every or "")
    os.environ[env.CHECKPOINT_DIR] = args.checkpoint_dir or ""
    os.environ[env.ROUNDING] = args.rounding
    os.environ[env.NON_FINITE] = args.non_finite
    return _run_with_named_server(args) if args.server else _run_with_local_server(args)
