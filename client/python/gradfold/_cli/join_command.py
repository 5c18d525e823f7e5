"""The commands that add a machine to a job: `gradfold join-command` and `gradfold token`."""

import argparse
import ipaddress
import logging
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from gradfold._cli import job_directory, job_secret
from gradfold._cli.arguments import Parser, add_job_option
from gradfold._cli.errors import CommandError, ExitStatus
from gradfold._cli.record import Record
from gradfold._util import addresses, env

logger = logging.getLogger(__name__)

_NO_ADDRESS = (
    "this machine has no network address at which its server listens. Check the network, or start "
    "the job with a different --listen, such as [::]:7433 for IPv6, or with --public-address"
)


def listen_for_others(listen: str, listen_address: str) -> str:
    """Returns the --listen of further machines, which cannot use this machine's own address.

    Args:
        listen: The option of this machine, whose port may be 0.
        listen_address: The address that its server has got.
    """
    host, port = addresses.split(listen_address)
    numeric = ipaddress.ip_address(host)
    if numeric.is_loopback:  # the command is then for this machine, whose port is taken
        return addresses.joined(host, 0)
    any_host = "::" if numeric.version == 6 else "0.0.0.0"
    return addresses.joined(any_host, 0 if listen.endswith(":0") else port)


def _command_text(job: str, record: Record, credential: str, options: list[str]) -> str:
    if not record.present_addresses():
        raise CommandError(f"cannot print a join command: {_NO_ADDRESS}")
    servers = shlex.quote(",".join(record.present_addresses()))
    command = shlex.join(["gradfold", "worker", "--job", job, *options, *record.words])
    return f"{env.SERVER}={servers} {credential} {command}"


def announce(job: str, record: Record) -> None:
    """Prints no secret, because Jupyter and `docker run -t` keep even what a terminal shows."""
    if not record.has_address:
        logger.warning("other machines cannot connect to this one: %s", _NO_ADDRESS)
        return
    logger.info(
        "to add a machine, run `%s` here, and then run the printed command on that machine",
        shlex.join(["gradfold", "join-command", "--job", job]),
    )


def _parser(name: str, description: str) -> Parser:
    parser = Parser(
        prog=f"gradfold {name}",
        usage="%(prog)s [OPTION]...",
        allow_abbrev=False,
        description=description,
    )
    add_job_option(parser)
    parser.add_argument(
        "--state-dir",
        type=Path,
        metavar="DIR",
        help="the --state-dir of `gradfold worker` [default: the one that the job used last]",
    )
    return parser


def _find_job(parser: Parser, args: argparse.Namespace) -> tuple[Record, str]:
    """Returns the job's record and its secret."""
    if not args.job:
        parser.error(f"--job is missing: {parser.prog} --job NAME")
    directory = args.state_dir or job_directory.find(args.job)
    record = Record.load(directory)
    secret = job_secret.stored(directory)
    if not record.address or not secret:
        raise CommandError(
            f"cannot find a member of job '{args.job}' in '{directory}'. Run this command on a "
            "machine on which `gradfold worker --listen` has joined the job"
        )
    return record, secret


def print_join_command(argv: Sequence[str]) -> int:
    parser = _parser(
        "join-command",
        "Prints the command that adds another machine to a job. It contains the addresses of the "
        "current members and the job's secret, so the new machine also runs a server.",
    )
    parser.add_argument(
        "--show-secret",
        action="store_true",
        help="print the command even if the output is not a terminal, as in a pipe to ssh",
    )
    args = parser.parse_args(argv)
    record, secret = _find_job(parser, args)
    if not sys.stdout.isatty() and not args.show_secret:
        raise CommandError(
            "cannot print the join command: it contains the job's secret, and the output is not a "
            "terminal. If nobody else can read the output, add --show-secret",
            ExitStatus.USAGE,
        )
    credential = f"{env.SECRET}={shlex.quote(secret)}"
    print(_command_text(args.job, record, credential, ["--listen", record.listen]))
    return 0


def print_token(argv: Sequence[str]) -> int:
    parser = _parser(
        "token",
        "Prints a join command for a machine that only computes gradients. The command contains a "
        "token instead of the job's secret, so that machine runs no server, and its access ends "
        "when the token expires.",
    )
    parser.add_argument(
        "-f",
        "--for",
        dest="time",
        default="30d",
        metavar="TIME",
        help="the token expires after this time, such as 12h or 7d [default: 30d]",
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="print only the token")
    args = parser.parse_args(argv)
    record, secret = _find_job(parser, args)
    with job_secret.temporary_identity(secret, args.job) as identity:
        token = job_secret.new_token(identity, args.job, f"--for={args.time}")
    print(
        token
        if args.quiet
        else _command_text(args.job, record, f"{env.TOKEN}={shlex.quote(token)}", [])
    )
    return 0
