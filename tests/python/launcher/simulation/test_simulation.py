"""The real step() of 2 to 8 launchers, under random faults. sim_checks.py has the invariants."""

import dataclasses

import pytest
from sim_faults import run_seed

from _gradfold_startup import messages
from gradfold._launcher.core import (
    checkpoints,
    coordinator,
    history_recorder,
    last_copy,
    membership,
)
from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.workers import Workers

# 20,000 seeds take up to an hour, which is more than the timeout of one test.
LONG_SERIES = [
    pytest.param(first, 1000, marks=pytest.mark.exhaustive) for first in range(0, 20_000, 1000)
]


@pytest.mark.parametrize("first, count", [(0, 100), *LONG_SERIES])
def test_the_invariants_hold_and_the_run_ends(first, count):
    finished = stopped = 0
    for seed in range(first, first + count):
        endings = {launcher.ending or "" for launcher in run_seed(seed).world.launchers}
        if "finished" in endings:
            finished += 1
        elif any("the job was stopped" in ending for ending in endings):
            stopped += 1
    assert stopped < 0.25 * count
    assert finished > 0.9 * (count - stopped)  # the others have given up, and with a reason


def test_a_seed_has_one_story():
    assert run_seed(1).world.story() == run_seed(1).world.story() != run_seed(2).world.story()


def wrap(monkeypatch, owner, name, wrapper):
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: wrapper(original, *arguments))


def an_older_snapshot_replaces_a_newer_file(monkeypatch):
    """The race of gradfold 0.10.0."""
    monkeypatch.setattr(checkpoints, "replaces", lambda new, old: new.id != old.id)
    monkeypatch.setattr(Checkpoints, "forget_snapshot", lambda _: None)


def a_shard_replaces_a_complete_checkpoint(monkeypatch):
    def commit(original, self, attempt, request, *others):
        return original(self, attempt, request._replace(is_complete=True), *others)

    wrap(monkeypatch, Checkpoints, "commit", commit)


def both_halves_of_a_split_job_have_one_attempt(monkeypatch):
    def next_attempt(original, *arguments):
        attempt = original(*arguments)
        return dataclasses.replace(attempt, id=str(attempt.number))

    wrap(monkeypatch, membership, "next_attempt", next_attempt)


def each_attempt_begins_a_new_run(monkeypatch):
    monkeypatch.setattr(membership, "_choose_generation", lambda members, fresh, now_us: now_us)


def a_worker_that_has_waited_in_vain_is_blamed(monkeypatch):
    def handle(original, self, rank, message, now):
        is_raised = isinstance(message, messages.Raised)
        return original(self, rank, messages.Raised(message.text) if is_raised else message, now)

    wrap(monkeypatch, Workers, "handle", handle)


def the_observer_is_named_as_the_lost_machine(monkeypatch):
    wrap(
        monkeypatch,
        history_recorder,
        "lost_contact",
        lambda original, host, _: original(host, [host]),
    )


def nobody_leaves_a_dead_coordinator(monkeypatch):
    monkeypatch.setattr(coordinator, "reason_to_move", lambda *_: None)


def a_full_disk_at_the_end_is_a_success(monkeypatch):
    monkeypatch.setattr(last_copy, "_is_on_a_disk", lambda *_: True)


@pytest.mark.parametrize(
    "plant, complaint",
    [
        (an_older_snapshot_replaces_a_newer_file, "is lost, and"),
        (a_shard_replaces_a_complete_checkpoint, "is lost, and"),
        (both_halves_of_a_split_job_have_one_attempt, "one attempt has two sets of ranks"),
        (each_attempt_begins_a_new_run, "a run is forgotten"),
        (a_worker_that_has_waited_in_vain_is_blamed, "a wrong cause: .*WORKER"),
        (the_observer_is_named_as_the_lost_machine, "a wrong cause: .*MACHINE"),
        (nobody_leaves_a_dead_coordinator, "the run does not end"),
        (a_full_disk_at_the_end_is_a_success, "success without a result"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, complaint):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=complaint):
        for seed in range(500):
            run_seed(seed)
