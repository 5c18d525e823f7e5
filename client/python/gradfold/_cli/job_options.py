"""The options of `gradfold worker` that all machines of a job need.

The parser, the variables of the workers and the join command are all made from one table, so none
of them can lack an option.
"""

import argparse
from collections.abc import Callable
from typing import NamedTuple

from gradfold._cli.arguments import checked_like
from gradfold._client import environment
from gradfold._elastic import folder
from gradfold._util import env


class _Option(NamedTuple):
    flag: str
    variable: str
    metavar: str
    help: str
    convert: Callable[[str], str] = str  # is applied to a valid value
    default: str | None = None  # the join command omits this value

    def parse(self, text: str) -> str:
        return self.convert(checked_like(self.variable, text)) if text else ""

    def value_in(self, args: argparse.Namespace) -> object:
        return getattr(args, self.flag.removeprefix("--").replace("-", "_"))


_OPTIONS = (
    _Option(
        "--checkpoint-dir",
        env.CHECKPOINT_DIR,
        "URL",
        "also save checkpoints to a bucket, such as s3://bucket/jobs, or to an existing shared "
        "directory. From there, the job resumes after the loss of all machines",
        folder.absolute,
    ),
    _Option(
        "--checkpoint-every",
        env.CHECKPOINT_EVERY,
        "STEPS",
        "number of steps between checkpoints [default: chosen so that saving takes about 5 %% of "
        "the time]",
    ),
    _Option(
        "--rounding",
        env.ROUNDING,
        "MODE",
        "off, fine or coarse. The last two round the gradients, so that fewer bytes cross a slow "
        "link [default: off]",
        default="off",
    ),
    _Option(
        "--microbatches",
        env.MICROBATCHES,
        "N",
        "number of parts into which a step of a Trainer or of Steps is divided. A worker adds up "
        "the batches of a part on its GPU, and pushes their sum once [default: at most 16 for a "
        "Trainer, 4 with --local-steps, and one for each batch of Steps]",
    ),
    _Option(
        "--local-steps",
        env.LOCAL_STEPS,
        "H",
        "train a Trainer's model for H steps on each worker between two exchanges, which helps on "
        "slow links. This changes the result of the training [default: 1]",
    ),
    _Option(
        "--non-finite",
        env.NON_FINITE,
        "RULE",
        "what happens if a gradient contains a NaN or an infinity. With reject, its worker exits "
        "with an error. With propagate, the value reaches the sum, which suits a script that skips "
        "such steps itself [default: reject]",
        default="reject",
    ),
)


def add_to(parser: argparse.ArgumentParser) -> None:
    for option in _OPTIONS:
        parser.add_argument(
            option.flag,
            default=environment.text(option.variable) or option.default,
            type=option.parse,
            metavar=option.metavar,
            help=f"{option.help} [environment: {option.variable}]",
        )


def variables_of(args: argparse.Namespace) -> dict[str, str]:
    """Returns the environment through which the workers get the options."""
    return {option.variable: str(option.value_in(args) or "") for option in _OPTIONS}


def words_of(args: argparse.Namespace) -> list[str]:
    """Returns the options for a join command."""
    words = []
    for option in _OPTIONS:
        value = option.value_in(args)
        if value and value != option.default:
            words += [option.flag, str(value)]
    return words
