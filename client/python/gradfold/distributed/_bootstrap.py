"""The ranks of a new group tell each other where they are, through the Store of PyTorch.

1. The first rank publishes a random prefix for the keys. Under that prefix, each rank writes its
   host and its machine. The ranks of a machine share a kernel, a network namespace, /tmp and, if
   there is one, a torchrun.
2. The first rank chooses the job and a random name for the group. For a default group on the server
   of $GRADFOLD_SERVER, it deletes what the job has left there before a restart.
3. Without that variable, each machine starts a private server, and all ranks connect to each. A
   subgroup uses the servers of the default group.

What can go wrong:
1. torchrun keeps its store after a restart, and its restart counts differ between machines. So a
   rank uses a prefix only after the first rank has echoed that rank's random nonce under it.
2. and 3. A rank that fails writes its error to the store, and all others raise that error.
"""

import contextlib
import enum
import functools
import hashlib
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from gradfold import errors
from gradfold._client import environment
from gradfold._client.client import Client
from gradfold._client.job import Part
from gradfold._torch_utils.internals import Store
from gradfold._util import env
from gradfold.distributed._private_servers import Offer, PrivateServer, PrivateServers
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

PREFIX = "c10d."  # prefix of the names of all parts
_CONNECT_SECONDS = 30.0
_START_SECONDS = 120.0  # while the private servers start, nothing detects a dead rank
_NOTICE_PART, _NOTICE = "keys", "notice"  # the part and the key that the dashboard shows
_NOTICE_BYTES = 1024
_FIRST_PAUSE = 0.005  # seconds between the first two requests to the store
_LATEST_PREFIX = "gradfold/prefix"  # a key of the store


class GroupKind(enum.Enum):
    DEFAULT = enum.auto()  # of init_process_group()
    SUBGROUP = enum.auto()  # of new_group()
    SEPARATE = enum.auto()  # another world with its own ranks, as tools for RL create


class Topology(NamedTuple):
    """Lists have an entry for each rank of the group.

    Attributes:
        ranks: The numbers in the default group.
        machines: Equal for the ranks of one machine.
        is_colocated: All ranks and the servers are on one host, and share memory.
        servers: The private servers, or None with $GRADFOLD_SERVER.
        main: The private server of the first rank, which has the keys of the group.
    """

    me: int
    ranks: list[int]
    hosts: list[str]
    machines: list[str]
    name: str
    job: str
    is_colocated: bool
    servers: PrivateServers | None = None
    main: PrivateServer | None = None

    def subset(self, ranks: Sequence[int], suffix: str) -> Topology:
        """Returns the topology of a child group. Takes ranks of this group, among them `me`."""
        return self._replace(
            me=ranks.index(self.me),
            ranks=[self.ranks[rank] for rank in ranks],
            hosts=[self.hosts[rank] for rank in ranks],
            machines=[self.machines[rank] for rank in ranks],
            name=f"{self.name}.{suffix}",
        )

    def workers(self) -> list[list[int]]:
        """The ranks of each worker of the server. If colocated, each rank is a worker."""
        ranks: dict[int | str, list[int]] = {}
        is_alone = self.is_colocated and len(set(self.machines)) == 1
        for rank, machine in enumerate(self.machines):
            ranks.setdefault(rank if is_alone else machine, []).append(rank)
        return list(ranks.values())

    def describe(self, *ranks: int) -> str:
        """Names ranks of one machine."""
        return f"rank {' or '.join(str(self.ranks[r]) for r in ranks)} on {self.hosts[ranks[0]]}"

    def show(self, text: str | None, if_absent: bool = False) -> None:
        """Sets or removes the text that the dashboard shows for the job."""
        client, part = self.client(), Part(self.job, _NOTICE_PART)
        if text is not None:
            client.create_job(part, [], 1, durability="memory", internal=True, timeout=CALL_SECONDS)
            text = text.encode()[:_NOTICE_BYTES].decode(errors="ignore")
        client._put(part, _NOTICE, text, if_absent=if_absent, timeout=CALL_SECONDS)

    def client(self) -> Client:
        return self.main.client if self.main else _named_client()


class _Hello(NamedTuple):
    """What each rank tells the first one."""

    host: str
    machine: str
    network: str
    nonce: str
    has_named_server: bool


