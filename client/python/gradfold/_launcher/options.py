"""The command line of `gradfold run`: torchrun's options, and those of gradfold.

torchrun's own parser needs `import torch`, which takes seconds. So this parser checks the options
first, and `elastic_agent` passes those about processes and logs on to torchrun.
"""

import argparse
import ipaddress
import os
import re
import shutil
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from gradfold._launcher.errors import LaunchError
from gradfold._launcher.network import addresses
from gradfold._launcher.network.join import Join
from gradfold._runs.run_directory import AGENT_VARIABLE
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus

_MAX_NODES = 4096
_COMPRESSIONS = ("none", "bf16", "int8", "int4")
_BACKENDS = ("auto", "gradfold", "native")
_SECONDS = {"ms": 0.001, "s": 1, "": 1, "m": 60, "h": 3600}

# The options that most people need, with which the help begins
_COMMON = ("--nproc-per-node", "--hosts", "--resume", "--fresh", "--detach")

# Options that torchrun handles alone: the name of the value, and the help
_FORWARDED = {
    "--log-dir": ("DIR", "directory for the workers' log files"),
    "-r --redirects": ("STREAMS", "write to log files: 1 stdout, 2 stderr, 3 both"),
    "-t --tee": ("STREAMS", "write to log files and to the console"),
    "--local-ranks-filter": ("RANKS", "show only the output of these local ranks"),
    "--log-line-prefix-template": ("TEXT", "prefix of the lines that --tee shows"),
    "--duplicate-stdout-filters": ("WORDS", "copy matching lines of stdout to a file"),
    "--duplicate-stderr-filters": ("WORDS", "copy matching lines of stderr to a file"),
    "--logs-specs": ("NAME", "entry point that chooses the log files"),
    "--event-log-handler": ("NAME", "handler for torchrun's events"),
    "--role": ("NAME", "name of the workers in logs"),
    "--monitor-interval": ("SECONDS", "time between two checks of the workers; at most 0.1"),
    "--numa-binding": ("MODE", "bind workers to the CPUs near their GPU"),
    "--signals-to-handle": ("NAMES", "signals that are passed on to the workers"),
    "--virtual-local-rank": (None, "show each worker only its own GPU"),
}

# Options of torchrun that make no sense here, with what to do instead
_REPLACED = {
    "--master-addr": "use GRADFOLD_JOIN, which the first machine prints, or --server",
    "--master-port": "use --listen :PORT. One machine needs no port",
    "--rdzv-endpoint": "use GRADFOLD_JOIN, which the first machine prints, or --server",
    "--rdzv-backend": "remove it, because machines find each other through GRADFOLD_JOIN",
    "--rdzv-id": "use --job NAME",
    "--rdzv-conf": "use --grace and --timeout",
    "--local-addr": "use --listen HOST",
    "--exit-barrier-timeout": "remove it, because machines wait for each other without a limit",
    "--run-path": "pass the script alone, or use -m",
    "--start-method": "remove it, because each worker is a new process",
    "--print-completion": "use gradfold's completion file for bash",
}


class NodeRange(NamedTuple):
    min: int
    max: int


