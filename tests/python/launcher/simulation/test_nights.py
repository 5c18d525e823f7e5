"""What launchers do while nobody watches, with the real limits. An hour takes under a second."""

import itertools
import math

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

from _gradfold_startup.messages import LoopEnded, Raised, Waiting
from gradfold._launcher.core import run_status
from gradfold._monitoring.history import CauseKind


@pytest.fixture(params=[False, True], ids=["dedicated", "peers"])
def world(request):
    return World(seed=int(request.param), has_peers=request.param)


def training(world, hosts="ab", nodes=None, **options):
    launchers = [world.launch(host, nodes or len(hosts), **options) for host in hosts]
    ranks_in_attempt(1, *launchers, seconds=20)
    return launchers


def seconds_until(world, condition, limit=4000):
    start = world.now
    assert world.run(limit, until=condition), world.story()
    return world.now - start


def trains(*launchers):
    world = launchers[0].world
    world.run(8)
    return all(world.now - (one.state.history_recorder.step_time or 0) < 5 for one in launchers)


# -- Failures -------------------------------------------------------------------------------------


def test_a_script_that_has_worked_is_tried_for_an_hour(world):
    a, b = training(world, can_notify=True)
    world.outage_until = math.inf
    assert 3600 < seconds_until(world, lambda: a.ending and b.ending) < 3950
    pauses = [start.attempt.pause_seconds for start in a.starts[1:]]
    assert pauses == [0, 10, 30, 60, 60, 60, 60, 60] + [300] * 11
    assert has_said(b, "The next try is in 30 s, and the last one in about 60 min")
    waited, given_up = world.notifications
    assert "has failed 3 times in one place" in waited and "no data. The next try is in" in waited
    assert "has given up at step" in given_up and given_up.endswith("has failed: no data")
    assert a.has_final_end and b.has_final_end


@pytest.mark.parametrize("steps_to_bug", [5, 1500])
def test_repeated_steps_are_no_progress(world, steps_to_bug):
    world.script = Script(bug_step=2000 + steps_to_bug, save_every=2000)
    a, b = training(world, can_notify=True)
    seconds_until(world, lambda: world.checks.failures)
    assert seconds_until(world, lambda: world.notifications) < 310
    seconds = seconds_until(world, lambda: a.ending, limit=6000)
    assert 3290 < seconds < 3950 + steps_to_bug and "NaN" in ending(b)
    assert len(world.notifications) == 2 and len(a.starts) >= 3


def test_each_outage_has_its_own_hour(world):
    a, b = training(world)
    for _ in range(3):
        world.outage_until = world.now + 3000
        world.run(3400)
        assert trains(a, b)


def test_max_restarts_stays_a_fixed_limit(world):
    a, _ = training(world, max_restarts=4)
    world.outage_until = math.inf
    assert seconds_until(world, lambda: a.ending) < 40 and len(a.starts) == 5


@pytest.mark.parametrize("has_changes", [False, True])
def test_a_changed_script_has_not_worked_before(world, has_changes):
    for launcher in training(world):
        launcher.interrupt()
    world.run(20)
    world.outage_until = math.inf
    a, _ = (world.launch(host, 2, has_changes=has_changes) for host in "ab")
    world.run(60)
    assert bool(a.ending) == has_changes


def test_a_replacement_that_the_job_needs_outlasts_an_outage(world):
    a, b = training(world)
    b.kill()
    c = world.launch("c", 2, script=Script(is_training=False))
    for number in range(2, 8):
        wait(world, lambda number=number: len(c.starts) == number - 1)
        c.workers.fail(Raised("no data"))
    c.script = Script()
    world.run(70)
    assert trains(a, c)


def test_a_newcomer_that_the_job_does_not_need_gets_three_attempts(world):
    (a,) = training(world, "a", (1, 2), grace=0)
    b = world.launch("b", (1, 2), script=Script(is_training=False))
    for number in range(1, 4):
        wait(world, lambda number=number: len(b.starts) == number)
        b.workers.fail(Raised("no module"))
    assert "whose other machines stay" in ending(b) and trains(a)


