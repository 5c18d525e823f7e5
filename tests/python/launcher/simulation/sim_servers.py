"""The keys of a server, and what _launcher/network/session.py and peers.py do with them."""

from gradfold._launcher.core import events
from gradfold._launcher.core.records import LEASE_SECONDS, Attempt, View


class Server:
    def __init__(self, world):
        self._world = world
        self.id = int(world.now * 1e6) * 10**9 + world.rng.randrange(10**9)  # the time of the start
        self.has_job = False
        self._version = self.id  # so versions rise even if the keys are lost
        self.view = View(Attempt(), [])  # a new object after each change
        self.readers = {}  # the sessions, as keys
        self._leases = {}  # a Machine and its end, by the id
        self._announcements = {}  # a choice and its end, by the launcher

    def put_lease(self, lease_id, machine):
        """None deletes the key."""
        before, _ = self._leases.pop(lease_id, (None, 0))
        if machine:
            self._leases[lease_id] = machine, self._world.now + LEASE_SECONDS
        if machine is not before:
            self._change(self.view.attempt, self.view.version)

    def put_attempt(self, action, address):
        if action.version == self.view.version:
            self._world.checks.on_attempt(action.attempt, self.view, address)
            self._change(action.attempt, self.next_version())

    def next_version(self):
        self._version += 1
        return self._version

    def expire(self):
        for lease_id, (_, end) in list(self._leases.items()):
            if end < self._world.now:
                self.put_lease(lease_id, None)

    def announce(self, launcher, choice, address):
        now = self._world.now
        self.has_job = True
        self._announcements[launcher] = choice, now + LEASE_SECONDS
        choices = [choice for choice, end in self._announcements.values() if end > now]
        return events.Server(address, self.id, len(choices), choices.count(self.id))

    def _change(self, attempt, version):
        self.view = View(attempt, [self._leases[key][0] for key in sorted(self._leases)], version)
        for session in self.readers:
            session.wake()


class Session:
    def __init__(self, launcher, action):
        self._launcher, self._world = launcher, launcher.world
        self._number, self.address = action.connection, action.server.address
        self._lease_id = f"{self._world.rng.getrandbits(64):016x}"
        self._is_open = self._is_left = self._is_awake = False
        self._machine = self._attempt = self._seen = None
        self._answer_time = self._world.now  # of the last answer, or of the last timeout
        self._delivery_time = 0.0
        self.wake()

    def publish(self, action):
        self._machine = action.machine
        self.wake()

    def write_attempt(self, action):
        self._attempt = action
        self.wake()

    def disconnect(self):
        self._is_left = True
        self._world.checks.on_absence(self._launcher)
        if server := self._world.server_at(self.address, self._launcher.host.name):
            server.readers.pop(self, None)
            if self._attempt and self._attempt.attempt.has_ended:
                server.put_attempt(self._attempt, self.address)
            server.put_lease(self._lease_id, None)

    def wake(self):
        if not self._is_awake:
            self._is_awake = True
            self._world.after(self._world.latency(), self._wake_up)

    def _wake_up(self):
        self._is_awake = False
        self.exchange()

    def exchange(self):
        """Writes and reads the keys. Is called at least once a second."""
        world, number = self._world, self._number
        if self._is_left or not self._launcher.is_alive:
            return
        server = world.server_at(self.address, self._launcher.host.name)
        if server is None or (self._is_open and not server.has_job):
            world.checks.on_absence(self._launcher)
        if server is None:
            if world.now > self._answer_time + LEASE_SECONDS:
                self._answer_time, self._attempt, self._seen = world.now, None, None
                self._is_left = not self._is_open
                self._deliver(events.ServerSilent(number, "no answer"))
            return
        self._answer_time = world.now
        if not self._is_open:
            self._is_open = server.has_job = True
            self._deliver(events.Connected(number, self._lease_id, server.next_version()))
        if not server.has_job:
            self._deliver(events.JobLost(number))
            return
        server.expire()
        server.put_lease(self._lease_id, self._machine)
        if self._attempt:
            server.put_attempt(self._attempt, self.address)
            self._attempt = None
        server.readers[self] = None
        if self._seen is not server.view:
            self._seen = server.view
            self._deliver(events.KeysRead(number, server.view))

    def _deliver(self, event):
        world = self._world
        self._delivery_time = max(self._delivery_time + 1e-5, world.now + world.latency())
        world.after(self._delivery_time - world.now, self._launcher.post, event)


class Peers:
    """Each launcher knows the addresses of all others."""

    def __init__(self, launcher):
        self._launcher = launcher
        self._answers = {}  # a Server and its time, by the address

    def reachable(self):
        world, name = self._launcher.world, self._launcher.host.name
        for address, server in world.servers.items():
            if world.reaches(name, address):
                answer = server.announce(self._launcher, self._launcher.state.choice, address)
                self._answers[address] = answer, world.now
        return [one for one, time in self._answers.values() if world.now < time + LEASE_SECONDS]
