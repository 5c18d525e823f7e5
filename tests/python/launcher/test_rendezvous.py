"""The rendezvous of `gradfold run` on a real server. Threads play the launchers."""

import contextlib
import dataclasses
import queue
import threading
import time

import numpy as np
import pytest
from server import wait_until

import gradfold
from _gradfold_startup.reports import Kind
from gradfold._client import job_keys
from gradfold._launcher import membership
from gradfold._launcher.coordinator import FixedCoordinator
from gradfold._launcher.errors import AttemptAborted, CoordinatorLost, JobFinished, LaunchError
from gradfold._launcher.membership import Attempt, Machine, View
from gradfold._launcher.options import parse_run_options
from gradfold._launcher.rendezvous import Rendezvous
from gradfold._launcher.worker_reports import Failure

LEASE = 1.0
NEVER = 1e6  # a grace


class Cable:
    """A client whose calls fail while the cable is pulled."""

    def __init__(self, client):
        self._client, self.address, self.is_pulled = client, client.address, False

    def close(self):
        self.is_pulled = True

    def __getattr__(self, name):
        def call(*arguments, **options):
            if self.is_pulled:
                raise gradfold.DeadlineExceeded("no cable")
            return getattr(self._client, name)(*arguments, **options)

        return call


class Workers:
    """In place of WorkerReports. kinds: what the workers report as soon as they have started"""

    def __init__(self, kinds, files):
        self.kinds, self.files, self._has_started = kinds, files, False

    def begin_attempt(self):
        self._has_started = True

    def describe(self, names=(), reread=False):
        self.files = dict.fromkeys(names, "") | self.files
        return {
            "files": self.files,
            "is_checkpointing": self._has_started and Kind.CHECKPOINTING in self.kinds,
            "has_trained": self._has_started and Kind.TRAINING in self.kinds,
        }

    def end_attempt(self):
        return Failure()

    stop_signal = end_attempt


class Launcher(threading.Thread):
    """Makes the calls of torchrun. `attempts` has (name, rank, machines) of each attempt."""

    def __init__(
        self,
        client,
        job,
        log,
        host,
        machines,
        grace=NEVER,
        compression="none",
        reports=(Kind.CHECKPOINTING, Kind.TRAINING),
        **fields,
    ):
        super().__init__(daemon=True)
        self.workers = Workers(reports, fields.get("files", {}))
        nodes = machines if isinstance(machines, tuple) else (machines, machines)
        self.cable, self.attempts, self.end = Cable(client), [], None
        self._log, self._orders = log, queue.SimpleQueue()
        words = f"-s x -j x --nnodes {nodes[0]}:{nodes[1]} --compression {compression} train.py"
        shared = parse_run_options(words.split()).shared()
        machine = Machine(host, 1, *nodes, shared_options=shared, **fields)
        coordinator = FixedCoordinator(client.address, job, timeout=10)
        self.rendezvous = Rendezvous(
            self.cable, job, machine, grace, coordinator, self.workers, lease=LEASE
        )
        self.name, self.saved_steps = (
            self.rendezvous.me.id,
            0,
        )  # the rendezvous' threads have it too
        self.start()

    def run(self):
        try:
            with self.rendezvous.joined():
                while self._run_attempt(self.rendezvous):
                    pass
            self.end = "finished"
        except JobFinished:
            self.end = "finished"
        except (LaunchError, CoordinatorLost) as error:
            self.end = str(error)

    def _run_attempt(self, rendezvous):
        rendezvous.next_attempt(self.saved_steps)
        self.attempts.append(
            (rendezvous.attempt.id, rendezvous.rank, len(rendezvous.attempt.members))
        )
        while not rendezvous.must_leave():
            with contextlib.suppress(queue.Empty, AttemptAborted):
                order = self._orders.get(timeout=0.02)
                if order == "finish":
                    rendezvous.finish()
                    return False
                fatal = order if "another model" in order else ""
                failure = Failure(order, time.time(), "waited" in order, fatal)
                rendezvous.leave(order, failure, saved_steps=self.saved_steps)
        return True

    def order(self, text):
        """text: "finish", or how a worker fails"""
        self._orders.put(text)

    def kill(self):
        """The launcher ends without a word to the server."""
        self.cable.is_pulled = True
        self.rendezvous._error = LaunchError("killed")
        self.join()

    def has_said(self, text):
        return any(
            text in record.getMessage()
            for record in self._log.records
            if record.threadName == self.name
        )

    def wait_for(self, text):
        wait_until(lambda: self.has_said(text), f"'{text}'")

    def ending(self):
        return wait_until(lambda: self.end, "the end of a launcher")


