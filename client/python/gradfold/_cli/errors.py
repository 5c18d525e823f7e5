"""Runs a command of gradfold._cli.COMMANDS, and turns its exceptions into an exit status."""

import logging
import signal
from collections.abc import Callable, Sequence

from gradfold import errors
from gradfold._checkpoint.storage.archive import OlderFormat, UnknownFormat
from gradfold._hosts.ssh import HostError
from gradfold._launcher.errors import LaunchError
from gradfold._util.exit_status import ExitStatus
from gradfold._util.log import log_to_stderr
from gradfold._util.processes import ENDING_SIGNALS

logger = logging.getLogger(__name__)


def run_command(name: str, main: Callable[[Sequence[str]], int], arguments: Sequence[str]) -> int:
    """Returns the exit status."""
    log_to_stderr(f"gradfold {name}")
    for number in ENDING_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    try:
        return main(arguments)
    except KeyboardInterrupt:
        return ExitStatus.INTERRUPTED
    except LaunchError as error:
        logger.error("%s", error)
        return error.status
    except (OlderFormat, UnknownFormat) as error:
        logger.error("%s", error)
        return ExitStatus.FILE
    except (errors.Error, HostError, OSError) as error:
        logger.error("%s", error)
        return ExitStatus.FAILED