@dataclass(frozen=True)
class RunOptions:
    """The values of the options. `gradfold run --help` describes them."""

    given: list[str]  # the options as they were written
    command: list[str]  # the script and its arguments
    nnodes: NodeRange
    nproc_per_node: str | None
    node_rank: int | None
    max_restarts: int | None
    standalone: bool
    module: bool
    no_python: bool
    shutdown_timeout: int | None
    torchrun_args: list[str]
    server: str | None
    join: Join | None
    job: str | None
    checkpoint_dir: Path | None
    checkpoint_interval: float | None  # seconds
    mirror: Path | None  # absolute
    listen: str
    dashboard: str
    fresh: bool
    resume: bool
    no_integrations: bool
    hosts: list[str]
    is_on_host: bool  # `gradfold run --hosts` has started this launcher
    env: list[tuple[str, str]]  # names and values
    send: list[str]
    python: str | None
    host_dir: str | None
    yes: bool
    detach: bool
    notify: str | None
    hang_timeout: float | None  # seconds; 0 for off
    grace: float  # seconds
    timeout: float  # seconds
    backend: str
    compression: str
    sync_every: int | None
    outer_momentum: float | None

    def for_other_machines(self, is_first_attempt: bool) -> list[str]:
        """Returns the command line without what is right only for this machine."""
        parser = Parser("run", "", "")
        parser.add("--node-rank")
        parser.add("--listen")
        parser.add("--dashboard")
        if not is_first_attempt:
            parser.add("--fresh", action="store_true")
        return parser.parse_known_args(self.given)[1] + self.command

    def for_hosts(self) -> list[str]:
        """Returns the options without those that `--hosts` uses up, or sets for each host."""
        parser = Parser("run", "", "")
        for names in ("--hosts", "--host-dir", "--env", "--python", "--nnodes", "-j --job"):
            parser.add(names)
        parser.add("--send")
        for names in ("--yes", "--fresh", "--detach"):
            parser.add(names, action="store_true")
        return parser.parse_known_args(self.given)[1]

    def choose_backend(self, workers: int, gpus: int) -> tuple[str, str]:
        """Returns "gradfold" or "native", and the reason. Takes the numbers of this machine."""
        if self.backend != "auto":
            return self.backend, f"--backend {self.backend}"
        unsupported_reasons = {
            "--compression": self.compression != "none" and not self.sync_every,
            "--sync-every": self.sync_every,
            "--server": self.server,
            "several machines": self.nnodes.max > 1,
            "no GPU": gpus == 0,
            "workers share a GPU": workers > gpus,
        }
        if reason := next((reason for reason, holds in unsupported_reasons.items() if holds), None):
            return "gradfold", reason
        return "native", "one machine, and a GPU for each worker"

    def shared(self) -> dict[str, str]:
        """Returns the options that all machines must agree on, as a user would write them."""
        (min_nodes, max_nodes), limit = self.nnodes, self.hang_timeout
        values = {
            "--nnodes": max_nodes if min_nodes == max_nodes else f"{min_nodes}:{max_nodes}",
            "--max-restarts": self.max_restarts,
            "--hang-timeout": f"{limit:g}s" if limit else (None if limit is None else "off"),
            "--backend native": "" if self.backend == "native" else None,
            "--sync-every": self.sync_every,
            "--outer-momentum": self.outer_momentum,
            "--compression": self.compression,
            "--mirror": "" if self.mirror else None,
            "--no-integrations": "" if self.no_integrations else None,
        }
        return {
            name: f"no {name}" if value is None else f"{name} {value}".strip()
            for name, value in values.items()
        }


class Parser(argparse.ArgumentParser):
    """Raises LaunchError in place of printing the usage."""

    def __init__(self, command: str, operands: str, description: str) -> None:
        super().__init__(
            prog=f"gradfold {command}",
            usage=f"%(prog)s [OPTION]... {operands}".strip(),
            description=description,
            allow_abbrev=False,
        )
        self.from_environment: list[str] = []  # defaults that variables have set, as options
        self._group: argparse._ActionsContainer = self

    def begin_group(self, title: str) -> None:
        """The help lists the following options under this title, unless they are common ones."""
        self._group = self.add_argument_group(title)

    def error(self, message: str) -> NoReturn:
        raise LaunchError(message, ExitStatus.USAGE)

    def add(self, names: str, variable: str = "", **settings: Any) -> None:
        """Adds an option in both of torchrun's spellings, with a default from the environment."""
        if variable:
            settings["help"] += f" [environment: {variable}]"
        if os.environ.get(variable):
            settings["default"] = os.environ[variable]
            self.from_environment.append(f"{names.split()[-1]}={os.environ[variable]}")
        group = self if names in _COMMON else self._group
        group.add_argument(*names.split(), **settings)
        name = names.rpartition("--")[2]
        if "-" in name:
            settings.update(help=argparse.SUPPRESS, default=argparse.SUPPRESS)
            self.add_argument(f"--{name.replace('-', '_')}", **settings)


