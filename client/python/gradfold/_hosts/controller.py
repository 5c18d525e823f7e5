"""Starts a run on its hosts, or attaches to it. Also what `logs`, `status` and `stop` do for it."""

import contextlib
import heapq
import logging
import os
import secrets
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from gradfold._hosts import environment, follow, network, paths, project, record, results
from gradfold._hosts.protocol import prefixes_of
from gradfold._hosts.record import Job, Record
from gradfold._hosts.setup import CONSENT_BYTES, RemoteClient, Setup
from gradfold._hosts.ssh import HostError, in_threads, log_problem, on_all
from gradfold._util.exit_status import ExitStatus
from gradfold._util.processes import ENDING_SIGNALS

logger = logging.getLogger("gradfold.hosts")

T = TypeVar("T")


@dataclass
class Request(Job):
    """What the user has asked for.

    Attributes:
        python: Of --python.
        sends: The paths of --send.
        port: Of --listen, or 0. None if the hosts need not reach each other.
        agrees: To copies of any size.
    """

    python: str | None
    port: int | None
    is_fresh: bool
    detaches: bool
    agrees: bool
    sends: Sequence[str] = ()


class _Left(BaseException):
    """The terminal has closed, or the machine shuts down. The training continues."""


def _leave(*_: object) -> None:
    raise _Left


def main(request: Request) -> int:
    """Returns the exit status. Raises HostError and OSError."""
    for number in ENDING_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _leave)
    # A shell starts a command in the background with SIGINT ignored. The launcher obeys it, too.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    record.prepare_root()
    run, agents = Record.find(request.name), None
    try:
        if run and run.is_open and not _has_been_stopped(run):
            _explain_attaching(run, request)
        else:
            run = _describe(request, run)
            agents = _start(run, request)
        if request.detaches:
            _explain_leaving(run)
            return 0
        return _attach(run, agents)
    except _Left:
        if run and run.is_open:
            _explain_leaving(run)
        return ExitStatus.INTERRUPTED
    except KeyboardInterrupt:
        if run and run.is_open:
            stop(run)
        raise


def _explain_attaching(run: Record, request: Request) -> None:
    given = os.getcwd(), request.hosts, request.options, request.command, request.nnodes
    saved = run.directory, run.hosts, run.options, run.command, run.nnodes
    if given != saved or request.host_directory != run.host_directory:
        raise HostError(
            f"cannot start job '{run.name}': it runs with different hosts or options, or from a "
            f"different directory. Give the same command in '{run.directory}' to attach to it, or "
            f"end it with `gradfold stop {run.name}`"
        )
    logger.info("attaching to job '%s', which keeps the files of its start", run.name)


def _explain_leaving(run: Record) -> None:
    logger.info(
        "job '%s' keeps running. The same command without --detach attaches to it and fetches its "
        "results, and `gradfold stop %s` stops it",
        run.name,
        run.name,
    )


def _statuses(run: Record) -> set[int | None]:
    """The exit statuses of the hosts that answer. None stands for one that is running."""
    answers = ask_all(run, lambda agent: agent.call("hello"), is_quiet=True).values()
    return {answer["status"] for answer in answers if answer["start_id"] == run.start_id}


def _has_been_stopped(run: Record) -> bool:
    """On a host, by `gradfold stop` there. The same command then starts the run again."""
    return _statuses(run) == {ExitStatus.INTERRUPTED}


# -- Starting -------------------------------------------------------------------------------------