@pytest.fixture
def launch(client, name, caplog):
    caplog.set_level("INFO")
    made = []

    def add(host, machines, **options):
        made.append(Launcher(client, name, caplog, host, machines, **options))
        return made[-1]

    yield add
    for launcher in made:
        launcher.kill()


def ranks_in_attempt(number, *launchers):
    """Waits until just these launchers are in the attempt with this number."""
    wait_until(
        lambda: all(
            launcher.attempts and launcher.attempts[-1][0].startswith(f"{number}-")
            for launcher in launchers
        ),
        f"attempt {number}",
    )
    assert {launcher.attempts[-1][::2] for launcher in launchers} == {
        (launchers[0].attempts[-1][0], len(launchers))
    }
    return [launcher.attempts[-1][1] for launcher in launchers]


def test_machines_keep_their_ranks_and_a_replacement_gets_the_free_one(launch):
    c = launch("node10", 3)
    c.wait_for("has 1 of 3 (node10)")
    a, b = launch("node8", 3), launch("node9", 3)
    assert ranks_in_attempt(1, a, b, c) == [0, 1, 2]
    b.order("rank 1 has failed")
    assert ranks_in_attempt(2, a, b, c) == [0, 1, 2]
    assert c.has_said("rank 1 has failed. All workers stop")
    a.kill(), c.kill()
    b.wait_for("machines 0, 2 were lost: waiting for node8, node10.")
    new, c = launch("a-spare", 3), launch("node10", 3)
    assert ranks_in_attempt(3, new, b, c) == [0, 1, 2] and not new.has_said("go on without")
    for launcher in (new, b, c):
        launcher.kill()
    new, b, c = launch("zzz", 3), launch("node9", 3), launch("node10", 3)  # before the leases end
    assert ranks_in_attempt(4, new, b, c) == [0, 1, 2]


def test_a_pulled_cable_causes_no_restart(launch):
    a, b = launch("a", 2), launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.cable.is_pulled = True
    a.wait_for("machine 1 was lost: waiting for b."), b.wait_for("waiting for the server")
    b.cable.is_pulled = False
    a.wait_for("all machines answer again"), b.wait_for("all machines answer again")
    a.order("finish"), b.order("finish")
    assert a.ending() == b.ending() == "finished" and len(a.attempts) == len(b.attempts) == 1


def test_a_machine_that_comes_back_after_its_replacement_is_one_too_many(launch):
    a, b = launch("a", 2), launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.cable.is_pulled = True
    c = launch("c", 2)
    assert ranks_in_attempt(2, a, c) == [0, 1]
    b.cable.is_pulled = False
    assert "it has all its machines (a, c)" in b.ending()
    assert "it has all its machines (a, c)" in launch("a", 2).ending()
    assert len(a.attempts) == 2


@pytest.mark.parametrize(
    "options, sentence",
    [
        ({"machines": (2, 3)}, "a has --nnodes 2, and this machine has --nnodes 2:3"),
        (
            {"machines": 2, "compression": "int8"},
            "a has --compression none, and this machine has --compression int8",
        ),
        ({"machines": 2, "fresh": True}, "a has no --fresh, and this machine has --fresh"),
    ],
)
def test_the_later_of_two_machines_that_disagree_is_refused(launch, options, sentence):
    a = launch("a", 2)
    a.wait_for("waiting for more machines")
    assert sentence in launch("b", **options).ending()
    b = launch("b", 2, arguments=["--out", "b"])
    assert ranks_in_attempt(1, a, b) == [0, 1] and a.has_said(
        "b has the further arguments '--out b'"
    )


