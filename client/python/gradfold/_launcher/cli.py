"""The commands of `gradfold` that need Python. client/cli/python_command.c passes them on."""

import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence

from gradfold import errors
from gradfold._checkpoint.archive import UnknownFormat
from gradfold._launcher import checkpoint_commands, run, selftest
from gradfold._launcher.errors import ExitStatus, LaunchError
from gradfold._log import log_to_stderr

logger = logging.getLogger(__name__)

_COMMANDS: dict[str, Callable[[Sequence[str]], int]] = {
    "run": run.main,
    "check": selftest.main,
    "checkpoints": checkpoint_commands.checkpoints,
    "export": checkpoint_commands.export,
}


def main(argv: Sequence[str]) -> int:
    """Runs the command that `argv[0]` names. Returns the exit status."""
    command, *arguments = argv
    log_to_stderr(f"gradfold {command}")
    # sys.argv[0] is the program `gradfold`, and gradfoldd is installed beside it.
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), os.path.dirname(sys.argv[0])])
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    try:
        return _COMMANDS[command](arguments)
    except KeyboardInterrupt:
        return ExitStatus.INTERRUPTED
    except LaunchError as error:
        logger.error("%s", error)
        return error.status
    except UnknownFormat as error:
        logger.error("%s", error)
        return ExitStatus.FILE
    except (errors.Error, OSError) as error:
        logger.error("%s", error)
        return ExitStatus.FAILED