class _Forward(argparse.Action):
    def __call__(self, _: object, args: argparse.Namespace, value: object, *__: object) -> None:
        name = self.option_strings[-1]
        args.torchrun_args.append(name if self.nargs == 0 else f"{name}={value}")


class _Reject(argparse.Action):
    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        parser.error(f"cannot use torchrun's {self.option_strings[0]}: {self.const}")


def integer_from(minimum: int) -> Callable[[str], int]:
    def parse(string: str) -> int:
        if not string.isdecimal() or int(string) < minimum:
            raise argparse.ArgumentTypeError(f"needs a whole number of at least {minimum}")
        return int(string)

    return parse


def duration(string: str) -> float:
    """Returns seconds."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m|h|)", string)
    if not match or float(match[1]) == 0:
        raise argparse.ArgumentTypeError("needs a time such as 500ms, 30s, 5m or 1h")
    return float(match[1]) * _SECONDS[match[2]]


def _node_range(string: str) -> NodeRange:
    match = re.fullmatch(r"(\d+)(?::(\d+))?", string)
    if not match or not 1 <= int(match[1]) <= int(match[2] or match[1]) <= _MAX_NODES:
        raise argparse.ArgumentTypeError("needs a number such as 3, or a range such as 2:4")
    return NodeRange(int(match[1]), int(match[2] or match[1]))


def _process_count(string: str) -> str:
    return string if string.isidentifier() else str(integer_from(1)(string))


def _one_of(choices: Sequence[str]) -> Callable[[str], str]:
    """Unlike argparse's `choices`, this also checks a default from the environment."""

    def parse(string: str) -> str:
        if string not in choices:
            raise argparse.ArgumentTypeError(f"needs one of {', '.join(choices)}")
        return string

    return parse


def _momentum(string: str) -> float:
    if not re.fullmatch(r"0|0?\.\d+", string):
        raise argparse.ArgumentTypeError("needs a number from 0 to less than 1, such as 0.5")
    return float(string)


def job_name(string: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,127}", string, re.ASCII):
        raise argparse.ArgumentTypeError("needs a name of letters, digits, '.', '_' and '-'")
    return string


def _host_names(string: str) -> list[str]:
    names = string.split(",")
    if len(set(names)) < len(names) or not all(re.fullmatch(r"[^\s-]\S*", name) for name in names):
        raise argparse.ArgumentTypeError("needs different names with commas, such as gpu1,me@gpu2")
    return names


def _variable(string: str) -> tuple[str, str]:
    name, has_value, value = string.partition("=")
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name):
        raise argparse.ArgumentTypeError("needs the name of a variable, such as HF_TOKEN")
    if not has_value and name not in os.environ:
        raise argparse.ArgumentTypeError(f"the variable {name} is not set on this machine")
    return name, value if has_value else os.environ[name]


def _mirrored_directory(string: str) -> Path:
    path = Path(string).resolve()
    if Path.cwd().is_relative_to(path):
        raise argparse.ArgumentTypeError(
            "needs a directory with only the script's results, and not the working directory"
        )
    if path.exists() and not path.is_dir():
        raise argparse.ArgumentTypeError(f"needs a directory, but '{string}' is a file")
    return path


def _listen_address(string: str) -> str:
    try:
        addresses.split(string)
    except ValueError:
        raise argparse.ArgumentTypeError(
            "needs HOST, HOST:PORT, :PORT or off, and brackets around an IPv6 address"
        ) from None
    return string


def _dashboard_address(string: str) -> str:
    try:
        host, port = addresses.split(string)
        return addresses.joined(str(ipaddress.ip_address(host or addresses.LOOPBACK)), port)
    except ValueError:
        raise argparse.ArgumentTypeError(
            "needs :PORT, or a numeric address such as 0.0.0.0:7434"
        ) from None


