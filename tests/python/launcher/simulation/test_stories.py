"""What launchers do in particular situations. Each story runs with several seeds for its delays."""

import pytest
from sim_stories import (
    causes,
    ending,
    finish,
    has_said,
    ranks_in_attempt,
    wait,
    wait_for,
    with_checkpoint,
)
from sim_training import Script
from sim_world import DEDICATED, World

from _gradfold_startup.messages import Raised, Refused
from gradfold._launcher.core import events, membership, run_status
from gradfold._launcher.core.records import Attempt, Command, LastAttempt, Lease, Machine, View
from gradfold._launcher.options import parse_run_options
from gradfold._monitoring.history import Cause, CauseKind
from gradfold._monitoring.progress import Progress

PLAIN = Script(is_checkpointing=False)
IMPORTING = Script(is_training=False)


@pytest.fixture(params=range(3))
def world(request):
    return World(request.param)


# -- Ranks ----------------------------------------------------------------------------------------


def test_machines_keep_their_ranks_and_a_replacement_gets_the_free_one(world):
    c = world.launch("node10", 3)
    wait_for(c, "has 1 of 3 (node10)")
    a, b = world.launch("node8", 3), world.launch("node9", 3)
    assert ranks_in_attempt(1, a, b, c) == [0, 1, 2]
    b.workers.fail(Raised("no data"))
    assert ranks_in_attempt(2, a, b, c) == [0, 1, 2]
    assert has_said(c, "rank 1 on node9 has failed: no data. All workers stop")
    a.kill(), c.kill()
    wait_for(b, "machines 0, 2 were lost: waiting for node8, node10.")
    new, c = world.launch("a-spare", 3), world.launch("node10", 3)
    assert ranks_in_attempt(3, new, b, c) == [0, 1, 2] and not has_said(new, "continue without")
    new.kill(), b.kill(), c.kill()
    again = [world.launch(name, 3) for name in ("zzz", "node9", "node10")]  # before the leases end
    assert ranks_in_attempt(4, *again) == [0, 1, 2]


def test_node_ranks_go_before_host_names_and_must_differ(world):
    a, b = world.launch("a", 3, node_rank=2), world.launch("b", 3)
    wait_for(a, "has 2 of 3")
    assert "a has --node-rank 2, too" in ending(world.launch("twin", 3, node_rank=2))
    assert ranks_in_attempt(1, a, b, world.launch("c", 3, node_rank=0)) == [2, 1, 0]