def test_a_closed_terminal_uses_no_attempt(world):
    a, b = training(world, max_restarts=0)
    b.close_terminal()
    ranks_in_attempt(2, a, b)
    assert trains(a, b) and causes(a) == [(CauseKind.OUTPUT, "b")]
    b.workers.fail()
    assert "--max-restarts 0" in ending(a)


# -- Hangs ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("victims", ["b", "ab"])
def test_an_idle_hang_is_named_and_ended(world, victims):
    world.script = Script(panic_chance=1.0)
    a, b = launchers = training(world, max_restarts=1)
    for launcher in launchers[-len(victims) :]:
        launcher.workers.stay_away(math.inf, is_working=False)
    named = seconds_until(world, lambda: all(has_said(one, "away (train.py:1)") for one in (a, b)))
    assert 30 <= named <= 45
    status = run_status.status(a.state)
    assert status.state == "waiting" and "rank 1 on b is idle in away" in status.detail
    assert ("rank 0 on a waits for others" in "\n".join(status.lines())) == (victims == "b")
    assert 90 <= named + seconds_until(world, lambda: len(a.starts) == 2) <= 110
    assert trains(a, b) and causes(a) == causes(b) == [(CauseKind.HANG, *victims)]


def test_work_gets_one_line_and_no_restart(world):
    a, b = training(world)
    lines = len(a.said)
    b.workers.stay_away(1000, is_working=True)
    world.run(990)
    assert [line for line in a.said[lines:] if "wrote" not in line] == [
        f"{line.partition(':')[0]}: rank 1 on b works" for line in a.said if "no step" in line
    ]
    assert run_status.status(a.state).state == "running" and has_said(a, "no step")
    world.run(20)
    assert trains(a, b) and len(a.starts) == 1


def test_a_collective_that_moves_data_is_work(world):
    a, b = training(world)
    for launcher in (a, b):
        launcher.workers.stay_away(500, is_working=False)
    for _ in range(500):
        a.workers.tell(Waiting(is_moving=True))
        world.run(1)
    assert trains(a, b) and len(a.starts) == 1


def test_a_wait_for_a_machine_or_for_the_launchers_disk_is_no_hang():
    world = World(script=Script(is_sharded=True))
    a, b = training(world)
    reconnect = world.cut("b", [DEDICATED])
    b.workers.stay_away(200, is_working=False)
    world.run(200)
    reconnect()
    assert trains(a, b)
    a.host.slow_until = world.now + 500
    world.run(3)
    for launcher in (a, b):
        launcher.workers.stay_away(490, is_working=False)
    world.run(500)
    assert trains(a, b) and len(a.starts) == 1


def test_a_harmless_wait_is_restarted_once_and_never_again(world):
    world.script = Script(idle_wait=(30, 200))
    a, b = training(world)
    world.run(400)
    assert trains(a, b) and len(a.starts) == 2
    b.workers.stay_away(250, is_working=False)
    world.run(260)
    assert trains(a, b) and len(a.starts) == 2


def test_a_hang_at_the_same_step_is_restarted_ever_more_rarely(world):
    world.script = Script(idle_wait=(30, math.inf))
    a, _ = training(world)
    waits = [seconds_until(world, lambda n=n: len(a.starts) == n) for n in (2, 3, 4)]
    assert all(3 < later / earlier < 4.1 for earlier, later in itertools.pairwise(waits))


@pytest.mark.parametrize(
    "file, script, limit",
    [("pdb.py", Script(), None), ("pdb.py", Script(), 50), ("train.py", Script(), 0)]
    + [("train.py", Script(is_checkpointing=False), None)],
)
def test_some_hangs_are_only_named(world, file, script, limit):
    world.script = script
    a, b = training(world, hang_timeout=limit)
    b.workers.stay_away(math.inf, is_working=False, file=file)
    world.run(1000)
    assert has_said(a, "rank 1 on b is idle") and len(a.starts) == 1 and a.workers.is_running