def _add_process_options(parser: Parser) -> None:
    parser.begin_group("machines and workers")
    parser.add(
        "--nnodes",
        "PET_NNODES",
        type=_node_range,
        metavar="N",
        help="number of machines; MIN:MAX allows a range [default: 1, or all of --hosts]",
    )
    parser.add(
        "--nproc-per-node",
        "PET_NPROC_PER_NODE",
        type=_process_count,
        metavar="N",
        help="workers on this machine, or gpu, cpu or auto [default: one for each GPU, or 1]",
    )
    parser.add(
        "--node-rank",
        "PET_NODE_RANK",
        type=integer_from(0),
        metavar="N",
        help="number of this machine [default: in the order of the host names]",
    )
    parser.add(
        "--max-restarts",
        "PET_MAX_RESTARTS",
        type=integer_from(0),
        metavar="N",
        help="restarts after failed workers; restarts after a lost machine are not counted "
        "[default: 0; with automatic checkpoints, an hour without a new step, or three attempts "
        "before the first one]",
    )
    parser.add("--standalone", action="store_true", help="train alone, and ignore GRADFOLD_SERVER")
    parser.add("-m --module", action="store_true", help="SCRIPT is a module, as for python -m")
    parser.add("--no-python", action="store_true", help="SCRIPT is an executable")
    parser.add(
        "--shutdown-timeout",
        "TORCH_ELASTIC_SHUTDOWN_TIMEOUT",
        type=integer_from(0),
        metavar="SECONDS",
        help="time from SIGTERM to SIGKILL for workers [default: 30; 5 before a restart]",
    )


def _add_job_options(parser: Parser) -> None:
    parser.begin_group("job and servers")
    parser.add(
        "-s --server",
        metavar="ADDRESS",
        help="HOST[:PORT] of a dedicated parameter server, or a list with commas "
        "[default: GRADFOLD_SERVER, or a launcher's own]",
    )
    parser.add(
        "-j --job",
        env.JOB,
        type=job_name,
        metavar="NAME",
        help="name of the training run, the same on all machines "
        "[default: from the command and its directory]",
    )
    parser.add(
        "--listen",
        type=_listen_address,
        default="",
        metavar="ADDRESS",
        help="HOST, HOST:PORT or :PORT of this machine's server; off: others cannot connect "
        "[default: all addresses, and port 7433 or a free one]",
    )
    parser.add(
        "--dashboard",
        env.DASHBOARD,
        type=_dashboard_address,
        default=":0",
        metavar="ADDRESS",
        help=":PORT or HOST:PORT of this machine's dashboard [default: 127.0.0.1, and a free port]",
    )
    parser.add(
        "--timeout",
        env.TIMEOUT,
        type=duration,
        default="30s",
        metavar="TIME",
        help="how long to wait for the server at the start; later there is no limit [default: 30s]",
    )
    parser.begin_group("checkpoints and recovery")
    parser.add(
        "--checkpoint-dir",
        env.CHECKPOINT_DIR,
        type=Path,
        metavar="DIR",
        help="a lasting or shared volume [default: ~/.local/state/gradfold-checkpoints]",
    )
    parser.add(
        "--checkpoint-interval",
        type=duration,
        metavar="TIME",
        help="time between two checkpoint files [default: 1m, or more for a large model]",
    )
    parser.add(
        "--mirror",
        type=_mirrored_directory,
        metavar="DIR",
        help="the script's own checkpoints, which each machine gets before a restart, as from a "
        "shared disk. The script resumes by its own code, and restarts need --max-restarts",
    )
    parser.add(
        "--resume",
        action="store_true",
        help="continue from the checkpoint, if there is one, also after a change or after the end",
    )
    parser.add(
        "--fresh", action="store_true", help="set the checkpoint aside, and start from scratch"
    )
    parser.add(
        "--no-integrations",
        action="store_true",
        help="no automatic checkpoints for Trainer and Lightning, unless the script asks for them",
    )
    parser.add(
        "--grace",
        type=duration,
        default="30s",
        metavar="TIME",
        help="how long to wait for a missing machine before a spare replaces it, or before the "
        "others continue with --nnodes MIN:MAX [default: 30s]",
    )