@pytest.mark.parametrize(
    "other, sentence",
    [({"script": "old.py"}, "b runs old.py"), ({"files": {"model.py": "old"}}, "model.py differs")],
)
def test_all_give_up_if_they_start_with_other_code(launch, other, sentence):
    a, b = launch("a", 2, files={"model.py": "new"}), launch("b", 2, **other)
    assert sentence in a.ending() and sentence in b.ending() and not a.attempts


def test_node_ranks_go_before_host_names_and_must_differ(launch):
    a, b = launch("a", 3, node_rank=2), launch("b", 3)
    a.wait_for("has 2 of 3")
    assert "a has --node-rank 2, too" in launch("twin", 3, node_rank=2).ending()
    assert ranks_in_attempt(1, a, b, launch("c", 3, node_rank=0)) == [2, 1, 0]


def test_max_restarts_counts_failed_workers_but_no_lost_machine(launch):
    a, b = launch("a", 2, max_restarts=1), launch("b", 2, max_restarts=1)
    ranks_in_attempt(1, a, b)
    b.kill()
    a.order("a failure that the lost machine has caused")
    b = launch("b", 2, max_restarts=1)
    for number in (2, 3):
        ranks_in_attempt(number, a, b)
        b.order(f"failure {number}")
    assert "--max-restarts 1 allows no further restart. The cause: failure 3" in a.ending()


def test_the_options_of_a_killed_launcher_do_not_count(launch):
    a = launch("a", 2)
    a.wait_for("waiting for more machines")
    a.kill()
    assert ranks_in_attempt(1, launch("a", 1)) == [0]


def test_a_training_goes_on_with_fewer_machines_and_takes_them_back(launch):
    a, b, c = (launch(host, (2, 3)) for host in "abc")
    ranks_in_attempt(1, a, b, c)
    a.kill()
    b.wait_for("waiting for a. Another machine can replace it, or all go on")
    b.rendezvous._grace = 0
    assert ranks_in_attempt(2, b, c) == [0, 1]
    b.rendezvous._grace = NEVER
    c.order("a failure needs no grace")
    ranks_in_attempt(3, b, c)
    a = launch("a", (2, 3))
    assert ranks_in_attempt(4, a, b, c) == [0, 1, 2]


def test_all_give_up_after_three_failures_without_a_newer_checkpoint(launch, client, name, running):
    client.create_job(name, {"x": np.zeros(1, np.float32)}, 1)  # the page shows no helpers
    a, b = launch("a", 2), launch("b", 2)
    for number, step in enumerate([0, 10, 10, 20, 22, 24], 1):
        ranks_in_attempt(number, a, b)
        a.saved_steps = b.saved_steps = step
        (a if number % 2 else b).order(f"failure {number}")
    assert (
        a.ending()
        == b.ending()
        == ("giving up: the script has failed 3 times without progress. The last time, failure 6")
    )
    assert not a.has_said("start again") and '"finished"' not in running.http(f"/v1/jobs/{name}")
    a, b = launch("a", 2), launch("b", 2)
    assert ranks_in_attempt(8, a, b) == [0, 1]


def test_all_give_up_at_once_if_the_script_rejects_the_checkpoint(launch, client, name):
    a, b = launch("a", 2), launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.order("it is of another model")
    assert a.ending() == b.ending() == "giving up: it is of another model"
    a, b = launch("a", 2), launch("b", 2)
    ranks_in_attempt(3, a, b)
    b.order("a failure")
    ranks_in_attempt(4, a, b)


PLAIN = {"reports": [Kind.TRAINING]}  # a script without automatic checkpoints