@pytest.mark.parametrize("why", ["--max-restarts 0", "no checkpoint yet", "past the loop"])
def test_a_wait_is_not_restarted_where_that_is_costly_or_forbidden(world, why):
    world.script = Script(save_every=1000 if why == "no checkpoint yet" else 1)
    a, b = training(world, max_restarts=0 if why == "--max-restarts 0" else None)
    if why == "past the loop":
        a.workers.tell(LoopEnded())
    b.workers.stay_away(1000, is_working=False)
    world.run(1010)
    assert has_said(a, "rank 1 on b is idle") and len(a.starts) == 1 and trains(a, b)


def test_a_script_that_has_raised_its_timeout_gets_that_time(world):
    world.script = Script(group_timeout=2000)
    a, b = training(world)
    b.workers.stay_away(math.inf, is_working=False)
    assert seconds_until(world, lambda: has_said(a, "rank 1 on b is idle")) < 45
    assert 1950 < seconds_until(world, lambda: len(a.starts) == 2) < 2000


def test_the_owner_hears_of_busy_ranks_five_minutes_beyond_the_usual(world):
    a, b = training(world, can_notify=True)
    b.workers.stay_away(250, is_working=True)
    world.run(270)
    b.workers.stay_away(math.inf, is_working=True)
    assert 545 < seconds_until(world, lambda: world.notifications) < 560
    world.run(1000)
    assert len(world.notifications) == len(a.starts) == 1
    assert "rank 1 on b works" in world.notifications[0]


def test_hang_timeout_ends_a_busy_hang_after_its_stacks(world):
    a, b = training(world, hang_timeout=200)
    b.workers.stay_away(math.inf, is_working=True)
    assert 198 < seconds_until(world, lambda: len(a.starts) == 2) < 210
    log = "\n".join(a.said)
    assert log.index("    away (train.py:1)") < log.index("no step within --hang-timeout 3 min")
    assert trains(a, b) and causes(a) == [(CauseKind.TIMEOUT, "b")]


def test_hang_timeout_does_not_count_the_wait_for_a_machine():
    world = World()
    a, b = training(world, hang_timeout=100)
    b.workers.stay_away(210, is_working=True)
    reconnect = world.cut("b")
    world.run(200)
    reconnect()
    world.run(20)
    assert trains(a, b) and len(a.starts) == 1


# -- Spares ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", [0, 1])
def test_a_spare_replaces_a_machine_after_the_grace_and_that_becomes_the_spare(world, victim):
    members = training(world, grace=30)
    spare = world.launch("spare", 2, grace=30)
    wait_for(spare, "this machine is a spare for")
    world.run(2)
    lost, (other,) = members.pop(victim), members
    assert run_status.status(other.state).spares == ["spare"] and len(other.starts) == 1
    lost.kill()
    assert 30 < seconds_until(world, lambda: spare.starts) < 50
    assert trains(other, spare) and causes(spare) == [(CauseKind.MACHINE, lost.host.name)]
    back = world.launch(lost.host.name, 2, grace=30)
    wait_for(back, "this machine is a spare for")
    finish(other, spare, back)
    assert back.has_final_end and not back.starts


@pytest.mark.parametrize("victim", [0, 1])
def test_a_spare_replaces_a_machine_that_fails_alone_three_times(world, victim):
    members = training(world, grace=10, can_notify=True)
    spare = world.launch("spare", 2, grace=10)
    world.run(10)
    broken, (other,) = members.pop(victim), members
    broken.host.broken_until = math.inf
    assert seconds_until(world, lambda: spare.starts) < 60
    assert trains(other, spare) and len(broken.starts) == 3
    (text,) = world.notifications
    assert f"{broken.host.name} has failed alone 3 times, so the spare spare takes" in text
    finish(other, spare, broken)


