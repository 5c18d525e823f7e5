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

from gradfold._hosts import environment, follow, project, record, results
from gradfold._hosts.record import Job, Record
from gradfold._hosts.setup import CONSENT_BYTES, RemoteClient, Setup
from gradfold._hosts.ssh import HostError, in_threads
from gradfold._util.exit_status import ExitStatus

logger = logging.getLogger("gradfold.hosts")

T = TypeVar("T")


@dataclass
class Request(Job):
    """What the user has asked for.

    Attributes:
        python: Of --python.
        port: Of --listen, or 0. None if the hosts need not reach each other.
        agrees: To copies of any size.
    """

    python: str | None
    port: int | None
    is_fresh: bool
    detaches: bool
    agrees: bool


class _Left(BaseException):
    """The terminal has closed, or the machine shuts down. The training goes on."""


def _leave(*_: object) -> None:
    raise _Left


def main(request: Request) -> int:
    """Returns the exit status. Raises HostError and OSError."""
    for number in (signal.SIGTERM, signal.SIGHUP):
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
        return _attach(run, request.agrees, agents)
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
    if given != (run.directory, run.hosts, run.options, run.command, run.nnodes):
        raise HostError(
            f"cannot start job '{run.name}': it runs with other hosts or options, or from another "
            f"directory. Give the same command in '{run.directory}' to attach to it, or end it "
            f"with `gradfold stop {run.name}`"
        )
    logger.info("attaching to job '%s', which keeps the files of its start", run.name)


def _explain_leaving(run: Record) -> None:
    logger.info(
        "job '%s' goes on. The same command without --detach attaches to it and fetches its "
        "results, and `gradfold stop %s` stops it",
        run.name,
        run.name,
    )


def _statuses(run: Record) -> set[int | None]:
    """The exit statuses of the hosts that answer. None stands for one that is running."""
    answers = _ask_all(run, lambda agent: agent.call("hello"), is_quiet=True).values()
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
    run = Record(
        name=request.name,
        directory=str(directory),
        hosts=request.hosts,
        options=request.options,
        command=request.command,
        nnodes=request.nnodes,
        machines=request.machines,
        variables=request.variables,
        environment=environment.describe(directory, request.python),
        bundle=environment.make_bundle(record.root() / "bundles").stem,
        files=project.files_to_send(directory, request.command),
        start_id=secrets.token_hex(8),
    )
    is_continued = before and not (before.is_complete or request.is_fresh)
    if before and is_continued and before.directory == run.directory:
        run.fetched, run.renamed = before.fetched, before.renamed
    if (size := run.new_bytes()) > CONSENT_BYTES:
        largest = max(run.files, key=lambda path: run.files[path].size)
        question = f"send {size / 1e9:.1f} GB to each host, such as '{largest}'"
        if not _consent(request.agrees, question):
            raise HostError(
                f"cannot send {size / 1e9:.1f} GB without your consent. The largest file is "
                f"'{largest}'. Add --yes, or list what the hosts do not need in .gitignore"
            )
    return run


def _on_all(names: Sequence[str], function: Callable[[str], T]) -> dict[str, T]:
    """Calls the function for all hosts at once. Names each problem, and then raises HostError."""
    results, failed = {}, []
    for name, future in zip(names, in_threads(function, names)):
        try:
            results[name] = future.result()
        except (HostError, OSError) as error:
            logger.error("%s: %s", name, error)
            failed.append(name)
    if failed:
        raise HostError(f"cannot start, because of {', '.join(failed)}")
    return results


def _start(run: Record, request: Request) -> dict[str, RemoteClient]:
    setups = _on_all(run.hosts, lambda name: Setup(run, name))
    _on_all(run.hosts, lambda name: setups[name].check())
    _on_all(run.hosts, lambda name: setups[name].check_space())
    run.freeze()
    run.save()

    def prepare(name: str) -> RemoteClient:
        setups[name].install()
        agent = setups[name].connect(checks_gpu=True)
        agent.call("stop")  # a host that the last stop has not reached
        setups[name].send_files(agent)
        _check_named_paths(run, agent)
        return agent

    agents = _on_all(run.hosts, prepare)
    run.secrets = {"GRADFOLD_DASHBOARD_KEY": secrets.token_hex(16)} | {
        name: value for name, value in run.variables.items() if name == "GRADFOLD_DASHBOARD_KEY"
    }
    if request.port is not None:
        servers = _find_addresses(run, agents, request.port)
        run.secrets["GRADFOLD_JOIN"] = f"{secrets.token_hex(16)}@{','.join(servers)}"
    run.is_open = True
    run.save()

    def start(name: str) -> None:
        status, output = setups[name].start(agents[name], request.is_fresh)
        if status:
            raise HostError(" ".join(output.strip().split("gradfold run: ")[-1].split()))

    try:  # a machine becomes a spare if the job is full when it comes
        _on_all(run.hosts[: run.machines], start)
        _on_all(run.hosts[run.machines :], start)
    except HostError:
        _stop_hosts(run)
        raise
    return agents


