"""The words in which the tests tell what happens to launchers."""

from sim_launcher import Host

from _gradfold_startup.messages import Checkpoint


def wait(world, condition):
    assert world.run(120, until=condition), world.story()


def ranks_in_attempt(number, *launchers, seconds=3):
    """Waits until just these launchers are in the attempt with this number, and lets them work."""
    world = launchers[0].world
    wait(world, lambda: all(o.starts and o.starts[-1].attempt.number == number for o in launchers))
    world.run(seconds)
    attempts = [launcher.state.attempt for launcher in launchers]
    assert {(one.id, len(one.members)) for one in attempts} == {(attempts[0].id, len(launchers))}
    assert attempts[0].number == number
    return [launcher.starts[-1].rank for launcher in launchers]


def has_said(launcher, text):
    return any(text in line for line in launcher.said)


def wait_for(launcher, text):
    wait(launcher.world, lambda: has_said(launcher, text))


def ending(launcher):
    wait(launcher.world, lambda: launcher.ending)
    return launcher.ending


def finish(*launchers):
    launchers[0].workers.training.finish()
    assert {ending(launcher) for launcher in launchers} == {"finished"}


def with_checkpoint(world, name, generation):
    files = {"old": Checkpoint(f"of-{name}", generation, 0, 50, 50, False)}
    world.hosts[name] = Host(name, files, generation)
    return name


def causes(launcher):
    return [(one.cause.kind, *one.cause.hosts) for one in launcher.interruptions]
