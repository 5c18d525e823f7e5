"""The command `gradfold`. It runs the commands that need Python, and passes on all others.

To add a command, add a row to COMMANDS. Its function gets the arguments, and parses them with
gradfold._launcher.options.Parser. The manual page, the reference and the completion of bash are
made from the help.

Runs in the user's command. NumPy and the C library are loaded only for a command of COMMANDS, so
`gradfold ping` and `gradfold status` start quickly.
"""

import os
import sys

from gradfold._util import gradfoldctl
from gradfold._util.exit_status import ExitStatus

# For each name: the function, and the line in `gradfold help`
COMMANDS = {
    "run": (
        "gradfold._cli.run:main",
        "run a PyTorch training script with fault tolerance",
    ),
    "worker": (
        "gradfold._cli.worker:main",
        "run a script with transformers' Trainer as elastic workers",
    ),
    "logs": ("gradfold._cli.logs_and_stop:logs", "print the log of a run"),
    "stop": ("gradfold._cli.logs_and_stop:stop", "stop a run on all its machines"),
    "check": (
        "gradfold._cli.check:main",
        "test whether gradfold is right on this machine's GPUs",
    ),
    "checkpoints": (
        "gradfold._cli.checkpoints:checkpoints",
        "list or delete the checkpoints of gradfold run",
    ),
    "export": (
        "gradfold._cli.checkpoints:export",
        "write the model of a run or of an elastic job to a file",
    ),
}

_HELP = ("help", "--help", "-h")
_FIRST_STEPS = """\
gradfold runs distributed training, and controls gradfoldd, which sums gradients.

  gradfold run train.py    run a PyTorch training script
  gradfold check           test gradfold on your GPU
  gradfold status          show how the training goes
  gradfold dashboard       show the jobs of a server in a browser
  gradfold token new       make a token for workers on other machines
  gradfold close digits    stop waiting for missing workers
  gradfold delete digits   delete a job

`gradfold help` lists all commands, `gradfold help status` the options of one."""


def _print_help() -> None:
    print("Usage: gradfold COMMAND [OPTION]... [ARGUMENT]...")
    print("Runs distributed training, and controls gradfoldd, which sums gradients.\n\nCommands:")
    for name, (_, summary) in COMMANDS.items():
        print(f"  {name:12} {summary}")
    for line in gradfoldctl.run(["help"]).stdout.partition("Commands:\n")[2].splitlines():
        if line.strip().partition(" ")[0] not in COMMANDS:  # both programs have an `export`
            print(line)


def _run_own(name: str, arguments: list[str]) -> int:
    import pkgutil

    try:
        from gradfold._cli.errors import run_command

        function = pkgutil.resolve_name(COMMANDS[name][0])
    except ImportError as error:
        sys.exit(
            f"gradfold {name}: cannot load the package gradfold in '{sys.executable}': {error}. "
            "Install gradfold with pip in the environment of your script"
        )
    # The launcher and its workers look for gradfoldd in PATH.
    os.environ["PATH"] = os.pathsep.join([*os.get_exec_path(), gradfoldctl.script_directory()])
    return run_command(name, function, arguments)


def _dispatch(name: str, arguments: list[str]) -> int:
    if name in _HELP and not arguments:
        _print_help()
        return 0
    if name in _HELP:
        name, arguments = arguments[0], ["--help"]
    if name in COMMANDS:
        return _run_own(name, arguments)
    if name == "status":
        from gradfold._cli import status

        return status.main(arguments)

    import difflib

    meant = difflib.get_close_matches(name, COMMANDS, n=1, cutoff=0.66)
    if meant and gradfoldctl.run(["help", name]).returncode:  # `top` is no mistake for `stop`
        print(f"gradfold: unknown command {name!r}; did you mean '{meant[0]}'?", file=sys.stderr)
        return ExitStatus.USAGE
    gradfoldctl.replace_process([name, *arguments])


def main() -> int:
    """The console script. Returns the exit status."""
    if len(sys.argv) == 1:
        print(_FIRST_STEPS)
        return 0
    try:
        return _dispatch(sys.argv[1], sys.argv[2:])
    except KeyboardInterrupt:
        return ExitStatus.INTERRUPTED
