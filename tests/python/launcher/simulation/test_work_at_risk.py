"""Stories in which a wrong decision loses steps, or trains without the other machines."""

import pytest
from sim_stories import ending, finish, ranks_in_attempt, wait, wait_for
from sim_training import Script
from sim_world import World

from gradfold._launcher.core import events


@pytest.fixture(params=range(3))
def world(request):
    return World(request.param)


def newest_file_step(launcher):
    return max(file.step for file in launcher.host.files.values())


# -- Files ----------------------------------------------------------------------------------------


def test_a_power_cut_loses_at_most_one_interval(world):
    launcher = world.launch("a", 1)
    world.run(300)  # a step each second
    trained = launcher.workers.training.step
    launcher.kill()
    assert newest_file_step(launcher) > trained - 70


def test_a_failed_write_is_repeated_at_the_end(world):
    world.script = Script(file_interval=1.0)
    launcher = world.launch("a", 1)
    world.run(20)
    launcher.host.full_until = world.now + 30
    while launcher.snapshot.step <= newest_file_step(launcher):
        world.run(1)
    launcher.workers.training.hang()
    world.run(40)
    launcher.interrupt()
    ending(launcher)
    assert newest_file_step(launcher) >= launcher.snapshot.step


def test_a_failed_commit_deletes_no_checkpoint(world):
    world.script = Script(file_chance=1.0)
    launcher = world.launch("a", 1)
    world.run(20)
    launcher.host.full_until = world.now + 30
    world.run(20)
    assert launcher.host.files


def test_each_loop_keeps_its_own_checkpoints(world):
    world.script = Script(steps=12, first_loop_steps=5)
    launcher = world.launch("a", 1)
    assert ending(launcher) == "finished"
    assert sorted(file.step for file in launcher.host.files.values()) == [4, 5, 11, 12]


# -- Members --------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_of_two_runs_that_meet_the_one_with_more_steps_goes_on(seed):
    world = World(seed, has_peers=True)
    reconnect = world.cut("a", ["b"])
    a = world.launch("a", (1, 2), grace=3)
    world.run(60)
    b = world.launch("b", (1, 2), grace=3)
    world.run(20)
    generation = a.state.attempt.generation
    assert b.state.attempt.generation not in (0, generation)
    reconnect()
    wait(world, lambda: len(b.state.attempt.members) == 2)
    assert b.state.attempt.generation == generation


def test_a_killed_launcher_that_still_has_its_lease_gets_no_rank(world):
    a = world.launch("a", 2)
    wait_for(a, "has 1 of 2")
    a.kill()
    b = world.launch("b", 2)
    world.run(20)
    assert not b.starts


@pytest.mark.parametrize("seed", range(3))
def test_machines_read_their_ranks_from_their_disks_after_a_power_cut(seed):
    world = World(seed, has_peers=True)
    a, b = world.launch("a", 2, node_rank=1), world.launch("b", 2)
    assert ranks_in_attempt(1, a, b) == [1, 0]
    a.kill(), b.kill()
    assert ranks_in_attempt(1, world.launch("a", 2), world.launch("b", 2)) == [1, 0]


def test_two_spares_do_not_replace_two_shards(world):
    world.script = Script(is_sharded=True)
    a, b, c = (world.launch(host, 3, grace=5) for host in "abc")
    ranks_in_attempt(1, a, b, c, seconds=10)
    spares = [world.launch(host, 3, grace=5) for host in "de"]
    world.run(10)
    b.kill(), c.kill()
    world.run(60)
    assert not any(spare.starts for spare in spares)


def test_a_late_event_of_an_earlier_connection_causes_no_restart(world):
    a, b = world.launch("a", 2), world.launch("b", 2)
    ranks_in_attempt(1, a, b)
    a.post(events.JobLost(a.state.connection.number - 1))
    world.run(20)
    assert len(a.starts) == 1
    finish(a, b)


@pytest.mark.parametrize("has_peers", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_a_machine_that_has_just_joined_stops_with_the_job(seed, has_peers):
    world = World(seed, has_peers)
    a = world.launch("a", (1, 2), grace=3)
    ranks_in_attempt(1, a, seconds=10)
    b = world.launch("b", (1, 2), grace=3)
    wait_for(a, "b has joined")
    a.stop_job()
    assert ending(a) == ending(b) == "the job was stopped on a"
    assert not b.starts
