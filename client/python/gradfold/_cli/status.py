"""`gradfold status` shows the runs of this machine, and then what `gradfoldctl status` shows.

Each launcher of this user keeps a file with the report of its run, so these runs need no server. A
report is the JSON of /v1/jobs/NAME/run. The launcher has written its sentences.
"""

import argparse
import json
import os
import re
import signal
import sys
from typing import NoReturn

from gradfold._runs import run_directory
from gradfold._runs.reports import OLD_SECONDS, Run, age_seconds, runs_of_this_machine, time_of
from gradfold._util import gradfoldctl
from gradfold._util.exit_status import ExitStatus
from gradfold._util.formatting import duration

_RUNS_SHOWN = 10
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
_DEFAULT_ADMIN = "127.0.0.1:7434"


def _runs_on_hosts(job: str | None) -> list[Run]:
    """Asks the hosts of the runs that `gradfold run --hosts` has started here."""
    from gradfold._hosts import controller, record

    records = [one for one in record.Record.all() if job in (None, one.name)]
    return [
        report
        for one in records
        for report in (controller.reports(one) if one.is_open else one.reports)
    ]


def _clean(text: object) -> str:
    """Replaces control characters.

    Any worker of a job can choose its texts, so they must not control the terminal.
    """
    return _CONTROL_CHARACTER.sub("?", text) if isinstance(text, str) else "?"


def _headline(run: Run) -> str:
    line = f"{_clean(run.get('name'))}  {_clean(run.get('state'))}"
    if detail := _clean(run.get("detail")):
        line += f" {detail}"
    if time_of(run) and age_seconds(run) > OLD_SECONDS:
        line += f" ({duration(age_seconds(run))} ago)"
    return line


def _as_text(runs: list[Run], of_server: str) -> str:
    """Shows the first run, and those with a launcher, at length."""
    lines = []
    for i, run in enumerate(runs):
        is_long = i == 0 or run["has_launcher"]
        if not is_long and i >= _RUNS_SHOWN:
            lines.append(f"... and {len(runs) - i} older runs")
            break
        lines.append(_headline(run))
        if is_long and isinstance(run.get("lines"), list):
            lines += [f"  {_clean(line)}".rstrip() for line in run["lines"]]
        if is_long and i + 1 < len(runs):
            lines.append("")
    if of_server:
        lines += ["", of_server.removesuffix("\n")]
    return "\n".join(lines)


def _as_json(runs: list[Run], of_server: str, errors: str) -> str:
    if of_server:
        status = json.loads(of_server)
    else:
        error = errors.partition("\n")[0].removeprefix("gradfold status: ")
        status = {"server": {"address": _DEFAULT_ADMIN, "error": error}, "jobs": [], "runs": []}
    status["runs"] += runs
    return json.dumps(status, separators=(",", ":"))


class _Parser(argparse.ArgumentParser):
    """Knows only the options with which the runs of this machine are shown. gradfoldctl describes
    and checks all options, and gets each command line that has another one."""

    def __init__(self, arguments: list[str]) -> None:
        super().__init__(add_help=False, allow_abbrev=False)
        self._arguments = arguments
        self.add_argument("-j", "--json", action="store_true")
        self.add_argument("-t", "--timeout")
        self.add_argument("job", nargs="?")

    def error(self, message: str) -> NoReturn:
        gradfoldctl.replace_process(["status", *self._arguments])


def main(arguments: list[str]) -> int:
    options = _Parser(arguments).parse_args(arguments)
    names_server = os.environ.get("GRADFOLD_SERVER") or "GRADFOLD_ADMIN" in os.environ
    all_runs = [] if names_server else runs_of_this_machine()
    if not names_server and run_directory.root().with_name("gradfold-hosts").exists():
        names = {run.get("name") for run in all_runs if run["has_launcher"]}
        on_hosts = [run for run in _runs_on_hosts(options.job) if run.get("name") not in names]
        names = {run.get("name") for run in on_hosts}
        all_runs = on_hosts + [run for run in all_runs if run.get("name") not in names]
        all_runs.sort(key=lambda run: (not run["has_launcher"], -time_of(run)))
    if not all_runs:
        gradfoldctl.replace_process(["status", *arguments])
    runs = [run for run in all_runs if options.job in (None, run.get("name"))]

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    server = gradfoldctl.run(["status", *arguments])
    if server.returncode == ExitStatus.USAGE or (server.stdout and not runs):
        sys.stdout.write(server.stdout)
        sys.stderr.write(server.stderr)
        return server.returncode
    if not runs:
        print(
            f"gradfold status: cannot find '{options.job}' on this machine\n"
            "  next: `gradfold status` lists the runs. Without --job, each machine names its own\n"
            "  next: if the job is on a server, name that server with --admin",
            file=sys.stderr,
        )
        return ExitStatus.FAILED
    if options.json:
        return _print(_as_json(runs, server.stdout, server.stderr))
    return _print(_as_text(runs, server.stdout))


def _print(text: str) -> int:
    """Writes UTF-8 in every locale, as gradfoldctl does. Returns the exit status."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # for `gradfold status | head`
    try:
        with open(sys.stdout.fileno(), "w", encoding="utf-8", closefd=False) as output:
            print(text, file=output)
    except OSError as error:
        message = f"gradfold status: cannot write to standard output: {error.strerror}"
        print(message, file=sys.stderr)
        return ExitStatus.FILE
    return 0