def _consent(agrees: bool, what: str) -> bool:
    if agrees:
        return True
    if not sys.stdin.isatty():
        return False
    print(f"gradfold run: {what}? [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def _describe(request: Request, before: Record | None) -> Record:
    directory = Path.cwd()
    project.check_directory(directory, request.sends)
    described = environment.describe(directory, request.python, record.wheels_directory())
    run = Record(
        name=request.name,
        directory=str(directory),
        hosts=request.hosts,
        options=request.options,
        command=request.command,
        nnodes=request.nnodes,
        machines=request.machines,
        variables=request.variables,
        environment=described,
        bundle=environment.make_bundle(record.root() / "bundles").stem,
        files=project.files_to_send(directory, request.command, request.sends, described.sources),
        start_id=secrets.token_hex(8),
        host_directory=request.host_directory,
    )
    is_continued = before and not (before.is_complete or request.is_fresh)
    if before and is_continued and before.directory == run.directory:
        run.fetched, run.renamed = before.fetched, before.renamed
        named = {os.path.normpath(word.partition("=")[2] or word) for word in run.command}
        for path in before.fetched.keys() - before.files.keys():  # results do not travel back
            if named.isdisjoint(prefixes_of(path)):
                run.files.pop(path, None)
    project.report(directory, run.command, run.files)
    environment.report_variables(run.variables)
    _relocate(run)
    if (size := run.new_bytes()) > CONSENT_BYTES:
        largest = max(run.files, key=lambda path: run.files[path].size)
        question = f"send {size / 1e9:.1f} GB to each host, such as '{largest}'"
        if not _consent(request.agrees, question):
            raise HostError(
                f"cannot send {size / 1e9:.1f} GB without your consent. The largest file is "
                f"'{largest}'. Add --yes, or list what the hosts do not need in .gitignore"
            )
    return run


def _relocate(run: Record) -> None:
    """Notes the absolute paths of the command, and of the configuration files that it names."""
    run.spellings = paths.spellings_of(run.directory)
    texts = [paths.relocated(word, run.spellings) for word in run.command]
    changed = ["the arguments"] if texts != run.command else []
    for path, text in paths.configurations(run.command, run.directory):
        texts.append(paths.relocated(text, run.spellings))
        if texts[-1] != text and path in run.files:
            run.relocated[path] = texts[-1]
            changed.append(path)
    texts += [paths.relocated(value, run.spellings) for value in run.variables.values()]
    run.outside = paths.outside(texts)
    if changed:
        logger.info("the hosts get '.' in place of '%s' in %s", run.directory, ", ".join(changed))


def _start(run: Record, request: Request) -> dict[str, RemoteClient]:
    setups = on_all(run.hosts, lambda name: Setup(run, name))
    on_all(run.hosts, lambda name: setups[name].check())
    on_all(run.hosts, lambda name: setups[name].check_space())
    run.freeze()
    run.save()

    def prepare(name: str) -> RemoteClient:
        setups[name].install()
        agent = setups[name].connect(checks_gpu=True)
        agent.call("stop")  # a host that the last stop has not reached
        setups[name].send_files(agent)
        _check_named_paths(run, agent)
        return agent

    agents = on_all(run.hosts, prepare)
    run.secrets = {"GRADFOLD_DASHBOARD_KEY": secrets.token_hex(16)} | {
        name: value for name, value in run.variables.items() if name == "GRADFOLD_DASHBOARD_KEY"
    }
    if request.port is not None:
        servers = network.connect_hosts(run, agents, request.port)
        run.secrets["GRADFOLD_JOIN"] = f"{secrets.token_hex(16)}@{','.join(servers)}"
    run.is_open = True
    run.save()

    def start(name: str) -> None:
        status, output = setups[name].start(agents[name], request.is_fresh)
        if status:
            raise HostError(output.strip().split("gradfold run: ")[-1])

    try:  # a machine becomes a spare if the job is full when it comes
        on_all(run.hosts[: run.machines], start)
        on_all(run.hosts[run.machines :], start)
    except HostError:
        _stop_hosts(run)
        raise
    return agents


def _check_named_paths(run: Record, agent: RemoteClient) -> None:
    """Raises HostError if the host lacks a file that an argument names.

    A directory may be one that the script makes itself.
    """
    command = [paths.relocated(word, run.spellings) for word in run.command]
    lacking = agent.call("lacking", paths=project.named_paths(command))
    lacking = [path for path in lacking if project.is_outside(path) or path in run.files]
    remedy = "Only the working directory is sent: copy it there, or name it by a relative path"
    for path in lacking:
        if os.path.isfile(path):
            raise HostError(f"this host lacks '{path}', which an argument names. {remedy}")
        logger.warning("%s: lacks '%s', which an argument names. %s", agent.host.name, path, remedy)
    # A word of a configuration may be a path by accident, so these get only a warning.
    named_by = project.configured_paths(run.command)
    outside = [path for path in named_by if not Path(path).resolve().is_relative_to(run.directory)]
    if lacking := agent.call("lacking", paths=outside):
        names, config = project.listed(lacking), named_by[lacking[0]]
        logger.warning("%s: lacks %s, which '%s' names. %s", agent.host.name, names, config, remedy)


# -- Watching -------------------------------------------------------------------------------------


def _attach(run: Record, agents: dict[str, RemoteClient] | None) -> int:
    watching = follow.Follower(run, is_owner=True, is_new=agents is not None)
    watching.start(agents or {})
    with results.fetching_early(run, lambda: watching.first_host):
        ends = watching.wait()
    status = follow.status_of(ends)
    others = [name for name in run.hosts if name not in ends]
    if status and others and (saved := Record.find(run.name)) and saved.is_open:
        raise HostError(
            f"job '{run.name}' has ended on {', '.join(ends)}, but may resume, because "
            f"{', '.join(others)} did not answer. The same command attaches again, and "
            f"`gradfold stop {run.name}` ends it"
        )
    if status == ExitStatus.INTERRUPTED:
        run.is_open = False
        run.save()
        logger.info("job '%s' was stopped. The same command resumes it", run.name)
        return status
    first = follow.host_with_results(ends)
    if status == 0 and first is None:
        raise HostError(
            "the job has finished, but its results are on machine 0, which does not answer. The "
            "same command fetches them when that host is back"
        )
    run.reports = reports(run)
    # From here on, Ctrl-C has nothing to stop, and the same command must still fetch the results.
    signal.signal(signal.SIGINT, _leave)
    if others:  # one that has rebooted at the end would wait for the rest for ever
        ask_all(run, lambda agent: agent.call("stop", is_for_job=False), names=others)
    if first:
        with contextlib.closing(Setup(run, first).connect()) as agent:
            results.fetch(run, agent)
    _explain_rest(run, list(ends), first)
    run.is_open, run.is_complete = False, status == 0
    run.save()
    return status


def _explain_rest(run: Record, hosts: list[str], first: str | None) -> None:
    """Says what has stayed on the hosts."""

    def describe(agent: RemoteClient) -> list[str]:
        return results.describe_rest(run, agent, is_fetched=agent.host.name == first)

    for lines in ask_all(run, describe, names=hosts).values():
        for line in lines:
            logger.warning("%s", line)
    logger.info(
        "gradfold's own checkpoints, if there are any, stay on the hosts. `gradfold export %s -o "
        "PATH` fetches their weights",
        run.name,
    )


# -- The other commands ---------------------------------------------------------------------------


def ask_all(
    run: Record,
    request: Callable[[RemoteClient], T],
    is_quiet: bool = False,
    names: Sequence[str] = (),
) -> dict[str, T]:
    """Returns the answers of the hosts that give one. names: all hosts by default"""
    names = names or run.hosts

    def ask(name: str) -> T:
        with contextlib.closing(Setup(run, name).connect()) as agent:
            return request(agent)

    answers = {}
    for name, future in zip(names, in_threads(ask, names)):
        try:
            answers[name] = future.result()
        except HostError as error:
            if not is_quiet:
                log_problem(logging.WARNING, name, error)
    return answers


def _stop_hosts(run: Record) -> dict[str, str]:
    """Returns the hosts that were reached, each with the reason why its stop has failed, or ""."""
    problems: dict[str, str] = ask_all(run, lambda agent: agent.call("stop"))
    run.is_open = run.is_open and not problems
    run.save()
    return problems


def stop(run: Record) -> int:
    if run.is_open and 0 in _statuses(run):
        logger.info("job '%s' has finished already, so only its results are left", run.name)
        try:
            status = _attach(run, None)
        except (HostError, OSError, _Left) as error:
            logger.warning("its results stay in %s of machine 0. %s", run.place_on("HOST"), error)
            status = ExitStatus.FAILED
        run.is_open = False
        run.save()
        return status
    logger.info("the workers of '%s' stop, and each host writes its checkpoint", run.name)
    problems = _stop_hosts(run)
    for name, problem in problems.items():
        if problem:
            logger.error("%s: %s", name, problem)
    if missed := [name for name in run.hosts if name not in problems]:
        logger.warning(
            "job '%s' was not stopped on %s. `gradfold stop %s` tries again",
            run.name,
            ", ".join(missed),
            run.name,
        )
        return ExitStatus.UNREACHABLE
    if any(problems.values()):
        return ExitStatus.FILE
    logger.info("job '%s' has stopped on all hosts. The same command resumes it", run.name)
    return 0


def reports(run: Record) -> list[dict[str, Any]]:
    """Returns that of one host for `gradfold status`. Each launcher reports on the whole run."""
    answers = ask_all(run, lambda agent: agent.call("reports"), is_quiet=True)
    found = [report for answer in answers.values() for report in answer]
    if not found:
        detail = f"(none of its hosts answers: {', '.join(run.hosts)})"
        return [{"name": run.name, "state": "unknown", "detail": detail, "has_launcher": False}]
    return [max(found, key=lambda report: (report["has_launcher"], report.get("time", 0)))]


def print_logs(run: Record, has_only_events: bool, follows: bool) -> int:
    if follows:
        watching = follow.Follower(run, is_owner=False, is_new=True)
        watching.start({})
        watching.wait()
        return 0
    texts = ask_all(run, lambda agent: agent.call("log", has_only_events=has_only_events))
    width = max(map(len, run.hosts))
    logs = [[(line, name) for line in text.split("\n")[:-1]] for name, text in texts.items()]
    for line, name in heapq.merge(*logs, key=lambda pair: pair[0][: len("2000-01-01 00:00:00")]):
        follow.show(f"{name:{width}} | {line}")
    return 0 if texts else ExitStatus.UNREACHABLE