def _add_host_options(parser: Parser) -> None:
    parser.begin_group("with --hosts")
    parser.add(
        "--hosts",
        type=_host_names,
        default=[],
        metavar="NAMES",
        help="train on these machines, with commas between them. They get the working directory "
        "and the Python environment over ssh, and the results come back",
    )
    parser.add(
        "--env",
        type=_variable,
        action="append",
        default=[],
        metavar="NAME",
        help="the hosts get this variable, or NAME=VALUE. May be repeated",
    )
    parser.add(
        "--send",
        action="append",
        default=[],
        metavar="PATH",
        help="the hosts get this file or directory even if git ignores it. May be repeated",
    )
    parser.add(
        "--python",
        metavar="PATH",
        help="an interpreter that the hosts have, in place of a new environment",
    )
    parser.add(
        "--host-dir",
        metavar="DIR",
        help="where the hosts keep the project, the environment and the checkpoints, such as the "
        "volume of a rented container [default: the home directory]",
    )
    parser.add("--yes", action="store_true", help="agree to send over 1 GB")


def _check_host_options(parser: Parser, args: argparse.Namespace) -> None:
    count = len(args.hosts)
    args.nnodes = args.nnodes or NodeRange(count or 1, count or 1)
    if not count:
        if args.env or args.send or args.python or args.yes:
            parser.error("--env, --send, --python and --yes need --hosts")
        if args.host_dir:
            parser.error("--host-dir needs --hosts")
    elif args.nnodes.max > count:
        parser.error(f"--nnodes asks for {args.nnodes.max} machines, but --hosts names {count}")
    elif args.nnodes.max == 1 < count:
        parser.error("a spare needs --nnodes 2 or more: it gets the checkpoint from a machine")
    elif args.node_rank is not None:
        parser.error("cannot use --node-rank with --hosts, whose order gives the ranks")
    elif addresses.split(args.listen)[0]:
        parser.error("with --hosts, --listen takes only :PORT, because it is for all hosts")


def _add_unattended_options(parser: Parser) -> None:
    parser.begin_group("unattended runs")
    parser.add(
        "--detach",
        action="store_true",
        help="run in the background, and start again after a killed launcher or a reboot",
    )
    parser.add(
        "--notify",
        metavar="COMMAND",
        help="shell command that runs once when the job makes no progress for 5 minutes, cannot "
        "write a checkpoint, gives up or ends. It gets one line on its standard input, and "
        "in GRADFOLD_MESSAGE",
    )
    parser.add(
        "--hang-timeout",
        type=lambda string: 0.0 if string == "off" else duration(string),
        metavar="TIME",
        help="restart after so long without a step, even if ranks are busy; off: never restart "
        "a hang [default: restart only if no rank has worked for 90s]",
    )


def _add_bandwidth_options(parser: Parser) -> None:
    parser.begin_group("network traffic")
    parser.add(
        "--backend",
        env.BACKEND,
        type=_one_of(_BACKENDS),
        default="auto",
        metavar="NAME",
        help="who all-reduces: gradfold, or native for the script's choice, such as NCCL "
        "[default: auto, which is native on one machine with a GPU for each worker]",
    )
    parser.add(
        "--compression",
        env.COMPRESSION,
        type=_one_of(_COMPRESSIONS),
        metavar="FORMAT",
        help="gradient compression: none, bf16, int8 or int4 "
        "[default: none, or int4 with --sync-every]",
    )
    parser.add(
        "--sync-every",
        env.SYNC_EVERY,
        type=integer_from(1),
        metavar="N",
        help="train with DiLoCo: synchronize the weights every N steps, "
        "not the gradients in every step",
    )
    parser.add(
        "--outer-momentum",
        env.OUTER_MOMENTUM,
        type=_momentum,
        metavar="X",
        help="momentum of DiLoCo's outer optimizer [default: 1 - 1/sqrt(machines) after a warm-up]",
    )