def test_a_machine_that_is_back_within_the_grace_goes_before_the_spare(world):
    a, b = training(world, grace=30)
    spare = world.launch("spare", 2, grace=30)
    world.run(10)
    b.kill()
    world.run(15)
    assert ranks_in_attempt(2, a, world.launch("b", 2, grace=30)) == [0, 1] and not spare.starts


def test_spares_never_begin_a_run_among_themselves_even_after_a_power_cut(world):
    members = training(world, grace=5)
    generation = members[0].state.attempt.generation
    spares = [world.launch(host, 2, grace=5) for host in "cd"]
    world.run(10)
    for launcher in members + spares:
        launcher.kill()
    c, d = (world.launch(host, 2, grace=5) for host in "cd")
    world.run(100)
    assert not c.starts and not d.starts
    a = world.launch("a", 2, grace=5)
    wait(world, lambda: a.starts)
    assert a.state.attempt.generation == generation


@pytest.mark.parametrize("has_old_run", [False, True])
def test_a_spare_waits_for_a_machine_that_has_the_run_and_brings_no_other(world, has_old_run):
    members = training(world, grace=5)
    generation = members[0].state.attempt.generation
    spare = world.launch(with_checkpoint(world, "s", 5) if has_old_run else "s", 2, grace=5)
    world.run(10)
    for launcher in (*members, spare):
        launcher.kill()
    del world.hosts["a"]
    world.checks.on_files_changed(is_disk_lost=True)
    empty, spare = world.launch("a", 2, grace=5), world.launch("s", 2, grace=5)
    world.run(100)
    assert not empty.starts
    empty.kill()
    world.launch("b", 2, grace=5)
    wait(world, lambda: spare.starts)
    assert spare.state.attempt.generation == generation


# -- Automatic starts -----------------------------------------------------------------------------


def test_a_machine_that_was_off_at_the_end_does_not_train_alone(world):
    a, b = training(world, nodes=(1, 2), grace=5)
    b.kill()
    world.run(30)
    a.stop_job()
    ending(a)
    b = world.launch("b", (1, 2), grace=5, is_restart=True)
    world.run(100)
    assert not b.starts and b.has_final_end == (not world.has_peers)


def test_the_size_of_the_newest_attempt_counts_after_a_power_cut(world):
    a, b, c = training(world, "abc", (1, 3), grace=5)
    b.kill(), c.kill()
    world.run(100)
    a.kill()
    a, b = (world.launch(host, (1, 3), grace=5, is_restart=True) for host in "ab")
    world.run(20)
    assert trains(a, b)


def test_an_automatic_start_joins_a_stopped_job_that_the_user_has_resumed(world):
    a, b = training(world)
    b.kill()
    world.run(10)
    a.stop_job()
    ending(a)
    a = world.launch("a", 2)
    world.run(10)
    assert trains(a, world.launch("b", 2, is_restart=True))


@pytest.mark.parametrize("is_power_cut", [False, True])
def test_a_difference_that_the_user_can_mend_ends_no_automatic_starts(world, is_power_cut):
    a, b = training(world, sources={"train.py": "old"})
    a.host.sources = {"train.py": "new"}
    b.kill()
    if is_power_cut:
        a.kill()
        a = world.launch("a", 2, is_restart=True)
        world.run(10)
    b = world.launch("b", 2, is_restart=True)
    assert "train.py differs" in ending(b) and not (a.has_final_end or b.has_final_end)


@pytest.mark.parametrize("is_checkpointing", [False, True])
def test_the_record_says_whether_the_script_may_start_again(world, is_checkpointing):
    world.script = Script(is_checkpointing=is_checkpointing)
    a, _ = training(world)
    assert a.host.record.is_last_attempt != is_checkpointing


@pytest.mark.parametrize("survivors", ["", "b"])
def test_a_start_without_the_recorded_checkpoint_never_begins_a_new_run(world, survivors):
    launchers = training(world)
    for launcher in launchers:
        launcher.kill()
        if launcher.host.name not in survivors:
            launcher.host.files.clear()
    world.checks.on_files_changed(is_disk_lost=True)
    a, b = (world.launch(host, 2, is_restart=True, can_notify=True) for host in "ab")
    world.run(30)
    if survivors:
        assert trains(a, b) and a.workers.training.resumed_step > 0
    else:
        assert "its files are gone" in ending(a) and a.has_final_end and not a.starts
        assert len(world.notifications) == 1


