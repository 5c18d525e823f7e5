"""The command `gradfold`, which starts elastic workers. gradfoldctl operates jobs and servers.

The reference is made from the help.
"""

import logging
import os
import signal
import sys

from gradfold._cli.errors import CommandError, ExitStatus, Terminated
from gradfold._util import env
from gradfold._util.log import log_to_stderr
from gradfold._version import VERSION

logger = logging.getLogger(__name__)

_HELP = """\
Usage: gradfold COMMAND [OPTION]... [ARGUMENT]...
Runs a training script as elastic workers, which you can kill or add at any time.
To show, export or delete a job, use gradfoldctl.

Commands:
  worker        run a training script as elastic workers, one for each GPU
  join-command  print the command that adds another machine to a job
  token         print a join command for a machine that runs no server

To list the options of a command, run for example `gradfold help worker`."""

_COMMANDS = ("worker", "join-command", "token")

# Terminals, users and schedulers send these signals, and each kills a process without a handler.
_ENDING_SIGNALS = (
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGXCPU,
)


def _interrupt(number: int, _: object) -> None:
    raise Terminated if number == signal.SIGTERM else KeyboardInterrupt


def _run_command(name: str, arguments: list[str]) -> int:
    try:
        from gradfold import errors
        from gradfold._cli import join_command, worker
        from gradfold._client import environment
    except ImportError as error:
        sys.exit(
            f"gradfold {name}: cannot load the package gradfold in '{sys.executable}': {error}. "
            "Install gradfold with pip in the environment of your script"
        )
    # gradfoldd and gradfoldctl are installed beside this script.
    scripts = os.path.dirname(os.path.realpath(sys.argv[0]))
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), scripts])
    log_to_stderr(f"gradfold {name}")  # a wrong level is reported in the log, too
    for number in _ENDING_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, _interrupt)
    commands = {
        "worker": worker.main,
        "join-command": join_command.print_join_command,
        "token": join_command.print_token,
    }
    try:
        log_to_stderr(f"gradfold {name}", environment.text(env.LOG_LEVEL) or "info")
        return commands[name](arguments)
    except environment.WrongSetting as error:
        logger.error("%s", error)
        return ExitStatus.USAGE
    except Terminated:
        return ExitStatus.TERMINATED
    except KeyboardInterrupt:
        return ExitStatus.INTERRUPTED
    except (CommandError, errors.Error, OSError) as error:
        logger.error("%s", error)
        return error.status if isinstance(error, CommandError) else ExitStatus.FAILED


def main() -> int:
    """The console script. Returns the exit status."""
    match sys.argv[1:]:
        case [name, *arguments] if name in _COMMANDS:
            return _run_command(name, arguments)
        case ["help", name] if name in _COMMANDS:
            return _run_command(name, ["--help"])
        case [] | ["help" | "--help" | "-h"]:
            print(_HELP)
        case ["--version"]:
            print(f"gradfold {VERSION}")
        case ["help", name, *_] | [name, *_]:
            print(
                f"gradfold: unknown command {name!r}. `gradfold help` lists the commands. For "
                "status, export and the other commands for jobs, see `gradfoldctl help`",
                file=sys.stderr,
            )
            return ExitStatus.USAGE
    return 0