def _check_named_paths(run: Record, agent: RemoteClient) -> None:
    """Raises HostError if the host lacks a file that an argument names.

    A directory may be one that the script makes itself.
    """
    lacking = agent.call("lacking", paths=project.named_paths(run.command))
    lacking = [path for path in lacking if project.is_outside(path) or path in run.files]
    remedy = "Only the working directory is sent: copy it there, or name it by a relative path"
    for path in lacking:
        if os.path.isfile(path):
            raise HostError(f"this host lacks '{path}', which an argument names. {remedy}")
        logger.warning("%s: lacks '%s', which an argument names. %s", agent.host.name, path, remedy)


def _find_addresses(run: Record, agents: dict[str, RemoteClient], port: int) -> list[str]:
    """Sets the ports. Returns the addresses at which the hosts reach each other's servers."""
    greetings = {name: secrets.token_hex(8) for name in run.hosts}
    offers = _on_all(
        run.hosts, lambda n: agents[n].call("listen", port=port, greeting=greetings[n])
    )
    run.ports = {name: offer["port"] for name, offer in offers.items()}
    targets = {
        name: [[*dict.fromkeys([agents[name].host.address, *offer["addresses"]])], offer["port"]]
        for name, offer in offers.items()
    }

    def probe(name: str) -> dict[str, str | None]:
        others = [other for other in run.hosts if other != name]
        rows = [[*targets[other], greetings[other]] for other in others]
        return dict(zip(others, agents[name].call("probe", targets=rows)))

    reached = _on_all(run.hosts, probe)
    _on_all(run.hosts, lambda name: agents[name].call("stop_listening"))  # before launchers call

    def addresses_of(name: str) -> set[str]:
        found = {other: reached[other][name] for other in run.hosts if other != name}
        if failed := [other for other, address in found.items() if address is None]:
            raise HostError(
                f"{', '.join(failed)} cannot reach port {run.ports[name]} of this host at "
                f"{' or '.join(targets[name][0])}. Open that TCP port in its firewall, or name "
                "an open one with --listen :PORT"
            )
        hosts = [
            f"[{address}]" if ":" in address else address
            for address in filter(None, found.values())
        ]
        return {f"{host}:{run.ports[name]}" for host in hosts}

    return sorted(set().union(*_on_all(run.hosts, addresses_of).values()))


# -- Watching -------------------------------------------------------------------------------------


def _attach(run: Record, agrees: bool, agents: dict[str, RemoteClient] | None) -> int:
    watching = follow.Follower(run, is_owner=True, is_new=agents is not None)
    watching.start(agents or {})
    ends = watching.wait()
    status = follow.status_of(ends)
    others = [name for name in run.hosts if name not in ends]
    if status and others and (saved := Record.find(run.name)) and saved.is_open:
        raise HostError(
            f"job '{run.name}' has ended on {', '.join(ends)}, but may go on, because "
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
    has_fetched = False
    if first:
        with contextlib.closing(Setup(run, first).connect()) as agent:
            has_fetched = results.fetch(run, agent, lambda what: _consent(agrees, what))
        if not has_fetched:
            logger.warning(
                "the results stay in '%s:gradfold-runs/%s', because they have more than 1 GB%s",
                first,
                run.name,
                "" if status else ". The same command with --yes fetches them",
            )
    if others:  # one that has rebooted at the end would wait for the rest for ever
        _ask_all(run, lambda agent: agent.call("stop", is_for_job=False), names=others)
    run.is_open = status == 0 and not has_fetched
    run.is_complete = status == 0 and has_fetched
    run.save()
    return ExitStatus.FAILED if run.is_open else status


# -- The other commands ---------------------------------------------------------------------------


def _ask_all(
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
                logger.warning("%s: %s", name, error)
    return answers


def _stop_hosts(run: Record) -> dict[str, str]:
    """Returns the hosts that were reached, each with the reason why its stop has failed, or ""."""
    problems: dict[str, str] = _ask_all(run, lambda agent: agent.call("stop"))
    run.is_open = run.is_open and not problems
    run.save()
    return problems


def stop(run: Record) -> int:
    if run.is_open and 0 in _statuses(run):
        logger.info("job '%s' has finished already, so only its results are left", run.name)
        try:
            status = _attach(run, False, None)
        except (HostError, OSError, _Left) as error:
            logger.warning("its results stay in 'gradfold-runs/%s'. %s", run.name, error)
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
    answers = _ask_all(run, lambda agent: agent.call("reports"), is_quiet=True)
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
    texts = _ask_all(run, lambda agent: agent.call("log", has_only_events=has_only_events))
    width = max(map(len, run.hosts))
    logs = [[(line, name) for line in text.split("\n")[:-1]] for name, text in texts.items()]
    for line, name in heapq.merge(*logs, key=lambda pair: pair[0][: len("2000-01-01 00:00:00")]):
        follow.show(f"{name:{width}} | {line}")
    return 0 if texts else ExitStatus.UNREACHABLE