class _Exchange:
    """The keys of one rendezvous in the store, with values in JSON."""

    def __init__(self, store: Store, me: int, ranks: Sequence[int], seconds: float) -> None:
        self._store, self._me, self._ranks = store, me, ranks
        self._prefix = f"gradfold/{secrets.token_hex(8)}/"
        who = f"rank {ranks[me]} on {socket.gethostname()}"
        self._wait = Wait(who, "the creation of a process group", seconds, threading.Event())
        self.find_death: Callable[[], str | None] = lambda: None

    def invite(self, hello: _Hello) -> list[_Hello]:
        """Publishes the prefix, on the first rank. Returns the hellos of all ranks."""
        self.put("hello", hello)
        self._store.set(_LATEST_PREFIX, self._prefix)
        hellos = [_Hello(*self.get("hello", rank)) for rank in range(len(self._ranks))]
        self.put("nonces", [hello.nonce for hello in hellos])
        return hellos

    def join(self, hello: _Hello) -> None:
        """On the other ranks, answers each prefix until one has the echo of the nonce."""

        def is_echoed() -> bool:
            latest = self._prefix
            if self._store.check([_LATEST_PREFIX]):
                latest = self._store.get(_LATEST_PREFIX).decode()
            if self._has("nonces/0") and hello.nonce in self._read("nonces/0"):
                return True
            if latest != self._prefix:
                self._prefix = latest
                self.put("hello", hello)
            return False

        self._wait_until(is_echoed, 0)

    def limit_wait(self, seconds: float) -> None:
        self._wait.seconds = min(self._wait.seconds, seconds)
        self._wait.progress()

    def put(self, key: str, value: object) -> None:
        self._store.set(f"{self._prefix}{key}/{self._me}", json.dumps(value))

    def get(self, key: str, rank: int) -> Any:
        """Waits for the value of a rank of the group. Raises Failure."""

        def has_arrived() -> bool:
            if self._has(f"{key}/{rank}"):
                return True
            if self._has("error"):
                raise Failure(self._read("error"))
            return False

        self._wait_until(has_arrived, rank)
        return self._read(f"{key}/{rank}")

    def fail(self, reason: object) -> Failure:
        """Tells the other ranks, and returns the exception for this one."""
        message = f"{self._wait.who} cannot create the process group: {reason}"
        with contextlib.suppress(RuntimeError):  # the store may have ended with its rank
            self._store.set(f"{self._prefix}error", json.dumps(message))
        return Failure(message)

    def _has(self, key: str) -> bool:
        return self._store.check([self._prefix + key])

    def _read(self, key: str) -> Any:
        return json.loads(self._store.get(self._prefix + key))

    def _wait_until(self, condition: Callable[[], bool], awaited: int) -> None:
        def missing() -> str:
            absent = [rank for i, rank in enumerate(self._ranks) if not self._has(f"hello/{i}")]
            if not absent or not self._has("hello/0"):
                absent = [self._ranks[awaited]]
            return "rank " + ", ".join(map(str, absent))

        pause = _FIRST_PAUSE
        while not condition():
            if pause == TICK and (death := self.find_death()):
                raise self.fail(death)
            self._wait.tick(missing)
            time.sleep(pause := min(1.2 * pause, TICK))


def rendezvous(
    store: Store,
    me: int,
    ranks: Sequence[int],
    seconds: float,
    kind: GroupKind,
    world: Topology | None,
) -> Topology:
    """Waits for all ranks of the group. Raises Failure, at the latest after `seconds`.

    Args:
        world: For a subgroup, the topology of the default group, if that has this backend.
    """
    exchange = _Exchange(store, me, ranks, seconds)
    servers = world.servers if world else None
    if world and servers:
        machines = [world.machines[rank] for rank in ranks]
        exchange.find_death = functools.partial(servers.find_death, machines, ranks)
    hello = _Hello(
        socket.gethostname(),
        world.machines[ranks[me]] if world else _machine_id(),
        _network_id(),
        secrets.token_hex(8),
        has_named_server=not servers and bool(environment.text(env.SERVER)),
    )
    try:
        if me == 0:
            exchange.put("choice", _choose(exchange.invite(hello), kind, world))
        else:
            exchange.join(hello)
        topology = Topology(me, list(ranks), **exchange.get("choice", 0))
        if not (servers or hello.has_named_server):
            servers = _start_private_servers(exchange, topology)
    except (errors.Error, OSError, ValueError) as error:
        raise exchange.fail(error) from error
    main = servers.of_machine[topology.machines[0]] if servers else None
    return topology._replace(servers=servers, main=main)


