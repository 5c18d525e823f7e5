"""What the log says about attempts and about waits. Nothing here changes what the launcher does."""

from logging import INFO, WARNING

from gradfold._launcher.core import restart_policy, run_status
from gradfold._launcher.core.events import ExplainHowToJoin
from gradfold._launcher.core.records import Attempt, View
from gradfold._launcher.core.state import State
from gradfold._launcher.identity import describe_arguments
from gradfold._util.formatting import duration


def announce_attempt(state: State, view: View) -> None:
    """Is called before this machine enters the attempt of the view."""
    attempt, me, command = view.attempt, state.me, state.command
    state.waiting_for = ""
    others = [m for m in view.members if m.command.arguments != command.arguments]
    if others and me.is_new:
        difference = describe_arguments(others[0].command.arguments, command.arguments)
        state.log(WARNING, f"warning: {others[0].host} has {difference}")
    state.log(
        INFO,
        f"attempt {attempt.number} of job '{command.job_name}': this is machine "
        f"{attempt.members.index(me.id)} of {len(attempt.members)}, with {command.workers} of "
        f"{attempt.world_size} workers",
    )
    if attempt.pause_seconds:
        pause = attempt.pause_seconds
        left = max(restart_policy.GIVE_UP_SECONDS - attempt.failing_seconds, pause)
        state.log(
            WARNING,
            f"the script has failed {attempt.failures} times in a row, but it has worked before. "
            f"The next try is in {duration(pause)}, and the last one in about {duration(left)}",
        )
    if command.fresh and me.is_new and not attempt.fresh:
        state.log(INFO, "--fresh has no effect, because the job runs on other machines")
    is_first = all(m.last.first_number in (0, attempt.number) for m in view.members)
    has_checkpoints = state.settings.has_mirror or any(
        m.last.is_checkpointing for m in view.members
    )
    if attempt.fresh:
        state.log(INFO, "the job starts from scratch, because of --fresh")
    elif attempt.saved_steps and is_first and not command.resume:
        state.log(INFO, "the job has a checkpoint. Use --fresh to start from scratch")
    elif command.resume and is_first and not (attempt.saved_steps or has_checkpoints):
        hosts = ", ".join(attempt.member_hosts)
        state.log(INFO, f"--resume finds no checkpoint of gradfold on {hosts}")
    elif me.last.has_trained and not has_checkpoints:
        state.log(
            WARNING,
            "the job has no checkpoint, so the script starts with whatever it loads itself. "
            "For automatic checkpoints: for step in gradfold.torch.steps(N, model, optimizer)",
        )
    if command.max_nodes > 1 and me.lease.owns_server:
        state.log(INFO, "this machine coordinates the job")
    if state.settings.has_diloco and len(attempt.members) == 1:
        text = "--sync-every has no effect on one machine, which all-reduces in every step"
        state.log(WARNING, text)
    with_gpus = [machine.host for machine in view.members if machine.command.gpus]
    without = [machine.host for machine in view.members if not machine.command.gpus]
    if with_gpus and without:
        state.log(
            WARNING,
            f"PyTorch finds no GPU on {', '.join(without)}, unlike on {with_gpus[0]}. All machines "
            "wait for the one that trains on its CPU. Check `nvidia-smi` there",
        )


def warn_of_unused_checkpoint(state: State, view: View) -> None:
    """Is called when this machine becomes a spare. The job may have begun anew without it."""
    last = state.me.last
    is_other_run = last.saved_steps > 0 and last.generation != view.attempt.generation
    if is_other_run and not (state.command.fresh or view.attempt.fresh):
        hosts = ", ".join(view.attempt.member_hosts)
        state.log(
            WARNING,
            f"{state.me.host} has a checkpoint of step {last.saved_steps}, but {hosts} have begun "
            "a different run without it. To give that run up for this checkpoint, use "
            f"`gradfold stop`, then `gradfold checkpoints --delete JOB` on {hosts}, and start "
            f"{state.me.host} first",
        )


def report(state: State, waiting_for: str) -> None:
    """Logs for what this machine waits, whenever that changes."""
    if waiting_for != state.waiting_for:
        state.waiting_for = waiting_for
        state.log(INFO, waiting_for or "all machines answer again")


def report_missing(state: State, view: View) -> None:
    present, command = view.present, state.command
    if all(machine.id != state.me.id for machine in view.leases):  # this is no news of the others
        return
    if state.me.last.is_spare:
        report(state, run_status.describe_spare(state, view))
    elif view.members and view.is_complete:
        if not state.me.last.reason:
            report(state, "")
    elif len(present) >= command.max_nodes:
        return
    elif missing := view.missing:
        ranks = ", ".join(map(str, missing))
        lost = f"machine {ranks} was" if len(missing) == 1 else f"machines {ranks} were"
        prospect = "Another machine can replace it"
        if restart_policy.is_last_attempt(view, command):
            prospect = "It must come back without a restart"
        elif view.spares:
            prospect = (
                f"The spare {view.spares[0].host} replaces it after {state.settings.grace:g} s"
            )
        elif len(present) >= command.min_nodes:
            prospect += f", or all continue without it after {state.settings.grace:g} s"
        report(state, f"{lost} lost: waiting for {', '.join(missing.values())}. {prospect}")
    elif present and not view.members:
        report(
            state,
            f"waiting for more machines: job '{command.job_name}' has {len(present)} of "
            f"{command.max_nodes} ({', '.join(machine.host for machine in present)})",
        )


def explain_how_to_join(state: State) -> None:
    view = state.view
    is_spare = state.me.last.is_spare
    is_full = view is not None and len(view.present) >= state.command.max_nodes
    if state.settings.has_peers and state.waiting_for and not (is_full or state.end or is_spare):
        state.actions.append(ExplainHowToJoin(state.me.is_new))


def warn_if_alone(state: State) -> None:
    """Warns once if no process of this machine has created a process group."""
    if (count := len(state.attempt.members)) > 1:
        text = (
            f"each of the {count} machines works alone: the script has not called "
            "init_process_group(). To train together, call it, and wrap the model in "
            "DistributedDataParallel"
        )
        state.log(WARNING, text, once="alone")


def apart(size: int, machines: int, attempt: Attempt) -> str:
    return (
        f"the machines train apart: the script's process group has {size} rank(s), on {machines} "
        f"of {len(attempt.members)} machines. To train together, call init_process_group() without "
        "an address, a rank and a world size"
    )


def name_stragglers(state: State) -> None:
    if run_status.is_measured(state):
        for row in run_status.status(state).machine_rows():
            if row["is_straggler"]:
                text = f"{row['name']} is a straggler: the other machines wait for it in each step"
                text += f". It computes for {duration(row['compute_seconds'])}"
                state.log(INFO, text, once=f"straggler {row['name']}")


def advise(state: State) -> None:
    """The status has the advice for as long as it holds. The log gets it only after the start."""
    if "advice" not in state.said and (advice := run_status.advice(state)) is not None:
        state.said.add("advice")
        if advice:
            state.log(INFO, advice)