def test_a_pulled_cable_causes_no_restart(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    reconnect = world.cut("b")
    wait_for(a, "machine 1 was lost: waiting for b."), wait_for(b, "waiting for the server")
    reconnect()
    wait_for(a, "all machines answer again"), wait_for(b, "all machines answer again")
    world.run(3)
    assert [one.outcome for one in a.interruptions] == ["the run continued without a restart"]
    finish(a, b)
    assert len(a.starts) == len(b.starts) == 1


def test_a_machine_that_comes_back_after_its_replacement_becomes_a_spare(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    reconnect = world.cut("b")
    assert ranks_in_attempt(2, a, world.launch("c", 2)) == [0, 1]
    reconnect()
    wait_for(b, "this machine is a spare for a, c")
    assert len(a.starts) == 2


def test_a_job_of_one_machine_takes_no_spare(world):
    ranks_in_attempt(1, world.launch("a", 1))
    assert "it runs on a. Stop it there" in ending(world.launch("b", 1))


def test_a_training_goes_on_with_fewer_machines_and_takes_them_back(world):
    a, b, c = (world.launch(host, (2, 3), grace=30) for host in "abc")
    ranks_in_attempt(1, a, b, c)
    a.kill()
    wait_for(b, "waiting for a. Another machine can replace it, or all continue")
    assert ranks_in_attempt(2, b, c) == [0, 1]
    c.workers.fail()
    assert world.run(10, until=lambda: len(b.starts) == 3)  # a failure needs no grace
    ranks_in_attempt(3, b, c)
    assert ranks_in_attempt(4, world.launch("a", (2, 3)), b, c) == [0, 1, 2]
    assert causes(b) == [
        (CauseKind.MACHINE, "a"),
        (CauseKind.WORKER, "c"),
        (CauseKind.NEWCOMER, "a"),
    ]


@pytest.mark.parametrize("is_made_again", [False, True])
def test_machines_bring_ranks_and_counts_to_a_server_that_comes_back_empty(world, is_made_again):
    z, y, x = (world.launch(host, 3, node_rank=0 if host == "z" else None) for host in "zyx")
    assert ranks_in_attempt(1, z, y, x) == [0, 2, 1]
    y.workers.fail()
    ranks_in_attempt(2, z, y, x)
    generation = z.state.attempt.generation
    x.kill()
    world.stop_server(DEDICATED, comes_back_empty=True)()
    world.servers[DEDICATED].has_job = is_made_again  # as a worker does
    wait_for(y, "has come back without the job")
    spare = world.launch("a-spare", 3, fresh=True)
    assert ranks_in_attempt(3, z, y, spare) == [0, 2, 1]
    attempt = spare.state.attempt
    assert (attempt.restarts, attempt.generation, attempt.fresh) == (1, generation, False)


@pytest.mark.parametrize("victim", "ab")
def test_a_machine_may_be_switched_off_after_its_success(victim):
    world = World(has_peers=True)
    launchers = {name: world.launch(name, 2) for name in "ab"}
    ranks_in_attempt(1, *launchers.values())
    early, (late,) = launchers.pop(victim), launchers.values()
    early.workers.training.hang()
    early.workers.succeed()
    world.run(3)
    early.kill()
    world.run(20)
    late.workers.succeed()
    assert ending(late) == "finished"


# -- Who may join ---------------------------------------------------------------------------------


def shared(words):
    return {"shared_options": parse_run_options(f"-s x -j x {words} train.py".split()).shared()}


@pytest.mark.parametrize(
    "options, sentence",
    [
        (shared("--nnodes 2:3"), "a has --nnodes 2, and this machine has --nnodes 2:3"),
        (
            shared("--nnodes 2 --compression int8"),
            "a has --compression none, and this machine has --compression int8",
        ),
        (shared("--nnodes 2") | {"fresh": True}, "a has no --fresh, and this machine has --fresh"),
    ],
)
def test_the_later_of_two_machines_that_disagree_is_refused(world, options, sentence):
    a = world.launch("a", 2, **shared("--nnodes 2"))
    wait_for(a, "waiting for more machines")
    assert sentence in ending(world.launch("b", 2, **options))
    b = world.launch("b", 2, arguments=["--out", "b"], **shared("--nnodes 2"))
    assert ranks_in_attempt(1, a, b) == [0, 1]
    assert has_said(a, "b has the further arguments '--out b'")


@pytest.mark.parametrize(
    "other, sentence",
    [({"file": "old.py"}, "b runs old.py"), ({"sources": {"model.py": "old"}}, "model.py differs")],
)
def test_all_give_up_if_they_start_with_other_code(world, other, sentence):
    a, b = world.launch("a", 2, sources={"model.py": "new"}), world.launch("b", 2, **other)
    assert sentence in ending(a) and sentence in ending(b) and not a.starts


def test_the_options_of_a_killed_launcher_do_not_count(world):
    a = world.launch("a", 2)
    wait_for(a, "waiting for more machines")
    a.kill()
    assert ranks_in_attempt(1, world.launch("a", 1)) == [0]


def test_a_newcomer_that_differs_or_cannot_start_is_rejected(world):
    def join(**options):
        return world.launch("b", (1, 2), **same | options)

    same = {"arguments": ["--epochs", "30"], "sources": {"config.yaml": "new"}}
    a = world.launch("a", (1, 2), grace=0, **same)
    ranks_in_attempt(1, a)
    assert "'--epochs 30' instead of '--epochs 3'" in ending(join(arguments=["--epochs", "3"]))
    assert "config.yaml differs" in ending(join(resume=True, sources={"config.yaml": "old"}))
    assert len(a.starts) == 1

    b = join(script=IMPORTING, resume=True, arguments=["--epochs", "3"])
    ranks_in_attempt(2, a, b)
    assert not a.state.attempt.resume
    b.workers.fail(Refused("cannot load another model"))
    assert ending(b).endswith("whose other machines stay: rank 1 on b cannot load another model")
    ranks_in_attempt(3, a)

    b = join(script=IMPORTING)
    ranks_in_attempt(4, a, b)
    a.workers.fail(Refused("cannot load the model of another world size"))
    assert "whose other machines stay" in ending(b)
    ranks_in_attempt(5, a)


@pytest.mark.parametrize("is_first", [True, False])
def test_files_that_workers_read_later_are_compared_but_end_only_a_first_attempt(world, is_first):
    a, b = (world.launch(host, 2, script=IMPORTING, max_restarts=1) for host in "ab")
    ranks_in_attempt(1, a, b)
    if not is_first:
        a.workers.fail()
        ranks_in_attempt(2, a, b)
    a.host.sources, b.host.sources = {"model.py": "new"}, {"model.py": "old"}
    if is_first:
        assert "model.py differs between" in ending(a) and ending(a) == ending(b)
    else:
        wait_for(a, "model.py differs between a and b")
        finish(a, b)


def test_only_a_machine_that_rejoins_needs_no_answer_to_its_objection(world):
    assert ending(world.launch("a", 2, objection="it has finished")) == "it has finished"
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.kill()
    ranks_in_attempt(2, a, world.launch("b", 2, objection="it has finished"))


# -- Restarts -------------------------------------------------------------------------------------


def test_max_restarts_counts_failed_workers_but_no_lost_machine(world):
    a, b = world.launch("a", 2, max_restarts=1), world.launch("b", 2, max_restarts=1)
    ranks_in_attempt(1, a, b)
    b.kill()
    a.workers.fail(Raised("a failure that the lost machine has caused"))
    b = world.launch("b", 2, max_restarts=1)
    for number in (2, 3):
        ranks_in_attempt(number, a, b)
        b.workers.fail(Raised(f"failure {number}"))
    assert ending(a).startswith("--max-restarts 1 allows no further restart. The cause: rank 1")
    assert ending(a).endswith("failure 3")


def test_all_give_up_after_three_failures_before_the_first_step(world):
    world.script = Script(idle_wait=(0, 1000))
    a, b = world.launch("a", 2), world.launch("b", 2)
    for number in (1, 2, 3):
        ranks_in_attempt(number, a, b, seconds=5)
        (a if number % 2 else b).workers.fail(Raised(f"failure {number}"))
    last_time = "The last time, rank 0 on a has failed: failure 3"
    assert ending(a) == ending(b) == f"the script has failed 3 times without progress. {last_time}"
    assert ranks_in_attempt(5, world.launch("a", 2), world.launch("b", 2)) == [0, 1]


def test_all_give_up_at_once_if_the_script_rejects_the_checkpoint(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    b.workers.fail(Refused("cannot load another model"))
    assert ending(a) == ending(b) == "rank 1 on b cannot load another model"
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(3, a, b)
    b.workers.fail()
    ranks_in_attempt(4, a, b)


def test_a_plain_script_is_not_restarted_and_all_name_the_real_failure(world):
    world.script = PLAIN
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    world.checks.failures.add((b.state.attempt.id, "b"))
    b.workers.tell(Raised("the file is missing"))  # and the process is slow to end
    a.workers.fail(Raised("it has waited", is_consequence=True))
    assert ending(a) == ending(b) and len(a.starts) == 1
    assert ending(a).endswith(
        "--max-restarts. The cause: rank 1 on b has failed: the file is missing"
    )


def test_neither_a_newcomer_nor_a_replacement_restarts_a_plain_script(world):
    world.script = PLAIN
    a, b = (world.launch(host, (2, 3), grace=2) for host in "ab")
    ranks_in_attempt(1, a, b)
    assert "without a restart" in ending(world.launch("c", (2, 3))) and not has_said(a, "stop")
    b.kill()
    wait_for(a, "It must come back without a restart")
    assert ending(world.launch("c", (2, 3))) == ending(a) and "The job has lost b" in ending(a)


@pytest.mark.parametrize("script, limit", [(IMPORTING, None), (PLAIN, 1)])
def test_a_plain_script_survives_a_lost_machine_before_it_trains_or_if_allowed(
    world, script, limit
):
    world.script = script
    a, b = (world.launch(host, 2, max_restarts=limit) for host in "ab")
    ranks_in_attempt(1, a, b)
    b.kill()
    ranks_in_attempt(2, a, world.launch("c", 2, max_restarts=limit))


def machine(i, **last):
    return Machine(Command(str(i), "a", 1, 1, 3), Lease(f"id{i}"), LastAttempt(**last))


@pytest.mark.parametrize(
    "durations, gives_up",
    [([5, 60, 20], True), ([7000, 7100, 6900], True), ([7000, 900, 20000, 5, 3000, 7000], False)],
)
def test_long_attempts_are_progress_unless_they_fail_after_the_same_time(durations, gives_up):
    attempt, failure = Attempt("1-x", 1, ["id0"], ["a"]), Cause(CauseKind.WORKER, "failed")
    for seconds in durations:
        assert not attempt.fatal_error
        last = {"failure": failure, "runtime_seconds": seconds, "is_checkpointing": True}
        me = machine(0, id=attempt.id, number=attempt.number, **last)
        attempt = membership.next_attempt(View(attempt, [me]), me, [me], now=0)
    assert bool(attempt.fatal_error) == gives_up


# -- Which run goes on ----------------------------------------------------------------------------


def test_fresh_begins_a_generation_once_and_never_in_a_running_job(world):
    a = world.launch(with_checkpoint(world, "a", 10**17), 2, fresh=True)
    b = world.launch("b", 2, fresh=True)
    ranks_in_attempt(1, a, b)
    b.kill()
    c = world.launch(with_checkpoint(world, "c", 10**18), 2, fresh=True)
    ranks_in_attempt(2, a, c)
    assert c.state.attempt.generation == 10**17 + 1 and has_said(c, "--fresh has no effect")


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
        machine(i, generation=value, number=int(i < running), saved_steps=i)
        for i, value in enumerate(generations)
    ]
    attempt = membership.next_attempt(View(Attempt(), machines), machines[0], machines, now=100e-6)
    assert (None if attempt.fatal_error else attempt.generation) == expected


def test_a_late_machine_does_not_give_its_run_up_for_one_with_a_range_from_scratch(world):
    early, late = world.launch("early", (1, 2), grace=0), with_checkpoint(world, "late", 5)
    ranks_in_attempt(1, early)
    assert "a different run than early" in ending(world.launch(late, (1, 2)))
    assert ranks_in_attempt(2, early, world.launch(late, (1, 2), fresh=True)) == [0, 1]


def test_a_checkpoint_that_comes_too_late_is_named_and_can_still_be_resumed(world):
    c, d = (world.launch(name, 2, resume=True) for name in "cd")
    ranks_in_attempt(1, c, d)
    assert has_said(c, "--resume finds no checkpoint of gradfold on c, d")
    late = world.launch(with_checkpoint(world, "a", 5), 2, resume=True)
    wait_for(late, "a has a checkpoint of step 50, but c, d have begun a different run")
    c.stop_job()
    for launcher in (c, d, late):
        ending(launcher)
    a, e = (world.launch(name, 2, resume=True) for name in "ae")
    wait(world, lambda: a.starts and e.starts)
    assert a.state.attempt.generation == 5 and not has_said(e, "finds no checkpoint")


# -- Disks and the history ------------------------------------------------------------------------


def test_a_disk_that_stands_still_delays_neither_a_stop_nor_a_restart(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    a.host.slow_until = world.now + 1000
    for number in (2, 3):
        b.workers.fail()
        assert world.run(5, until=lambda number=number: len(a.starts) == number)
        world.run(30)
    assert not has_said(b, "lost")


@pytest.mark.parametrize("has_peers", [False, True])
@pytest.mark.parametrize("victim", "abc")
@pytest.mark.parametrize("seed", range(5))
def test_one_fault_is_one_interruption_with_its_machine_for_all(has_peers, victim, seed):
    world = World(seed, has_peers, Script(panic_chance=0.5 * (seed % 2)))
    launchers = {name: world.launch(name, 3) for name in "abc"}
    wait(world, lambda: all(one.state.history_recorder.step_time for one in launchers.values()))
    launchers[victim].workers.fail()
    world.run(20)
    launchers[victim].kill()
    world.run(3 * seed)
    launchers[victim] = world.launch(victim, 3)
    world.run(30)
    for launcher in launchers.values():
        (failure, loss) = causes(launcher)
        assert failure == (CauseKind.WORKER, victim), world.story()
        assert loss == (CauseKind.MACHINE, victim), world.story()


def test_interruptions_and_goodput_survive_the_end_of_all_launchers(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b, seconds=20)
    b.workers.fail()
    ranks_in_attempt(2, a, b, seconds=70)
    before = run_status.status(a.state)
    a.kill(), b.kill()
    world.run(100)
    a, c = world.launch("a", 2), world.launch("c", 2)
    ranks_in_attempt(3, a, c, seconds=10)
    assert causes(a) == causes(c) == [(CauseKind.WORKER, "b"), (CauseKind.KILLED, "a")]
    after = run_status.status(c.state)
    assert before.useful_seconds - 30 < after.useful_seconds < before.useful_seconds + 11
    assert after.history.seconds > before.history.seconds + 100


def test_a_machine_that_has_returned_is_not_blamed_for_a_crash(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b, seconds=5)
    a.workers.training.hang()
    reconnect = world.cut("b")
    wait(world, lambda: run_status.status(a.state).state == "waiting")
    reconnect()
    wait(world, lambda: run_status.status(a.state).state == "running")
    a.workers.fail(Raised("out of memory"))
    wait(world, lambda: run_status.status(a.state).reason.endswith("out of memory"))
    assert causes(a) == [(CauseKind.WORKER, "a")]


def test_a_script_with_several_loops_resumes_in_the_last_one_that_has_a_checkpoint(world):
    def report(loop, step, resumed_step):
        seconds = a.state.history_recorder.trained_seconds + 1
        progress = Progress(a.state.attempt.id, loop, step, resumed_step, trained_seconds=seconds)
        a.post(events.ProgressReceived(a.state.attempt.id, 0, progress))

    a = world.launch("a", 1, script=IMPORTING, max_restarts=1)
    ranks_in_attempt(1, a)
    report(1, 3001, 0)
    a.workers.fail()
    ranks_in_attempt(2, a)
    report(0, 1000, 999), report(1, 3001, 3000), report(2, 1, 3000)
    assert [one.outcome for one in a.interruptions] == ["the run resumed from step 3,000 on a"]


def test_old_reports_tell_nothing_about_the_steps_at_risk(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b, seconds=6)
    a.post(events.ReportsRead([run_status.own_report(b.state)]))
    assert "steps_at_risk" in run_status.status(a.state).summary()
    world.run(6)
    status = run_status.status(a.state)
    assert "steps_at_risk" not in status.summary()
    assert "if one machine dies" not in dict(status.checkpoint_facts())
