"""What a launcher concludes from rare orders of events. The tests play rendezvous and workers."""

import dataclasses
from types import SimpleNamespace

import pytest

from gradfold._checkpoint.local_store import LocalStore
from gradfold._launcher import monitor
from gradfold._launcher.membership import Attempt, Machine, View
from gradfold._monitoring import progress
from gradfold._monitoring.meter import Meter
from gradfold._monitoring.status import MachineReport


class Launcher:
    """The first of the machines alpha and beta, with a clock that moves a second for each look."""

    def __init__(self, directory, monkeypatch):
        self._now, self._path, self._monkeypatch = 0.0, directory / "progress", monkeypatch
        monkeypatch.setattr(monitor.time, "monotonic", lambda: self._now)
        monkeypatch.setenv("GRADFOLD_PROGRESS", str(self._path))
        monkeypatch.setenv("XDG_STATE_HOME", str(directory))
        monkeypatch.setenv("LOCAL_RANK", "0")
        options = SimpleNamespace(compression="int8")  # no advice
        self._monitor = monitor.Monitor(options, "", "", None, LocalStore(directory), self._path)
        self.beta = Machine("beta", 1, 2, 2, id="b")
        self.rendezvous = SimpleNamespace(
            me=Machine("alpha", 1, 2, 2, id="a"),
            rank=0,
            reason_to_leave="",
            all_gather=lambda _, own: [own],
        )
        self._monitor._rendezvous = self.rendezvous
        self.start_attempt(1)

    def start_attempt(self, number):
        self.rendezvous.attempt = Attempt(str(number), number, ["a", "b"], ["alpha", "beta"])
        self._set_view(self.beta)
        self._monitor.on_attempt(self.rendezvous)
        self._monkeypatch.setenv("GRADFOLD_ATTEMPT_ID", str(number))
        self.meter = Meter(lambda: self._now)

    def train(self, loop, steps):
        self.meter.begin_loop(loop, steps[0], is_resuming=steps[0] > 0)
        for step in steps:
            self.meter.on_loop_step(step, 0)
            status = self.look()
        return status

    def fail(self, failure):
        self.rendezvous.me = dataclasses.replace(
            self.rendezvous.me, failure=failure, left_attempt=self.rendezvous.attempt.id
        )
        return self.look()

    def look(self, sees_beta=True, gets_reports=True):
        self._now += 1
        self._set_view(*([self.beta] if sees_beta else []))
        own = progress.read(self._path)
        others = [MachineReport("beta", 1, own, None)] if gets_reports else None
        return self._monitor._update(MachineReport("alpha", 0, own, None), others)

    def _set_view(self, *others):
        me = self.rendezvous.me
        self.rendezvous.view = View(me, self.rendezvous.attempt, [me, *others])


@pytest.fixture
def launcher(tmp_path, monkeypatch):
    return Launcher(tmp_path, monkeypatch)


def test_a_script_with_several_loops_resumes_in_the_last_one_that_has_a_checkpoint(launcher):
    launcher.train(1, [3000, 3001])
    launcher.fail("a crash")
    launcher.start_attempt(2)
    launcher.train(0, [999, 1000])
    launcher.train(1, [3000, 3001])
    (interruption,) = launcher.train(2, [0, 1]).history.interruptions
    assert interruption["outcome"] == "the run resumed from step 3,000 on alpha, beta"


def test_a_machine_that_has_returned_is_not_blamed_for_a_crash(launcher):
    launcher.train(0, [0, 1])
    assert launcher.look(sees_beta=False).state == "waiting"
    assert launcher.look().state == "running"
    assert launcher.fail("out of memory").reason == "out of memory"


def test_old_reports_tell_nothing_about_the_steps_at_risk(launcher):
    assert "steps_at_risk" in launcher.train(0, [0, 1]).summary()
    for _ in range(int(monitor.LEASE_SECONDS)):
        status = launcher.look(gets_reports=False)
    assert "steps_at_risk" not in status.summary()
    assert "if one machine dies" not in dict(status.checkpoint_facts())
