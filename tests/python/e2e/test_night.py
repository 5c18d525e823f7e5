"""Three machines and a spare train with Trainer, and suffer random faults. Nobody gives a command.

The weights of each step must be those of an undisturbed run, and the history must name each fault.
A reboot kills all processes of a machine, and then runs the lines of its crontab. The waits
are shorter than the default ones. GRADFOLD_TEST_SEED repeats the faults of a printed seed.
"""

import contextlib
import os
import pty
import random
import shutil
import signal
import subprocess
import time

import pytest
from network import SECONDS, Network
from server import wait_until
from unattended import Home

FIRST_STEPS, STEPS_PER_FAULT = 8, 4  # a script must have worked before it gets pauses
SCRIPT = """
import os, socket, sys, time, torch, chaos_script
record = chaos_script.after_step
def read_data(step, model):
    record(step, model)
    if (hang := chaos_script.SHARED / f"hang.{socket.gethostname()}").exists():
        hang.unlink()
        time.sleep(10**6)
    if (chaos_script.SHARED / "outage").exists():
        raise ConnectionError("the file server does not answer")
chaos_script.after_step = read_data
torch.distributed.init_process_group("gloo")
chaos_script.with_trainer(int(sys.argv[1]))
"""


class Night:
    """Each fault returns the kind of interruption that it must leave, and the hosts to blame."""

    def __init__(self, network, stack):
        self.held, self.limit, self._stack = network.held, 0, stack
        self.homes = {one.name: Home(one.folder, one.enter) for one in network.machines}
        self._terminals = {}
        for home in self.homes.values():
            home.variables |= network.variables | {"HELD_FOLDER": str(self.held)}
            (home.folder / "train.py").write_text(SCRIPT)
            stack.callback(home.power_off)

    def start(self, name, total):
        """Types the command into a terminal, which then stays open."""
        words = "--detach --nnodes 3 --job night --grace 20s --checkpoint-interval 1s --notify"
        command = f"gradfold run {words} 'cat >> {self.held}/messages' train.py {total}; sleep 1d"
        self._terminals[name], terminal = pty.openpty()
        home = self.homes[name]
        shell = subprocess.Popen(
            [*home.enter, "setsid", "--ctty", "sh", "-c", command],
            cwd=home.folder,
            env=home.variables,
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
        )
        os.close(terminal)
        self._stack.callback(shell.wait), self._stack.callback(shell.kill)

    def lines(self):
        """The attempt, the rank, the step and the weights."""
        return [line.split() for line in (self.held / "steps").read_text().split("\n")[:-1]]

    def wait(self, condition, what):
        try:
            return wait_until(condition, what, 2 * SECONDS, 0.1)
        except AssertionError as error:
            logs = [
                f"-- {name}\n{home.text('output')[-5000:]}" for name, home in self.homes.items()
            ]
            raise AssertionError("\n".join([str(error), *logs])) from None

    def train_until(self, limit):
        self.limit = limit
        (self.held / "limit").write_text(str(limit))

    def wait_at_limit(self, old_attempts=()):
        def count():
            return sum(
                int(s) == self.limit and a not in old_attempts for a, _, s, _ in self.lines()
            )

        self.wait(lambda: count() >= 3, f"step {self.limit}")

    def members(self):
        return [name for name, home in self.homes.items() if home.processes("LOCAL_RANK=")]

    # -- The faults -------------------------------------------------------------------------------

    def worker_is_killed(self, victim):
        os.kill(min(self.homes[victim].processes("LOCAL_RANK=")), signal.SIGKILL)
        return "worker", [victim]

    def launcher_is_killed(self, victim):
        os.kill(*self.homes[victim].launchers(), signal.SIGKILL)
        return "machine", [victim]

    def reboot(self, victim, meanwhile=lambda: None):
        self.homes[victim].power_off()
        meanwhile()
        self.homes[victim].boot()
        return "machine", [victim]

    def reboot_loses_the_checkpoints(self, victim):
        directory = self.homes[victim].state / "gradfold-checkpoints"
        return self.reboot(victim, lambda: shutil.rmtree(directory))

    def reboot_outlasts_the_grace(self, victim):
        (spare,) = set(self.homes) - set(self.members())
        return self.reboot(victim, lambda: self.wait(lambda: spare in self.members(), "the spare"))

    def one_rank_hangs(self, victim):
        (self.held / f"hang.{victim}").touch()
        return "hang", [victim]

    def all_ranks_hang(self, _):
        return "hang", [self.one_rank_hangs(name)[1][0] for name in self.members()]

    def data_is_away(self, victim):
        def failures():
            return self.homes[victim].text("log").count("the file server does not answer. All")

        before, members = failures(), self.members()
        (self.held / "outage").touch()
        self.train_until(self.limit + 1)
        self.wait(lambda: failures() >= before + 3, "three failures, after which 0.10.0 gave up")
        (self.held / "outage").unlink()
        return "worker", members

    def terminal_closes(self, _):
        if self._terminals:
            os.close(self._terminals.popitem()[1])
        return None, []