def run_parser() -> Parser:
    parser = Parser(
        "run",
        "SCRIPT [ARGUMENT]...",
        "Runs a training script like torchrun, with fault tolerance. SCRIPT may also be a command "
        "in PATH. One machine needs no option. --hosts starts several machines over ssh. "
        "With --nnodes alone, the first machine prints the command for the others, which sets "
        "GRADFOLD_JOIN. Options stand before SCRIPT, and may also be spelled with underscores.",
    )
    _add_process_options(parser)
    _add_host_options(parser)
    _add_job_options(parser)
    _add_unattended_options(parser)
    _add_bandwidth_options(parser)
    parser.begin_group("passed on to torchrun")
    unset = argparse.SUPPRESS
    for names, (metavar, summary) in _FORWARDED.items():
        nargs = None if metavar else 0
        parser.add(
            names, action=_Forward, nargs=nargs, metavar=metavar, default=unset, help=summary
        )
    for name, remedy in _REPLACED.items():
        parser.add(name, action=_Reject, nargs="?", const=remedy, default=unset, help=unset)
    parser.add_argument("command", nargs=argparse.REMAINDER, help=unset)
    return parser


def parse_run_options(argv: Sequence[str]) -> RunOptions:
    """Raises LaunchError for a wrong command line."""
    parser = run_parser()
    args = parser.parse_args(argv, argparse.Namespace(torchrun_args=[]))
    args.given = parser.from_environment + list(argv[: len(argv) - len(args.command)])
    _resolve_command(parser, args)
    _check_host_options(parser, args)
    if args.fresh and args.resume:
        parser.error("cannot use --fresh with --resume: remove one of them")
    args.is_on_host = bool(os.environ.get(AGENT_VARIABLE))
    _resolve_server(parser, args)
    _check_machine_options(parser, args)
    _resolve_compression(parser, args)
    if not re.fullmatch("|[0-9a-f]{32,64}", os.environ.get(env.DASHBOARD_KEY, "")):
        parser.error(f"{env.DASHBOARD_KEY} needs 32 to 64 of 0-9 a-f: use `openssl rand -hex 16`")
    return RunOptions(**vars(args))


def _resolve_command(parser: Parser, args: argparse.Namespace) -> None:
    """Checks the script, and sets `no_python` if it is a program."""
    if args.command[:1] == ["--"]:
        del args.command[0]
    if not args.command:
        parser.error("SCRIPT is missing: gradfold run SCRIPT [ARGUMENT]...")
    if args.module and args.no_python:
        parser.error("cannot use -m with --no-python: remove one of them")
    script = args.command[0]
    is_python = args.module or (os.path.isfile(script) and not script.endswith(".sh"))
    if not is_python and shutil.which(script):
        args.no_python = True


def _resolve_server(parser: Parser, args: argparse.Namespace) -> None:
    """Sets `server` or `join` from the environment, unless the options exclude them."""
    if args.standalone and (args.nnodes.max > 1 or args.server):
        parser.error("cannot use --standalone with --server or several machines")
    args.join = None
    if args.nnodes.max > 1 and not args.server and os.environ.get(env.JOIN):
        args.join = Join.parse(os.environ[env.JOIN])
    elif not (args.standalone or args.hosts):
        args.server = args.server or os.environ.get(env.SERVER)


def _check_machine_options(parser: Parser, args: argparse.Namespace) -> None:
    if args.nnodes.max > 1 and args.server and not args.job:
        parser.error("several machines with --server need --job, with the same name on all")
    if args.nnodes.max > 1 and args.listen == "off" and not (args.server or args.join):
        parser.error("cannot use --listen off on the first machine: the others must reach it")
    if args.node_rank is not None and args.node_rank >= args.nnodes.max:
        parser.error(f"--node-rank must be less than --nnodes, which is {args.nnodes.max}")


def _resolve_compression(parser: Parser, args: argparse.Namespace) -> None:
    """Checks the options of the all-reduce, and sets the default compression."""
    if args.backend == "native" and (args.sync_every or args.compression not in (None, "none")):
        option = "--sync-every" if args.sync_every else "--compression"
        parser.error(f"cannot use {option} with --backend native: it needs gradfold's all-reduce")
    if args.outer_momentum is not None and not args.sync_every:
        parser.error("--outer-momentum needs --sync-every")
    if args.compression is None:
        args.compression = "int4" if args.sync_every else "none"