def _choose(hellos: list[_Hello], kind: GroupKind, world: Topology | None) -> dict[str, Any]:
    """Chooses the job. Returns the fields of `Topology` that are equal on all ranks."""
    without_server = [hello.host for hello in hellos if not hello.has_named_server]
    if 0 < len(without_server) < len(hellos):
        raise ValueError(
            f"{env.SERVER} is set for some ranks, but not on {without_server[0]}. Set it on all "
            "machines, or on none"
        )
    name = _process_tag(os.getpid()) + secrets.token_hex(4)
    is_colocated = len({(hello.host, hello.network) for hello in hellos}) == 1
    job = "torch"
    if not without_server:
        run = os.environ.get("TORCHELASTIC_RUN_ID", "none")  # stays the same after a restart
        job = environment.text(env.JOB) or (f"torch-{name}" if run == "none" else run)
        is_colocated = is_colocated and _named_client().ping().shared_memory
        if kind is GroupKind.DEFAULT:
            _delete_earlier_parts(_named_client(), job)
    return {
        "hosts": [hello.host for hello in hellos],
        "machines": [hello.machine for hello in hellos],
        "name": name,
        "job": world.job if world else job,
        "is_colocated": is_colocated,
    }


def _start_private_servers(exchange: _Exchange, topology: Topology) -> PrivateServers:
    """Starts a private server on each machine, and connects to all of them."""
    first_ranks = [topology.machines.index(machine) for machine in dict.fromkeys(topology.machines)]
    own_first_rank = topology.machines.index(topology.machines[topology.me])
    servers = PrivateServers(topology.ranks[topology.me])
    exchange.find_death = functools.partial(servers.find_death, topology.machines, topology.ranks)
    exchange.limit_wait(_START_SECONDS)
    try:
        if topology.me == own_first_rank:
            exchange.put("offer", servers.start(topology.job, needs_tcp=len(first_ranks) > 1))
        for rank in first_ranks:
            offer = Offer(*exchange.get("offer", rank))
            servers.connect(
                topology.machines[rank], topology.hosts[rank], offer, rank == own_first_rank
            )
        exchange.put("connected", True)
        for rank in range(len(topology.ranks)):
            exchange.get("connected", rank)
        if topology.me == own_first_rank:
            exchange.put("offer", None)  # whoever reaches the store later gets no token
        exchange.put("done", True)
        if topology.me == 0:  # the store may be in this process, which may end at once
            for rank in range(len(topology.ranks)):
                exchange.get("done", rank)
    except BaseException:
        servers.close(has_died=True)
        raise
    return servers


def _named_client() -> Client:
    """All groups of a process share a connection to the server of $GRADFOLD_SERVER."""
    return _client(environment.text(env.SERVER), os.getpid())


@functools.cache
def _client(address: str | None, _process: int) -> Client:
    return Client(address, connect_timeout=_CONNECT_SECONDS)


def _delete_earlier_parts(client: Client, job: str) -> None:
    """Many requests are in flight together, because the servers may be far away."""

    def delete(part: Part) -> None:
        with contextlib.suppress(errors.NotFound):
            client.delete_job(part, CALL_SECONDS)

    own_prefix = PREFIX + _process_tag(os.getpid())
    with ThreadPoolExecutor(16) as pool:
        for number in range(client.ping().servers):
            with contextlib.suppress(errors.NotFound):
                parts = [
                    Part(job, name, number)
                    for name in client.parts(Part(job, "", number), CALL_SECONDS)
                    if name.startswith(PREFIX) and not name.startswith(own_prefix)
                ]
                list(pool.map(delete, parts))
    # InvalidArgument means that the part is durable. Such a part cannot have a notice.
    with contextlib.suppress(errors.NotFound, errors.InvalidArgument):
        client._put(Part(job, _NOTICE_PART), _NOTICE, None)


@functools.cache
def _process_tag(_process: int) -> str:
    """The prefix of group names. A process can have several default backends at a time."""
    return secrets.token_hex(4)


def _machine_id() -> str:
    tmp = os.stat("/tmp")
    facts = socket.gethostname(), _network_id(), tmp.st_dev, tmp.st_ino, os.getuid()
    return hashlib.sha256(repr((facts, os.environ.get("GROUP_RANK"))).encode()).hexdigest()[:16]


def _network_id() -> str:
    """Differs between machines or containers that have the same host name."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text() + os.readlink(
            "/proc/self/ns/net"
        )
    except OSError:
        return ""