# -- The last copy --------------------------------------------------------------------------------


def with_full_disks(world, hosts, **script):
    world.script = Script(steps=40, **script)
    launchers = training(world, can_notify=True)
    for name in hosts:
        world.hosts[name].full_until = math.inf
    return launchers


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("way_out", ["room", "Ctrl-C", "an hour"])
def test_a_launcher_stays_while_it_has_the_only_copy(world, is_stopped, way_out):
    a, _ = with_full_disks(world, "ab")
    if is_stopped:
        world.run(3)
        a.stop_job()
    world.run(600)
    assert a.is_alive and "only in the memory of a" in run_status.status(a.state).detail
    assert sum("only in the memory of a" in text for text in world.notifications) == 1
    assert not any("has finished" in text for text in world.notifications)
    if way_out == "room":
        a.host.full_until = 0
        assert ending(a) == ("the job was stopped on a" if is_stopped else "finished")
        assert max(file.step for file in a.host.files.values()) == a.snapshot.step >= 20
        return
    if way_out == "Ctrl-C":
        a.press_ctrl_c()
        world.run(10)
        assert a.is_alive
        a.press_ctrl_c()
    else:
        assert 2950 < seconds_until(world, lambda: a.ending) < 3050
    assert "is lost: the disk is full" in ending(a) and not a.host.record.finished_at


def test_the_result_on_the_disk_of_another_machine_is_enough(world):
    a, b = with_full_disks(world, "b")
    assert ending(a) == ending(b) == "finished"
    full, finished = world.notifications
    assert "cannot write its checkpoints: the disk is full" in full and "has finished" in finished


@pytest.mark.parametrize("script", [{"is_sharded": True}, {"has_snapshots": False}])
def test_a_final_checkpoint_that_is_nowhere_is_no_success(world, script):
    for launcher in with_full_disks(world, "ab", **script):
        assert "its last checkpoint is lost" in ending(launcher)


def test_a_disk_that_never_answers_is_reported_and_given_up():
    world = World()
    (a,) = training(world, "a", can_notify=True)
    a.host.slow_until = world.now + 1e6
    assert seconds_until(world, lambda: "does not answer" in "".join(world.notifications)) < 370
    a.stop_job()
    assert 3590 < seconds_until(world, lambda: a.ending) < 3610 and "is lost" in a.ending


# -- The owner ------------------------------------------------------------------------------------


@pytest.mark.parametrize("victim", [0, 1, 2])
def test_each_long_wait_and_the_end_are_reported_once(world, victim):
    launchers = training(world, "abc", can_notify=True)
    for count in (1, 2):
        launchers[victim].kill()
        world.run(290)
        assert len(world.notifications) == count - 1
        world.run(700)
        assert len(world.notifications) == count and "lost contact" in world.notifications[-1]
        launchers[victim] = world.launch("abc"[victim], 3, can_notify=True)
        world.run(30)
    finish(*launchers)
    assert len(world.notifications) == 3 and "has finished" in world.notifications[-1]


@pytest.mark.parametrize("where", [0, 1, 2])
def test_stop_ends_the_job_on_all_machines_for_good_and_a_signal_does_not(world, where):
    launchers = [*training(world, can_notify=True), world.launch("spare", 2)]
    world.run(10)
    launchers[where].stop_job()
    host = launchers[where].host.name
    assert {ending(one) for one in launchers} == {f"the job was stopped on {host}"}
    assert all(one.has_final_end for one in launchers) and len(world.notifications) == 1
    a, b = world.launch("a", 2), world.launch("b", 2)
    world.run(10)
    assert trains(a, b)
    a.interrupt()
    assert ending(a) and not a.has_final_end