def test_a_plain_script_is_not_restarted_and_all_name_the_real_failure(launch):
    a, b = launch("a", 2, **PLAIN), launch("b", 2, **PLAIN)
    ranks_in_attempt(1, a, b)
    b.workers.end_attempt = lambda: Failure("the file is missing", time.time())
    a.order("rank 0 has waited")
    assert a.ending() == b.ending()
    assert a.ending().endswith("needs --max-restarts. The cause: the file is missing")
    assert len(a.attempts) == 1


def test_neither_a_newcomer_nor_a_replacement_restarts_a_plain_script(launch):
    a, b = (launch(host, (2, 3), grace=0, **PLAIN) for host in "ab")
    ranks_in_attempt(1, a, b)
    wait_until(lambda: a.rendezvous.me.has_trained, "the first step")
    assert "without a restart" in launch("c", (2, 3)).ending() and not a.has_said("stop")
    b.kill()
    a.wait_for("It must come back without a restart")
    assert launch("c", (2, 3)).ending() == a.ending() and "The job has lost b" in a.ending()


@pytest.mark.parametrize("options", [{"reports": []}, {"max_restarts": 1, **PLAIN}])
def test_a_plain_script_survives_a_lost_machine_before_it_trains_or_if_allowed(launch, options):
    a, b = launch("a", 2, **options), launch("b", 2, **options)
    ranks_in_attempt(1, a, b)
    b.kill()
    ranks_in_attempt(2, a, launch("c", 2, **options))


def test_a_newcomer_that_differs_or_cannot_start_is_turned_away(launch):
    same = {"arguments": ["--epochs", "30"], "files": {"config.yaml": "new"}}
    a = launch("a", (1, 2), grace=0, **same)
    ranks_in_attempt(1, a)
    typo, stale = {"arguments": ["--epochs", "3"]}, {"files": {"config.yaml": "old"}}
    assert "'--epochs 30' instead of '--epochs 3'" in launch("b", (1, 2), **same | typo).ending()
    assert "config.yaml differs" in launch("b", (1, 2), resume=True, **same | stale).ending()
    assert len(a.attempts) == 1

    b = launch("b", (1, 2), reports=[], resume=True, **same | typo)
    ranks_in_attempt(2, a, b)
    assert not a.rendezvous.attempt.resume
    b.order("it has another model")
    assert b.ending().endswith("whose other machines stay: it has another model")
    ranks_in_attempt(3, a)

    b = launch("b", (1, 2), reports=[], **same)
    ranks_in_attempt(4, a, b)
    a.order("with another model for each world size")
    assert "whose other machines stay" in b.ending()
    ranks_in_attempt(5, a)


def test_files_that_workers_read_later_are_compared_but_end_only_a_first_attempt(launch):
    for number, is_first in (1, True), (3, False):
        a, b = launch("a", 2), launch("b", 2)
        ranks_in_attempt(number, a, b)
        if not is_first:
            a.order("a failure")
            ranks_in_attempt(number + 1, a, b)
        a.workers.files, b.workers.files = {"model.py": "new"}, {"model.py": "old"}
        if is_first:
            assert "model.py differs between" in a.ending() and a.ending() == b.ending()
    a.wait_for("model.py differs between a and b")
    a.order("finish"), b.order("finish")
    assert a.ending() == b.ending() == "finished"


def test_only_a_machine_that_rejoins_needs_no_answer_to_its_objection(launch):
    assert launch("a", 2, objection="it has finished").ending() == "it has finished"
    a, b = launch("a", 2), launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.kill()
    ranks_in_attempt(2, a, launch("b", 2, objection="it has finished"))


