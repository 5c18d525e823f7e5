"""What the command lines of `gradfold` have in common."""

import argparse
import re
from typing import NoReturn

from gradfold._cli.errors import CommandError, ExitStatus
from gradfold._client import environment
from gradfold._util import env


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise CommandError(message, ExitStatus.USAGE)


def checked_like(variable: str, text: str) -> str:
    """Reads the value of an option by the rules of a variable."""
    try:
        return environment.parse(variable, text, "the value").text
    except environment.WrongSetting as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _job_name(text: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,127}", text, re.ASCII):
        raise argparse.ArgumentTypeError("needs a name of letters, digits, '.', '_' and '-'")
    return text


def add_job_option(parser: Parser) -> None:
    parser.add_argument(
        "-j",
        "--job",
        default=environment.text(env.JOB),
        type=_job_name,
        metavar="NAME",
        help=f"name of the training job; required [environment: {env.JOB}]",
    )
