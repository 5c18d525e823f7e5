"""Machines, cables and a clock. All chance comes from one seed, and nothing takes real time."""

import heapq
import itertools
import random

from sim_checks import Checks
from sim_launcher import Host, Launcher
from sim_servers import Server
from sim_training import Script

from gradfold._monitoring.history import CauseKind

DEDICATED = "server"  # the host of --server
EPOCH = 1.7e9


class World:
    """A host's name is also the address of the server on it.

    Args:
        has_peers: Each launcher has a server, and there is no dedicated one.
    """

    def __init__(self, seed=0, has_peers=False, script=None):
        self.rng, self.has_peers, self.script = random.Random(seed), has_peers, script or Script()
        self.now = EPOCH
        self.hosts, self.launchers, self.trainings = {}, [], {}
        self.servers = {} if has_peers else {DEDICATED: Server(self)}
        self.cut_cables = set()  # pairs of hosts, in both orders
        self.checks = Checks(self)
        self.outage_until = 0.0  # each step fails, because the data cannot be read
        self.notifications = []
        self.log = []  # the time, a host, and a text
        self._queue, self._order = [], itertools.count()

    # -- Time -------------------------------------------------------------------------------------

    def after(self, seconds, function, *arguments):
        heapq.heappush(self._queue, (self.now + seconds, next(self._order), function, arguments))

    def latency(self):
        """Of a message, or of a thread. A few are slow."""
        chance = self.rng.random()
        return 0.05 * chance if chance < 0.97 else 0.8 * self.rng.random()

    def run(self, seconds, until=lambda: False):
        """Returns whether the condition has become true."""
        end = self.now + seconds
        while not until():
            if not self._queue or self._queue[0][0] > end:
                self.now = end
                return False
            self.now, _, function, arguments = heapq.heappop(self._queue)
            function(*arguments)
        return True

    def note(self, host, text):
        self.log.append((self.now, host, text))

    def story(self):
        return "\n".join(f"{time - EPOCH:8.2f} {host:8} {text}" for time, host, text in self.log)

    # -- Machines ---------------------------------------------------------------------------------

    def launch(self, name, nodes, **options):
        """Gives the command on a host. See Launcher."""
        host = self.hosts.setdefault(name, Host(name))
        self.note(name, f"* gradfold run {options or ''}")
        self.launchers.append(Launcher(self, host, nodes, **options))
        return self.launchers[-1]

    @property
    def living(self):
        return [launcher for launcher in self.launchers if launcher.is_alive]

    def reaches(self, first, second):
        return (first, second) not in self.cut_cables

    def server_at(self, address, seen_from):
        return self.servers.get(address) if self.reaches(seen_from, address) else None

    def cut(self, name, others=None):
        """Cuts a host off from some others, or from all. Returns the function that undoes that."""
        others = {*self.hosts, DEDICATED} if others is None else set(others)
        cables = {pair for other in others - {name} for pair in ((name, other), (other, name))}
        self.note(name, f"* is cut off from {sorted(others - {name})}")
        self.cut_cables |= cables
        self.checks.cuts |= dict.fromkeys(cables, float("inf"))

        def reconnect():
            self.note(name, "* has its cables again")
            self.cut_cables -= cables
            self.checks.cuts |= dict.fromkeys(cables, self.now)

        return reconnect

    def stop_server(self, address, comes_back_empty):
        """Returns the function that starts it again."""
        self.note(address, f"* the server stops{', and loses its keys' * comes_back_empty}")
        server = self.servers.pop(address)
        self.checks.faults.add((CauseKind.EMPTY_SERVER if comes_back_empty else "pause", None))
        owner = next((one for one in self.living if one.host.name == address), None)

        def start():
            if owner is None or owner.is_alive:
                self.note(address, "* the server starts")
                self.servers[address] = Server(self) if comes_back_empty else server

        return start
