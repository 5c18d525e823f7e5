"""The command `gradfold run`. It becomes the launcher, or starts launchers elsewhere."""

import contextlib
import dataclasses
import logging
import os
from collections.abc import Sequence

from gradfold._launcher import run as launcher
from gradfold._launcher import run_log
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.options import RunOptions, parse_run_options
from gradfold._launcher.storage import checkpoint_directory
from gradfold._runs import daemon
from gradfold._runs.run_directory import AGENT_VARIABLE, RunDirectory
from gradfold._util import env

logger = logging.getLogger(__name__)


def main(argv: Sequence[str]) -> int:
    options = parse_run_options(argv)
    if options.hosts:
        from gradfold._cli import run_on_hosts

        return run_on_hosts.main(options, launcher.default_name(options))
    launcher.check_script(options)
    detached = run_log.files_of_daemon()
    if options.detach and not detached:
        return _detach(options, argv)
    os.environ.pop(AGENT_VARIABLE, None)  # a command that the script starts is the user's own
    if os.environ.pop(env.JOIN, None) and not options.join:  # workers get only a token
        logger.warning("ignoring %s, which is for several machines without --server", env.JOIN)
    if options.fresh and os.environ.get("SLURM_RESTART_COUNT", "0") != "0":
        logger.info("--fresh has no effect, because Slurm has requeued this job")
        options = dataclasses.replace(options, fresh=False)
    is_restart = detached is not None and detached.started.exists()
    options = dataclasses.replace(options, fresh=options.fresh and not is_restart)
    try:
        with contextlib.ExitStack() as stack:
            launcher.Launcher(options, stack, detached, is_restart).run()
    except KeyboardInterrupt as interrupt:
        command = "The command without --fresh" if options.fresh else "The same command"
        reason = str(interrupt) or launcher.SIGNALLED
        logger.info("%s. %s resumes from a checkpoint, if there is one", reason, command)
        raise
    return 0


def _detach(options: RunOptions, argv: Sequence[str]) -> int:
    root = (options.checkpoint_dir or checkpoint_directory.default_root()).absolute()
    name = launcher.choose_name(options, root, launcher.identity_of(options))
    try:
        return daemon.detach(RunDirectory.of(name), list(argv), root, options.notify)
    except (daemon.DetachError, OSError) as error:
        raise LaunchError(f"cannot start job '{name}' in the background: {error}") from None
