"""Turns the options of `gradfold run --hosts` into a request for gradfold._hosts."""

import os

from gradfold._hosts import controller
from gradfold._hosts.record import Record
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.identity import Identity
from gradfold._launcher.network import addresses
from gradfold._launcher.options import RunOptions
from gradfold._util.exit_status import ExitStatus


def main(options: RunOptions, default_name: str) -> int:
    script = options.command[0]
    if script.endswith(".py") and not os.path.isabs(script) and not os.path.exists(script):
        raise LaunchError(f"cannot run '{script}': no such file", ExitStatus.FILE)
    least, most = options.nnodes
    has_servers = most > 1 and not options.server
    request = controller.Request(
        name=options.job or _resumed_name(options, default_name),
        hosts=options.hosts,
        options=options.for_hosts(),
        command=options.command,
        nnodes=str(most) if least == most else f"{least}:{most}",
        machines=most,
        variables=dict(options.env),
        host_directory=options.host_dir or "",
        python=options.python,
        sends=options.send,
        port=addresses.split(options.listen)[1] if has_servers else None,
        is_fresh=options.fresh,
        detaches=options.detach,
        agrees=options.yes,
    )
    return controller.main(request)


def _resumed_name(options: RunOptions, default_name: str) -> str:
    """Returns the name of the earlier run that this command continues, or the default name.

    With --resume, different arguments continue the last run of this script, as on one machine.
    """
    records = [record for record in Record.all() if record.directory == os.getcwd()]
    if any(record.name == default_name for record in records):
        return default_name
    for record in records:
        scripts = {
            Identity.of(command, command[0].endswith(".py")).script
            for command in (record.command, options.command)
        }
        if record.command == options.command or (options.resume and len(scripts) == 1):
            return record.name
    return default_name