FAULTS = {
    Night.worker_is_killed: 5,
    Night.launcher_is_killed: 5,
    Night.reboot: 4,
    Night.reboot_loses_the_checkpoints: 3,
    Night.reboot_outlasts_the_grace: 2,
    Night.one_rank_hangs: 3,
    Night.all_ranks_hang: 2,
    Night.data_is_away: 2,
    Night.terminal_closes: 4,
}


@pytest.mark.exhaustive
@pytest.mark.timeout(7200)
def test_a_night_with_30_faults_changes_no_bit(tmp_path):
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.SystemRandom().randrange(10**6))
    print(f"GRADFOLD_TEST_SEED={seed}", flush=True)
    rng = random.Random(seed)
    faults = [fault for fault, count in FAULTS.items() for _ in range(count)]
    rng.shuffle(faults)
    total = FIRST_STEPS + STEPS_PER_FAULT * (len(faults) + 1)
    with (
        Network(tmp_path, machines=4, start_server=False) as network,
        contextlib.ExitStack() as stack,
    ):
        (network.held / "limit").write_text(str(total))
        spare = network.machines.pop()
        network.join(SCRIPT, str(total), options=["--job", "undisturbed"])
        network.finish()
        network.machines.append(spare)
        network.connect_machines(), network.list_all_hosts()
        night = Night(network, stack)
        expected = {tuple(line[1:]) for line in night.lines()}
        (network.held / "steps").write_text("")

        night.train_until(FIRST_STEPS)
        for name in night.homes:
            night.start(name, total)
        night.wait_at_limit()
        for number, fault in enumerate(faults, 1):
            night.wait(
                lambda: any(h.status().get("spares") for h in night.homes.values()), "a spare"
            )
            step, began = FIRST_STEPS + STEPS_PER_FAULT * (number - 1), time.monotonic()
            attempts, victim = {line[0] for line in night.lines()}, rng.choice(night.members())
            kind, hosts = fault(night, victim)
            night.train_until(step + STEPS_PER_FAULT)
            night.wait_at_limit(attempts if kind else ())
            assert {tuple(line[1:]) for line in night.lines()} <= expected

            for name in night.members():
                home = night.homes[name]
                night.wait(
                    lambda home=home: home.status().get("step", 0) >= night.limit, "a report"
                )
                rows = night.wait(home.status, "a report")["interruptions"]
                rows = [row for row in rows if row["step"] >= step]
                assert {row["kind"] for row in rows} == {kind} - {None}, (name, fault, rows)
                is_one = len(rows) == 1 and sorted(rows[0]["hosts"]) == sorted(hosts)
                is_outage = fault is Night.data_is_away and len(rows) >= 3
                assert is_one or is_outage or not kind, (name, fault, rows)
            print(number, fault.__name__, victim, f"{time.monotonic() - began:.0f} s", flush=True)

        night.train_until(total)
        homes = night.homes.values()
        night.wait(lambda: not any(home.crontab() or home.launchers() for home in homes), "the end")
        seen = {tuple(line[1:]) for line in night.lines()}
        assert seen <= expected and sum(int(step) == total - 1 for _, step, _ in seen) == 3
        assert (network.held / "messages").read_text().count("has finished") == 1