@pytest.mark.parametrize(
    "durations, gives_up",
    [([5, 60, 20], True), ([7000, 7100, 6900], True), ([7000, 900, 20000, 5, 3000, 7000], False)],
)
def test_long_attempts_are_progress_unless_they_fail_after_the_same_time(durations, gives_up):
    me, attempt = (
        Machine("a", 1, 1, 1, "id", is_checkpointing=True),
        Attempt("1-x", 1, ["id"], ["a"]),
    )
    for seconds in durations:
        assert not attempt.fatal_error
        me = dataclasses.replace(
            me, left_attempt=attempt.id, failure="failed", runtime_seconds=seconds
        )
        attempt = membership.next_attempt(View(me, attempt, [me]), [me], "x", now=0)
    assert bool(attempt.fatal_error) == gives_up


def test_fresh_begins_a_generation_once_and_never_in_a_running_job(launch):
    a, b = launch("a", 2, fresh=True, generation=10**17), launch("b", 2, fresh=True)
    ranks_in_attempt(1, a, b)
    b.kill()
    b = launch("b", 2, fresh=True, generation=10**18)
    ranks_in_attempt(2, a, b)
    assert b.rendezvous.attempt.generation == 10**17 + 1 and b.has_said("--fresh has no effect")


@pytest.mark.parametrize(
    "generations, running, expected",
    [
        ([0, 0], 0, 100),
        ([5, 0, 0], 0, 5),
        ([7, 7, 5], 0, 7),
        ([5, 5, 7], 0, None),
        ([5, 7], 0, None),
        ([5, 7], 1, 5),
        ([5, 3, 3], 1, 5),
    ],
)
def test_the_checkpoint_of_another_run_never_wins_by_its_step(generations, running, expected):
    machines = [
        Machine("host", 1, 1, 3, f"id{i}", generation=value, attempts=i < running, saved_steps=i)
        for i, value in enumerate(generations)
    ]
    attempt = membership.next_attempt(View(machines[0], Attempt(), machines), machines, "x", 100)
    assert (None if attempt.fatal_error else attempt.generation) == expected


def test_a_late_machine_does_not_give_its_run_up_for_an_elastic_one_from_scratch(launch):
    early = launch("early", (1, 2), grace=0)
    ranks_in_attempt(1, early)
    assert "another run than early" in launch("late", (1, 2), generation=5).ending()
    assert ranks_in_attempt(2, early, launch("late", (1, 2), generation=5, fresh=True)) == [0, 1]


def test_machines_bring_ranks_and_counts_to_an_empty_server(launch):
    history = {"attempts": 4, "restarts": 2, "generation": 7}
    a, b = launch("twin", 3, slot=2, **history), launch("twin", 3, slot=0, **history)
    b.wait_for("has 2 of 3")
    new = launch("a-spare", 3, slot=0, fresh=True)
    assert ranks_in_attempt(5, a, b, new) == [2, 0, 1]
    attempt = new.rendezvous.attempt
    assert (attempt.restarts, attempt.generation, attempt.fresh) == (2, 7, False)


def test_only_the_attempt_stays_after_the_end(launch, client, name, running):
    client.create_job(name, {"x": np.zeros(1, np.float32)}, 1)  # the page shows no helpers
    a = launch("a", 1)
    for number, order in enumerate(["a failure", "finish"], 1):
        ranks_in_attempt(number, a)
        assert not client.read(name, "attempt/")[1]
        client.put(name, job_keys.attempt_prefix(a.attempts[-1][0]) + "key", b"")
        assert '"finished"' not in running.http(f"/v1/jobs/{name}")
        a.order(order)
    assert a.ending() == "finished" and '"finished"' in running.http(f"/v1/jobs/{name}")
    assert list(client.read(name)[1]) == ["run/arrival", "run/now/attempt"]


@pytest.mark.parametrize("is_made_again", [False, True])
def test_a_server_that_comes_back_empty_is_noticed(launch, client, name, is_made_again):
    a = launch("a", 1)
    ranks_in_attempt(1, a)
    a.cable.is_pulled = True
    a.wait_for("waiting for the server")
    client.delete_job(name)
    if is_made_again:
        client.create_keys(name)  # as a worker does
    a.cable.is_pulled = False
    assert "has come back without the job" in a.ending()
    assert len(a.attempts) == 1
