"""The ranks of a new group tell each other where they are, through the Store of PyTorch.

1. Each rank writes its host and its machine. A machine is what one torchrun has started. Without
   torchrun, each rank is a machine.
2. The first rank chooses the job and a random name for the group.
3. For the default group, the first rank deletes the parts and the notice of earlier attempts.
"""

import contextlib
import functools
import hashlib
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from _gradfold_startup import world
from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.deadline import POLL
from gradfold._client.job import Part
from gradfold._torch_utils.internals import Store
from gradfold._util import env
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

PREFIX = "c10d."  # prefix of the names of all parts
_CONNECT_SECONDS = 30.0
_NOTICE = "notice"  # the key that the dashboard shows
_default: dict[str, Any] = {}  # the job and the server of the default group


class Members(NamedTuple):
    """Lists have an entry for each rank of the group.

    Attributes:
        ranks: The numbers in the default group.
        machines: Equal for the ranks of one machine.
        is_colocated: All ranks and the servers are on one host, and share memory.
    """

    me: int
    ranks: list[int]
    hosts: list[str]
    machines: list[str]
    name: str
    job: str
    is_colocated: bool

    def subset(self, ranks: Sequence[int], suffix: str) -> "Members":
        """Returns the members of a child group. Takes ranks of this group, among them `me`."""
        return self._replace(
            me=ranks.index(self.me),
            ranks=[self.ranks[rank] for rank in ranks],
            hosts=[self.hosts[rank] for rank in ranks],
            machines=[self.machines[rank] for rank in ranks],
            name=f"{self.name}.{suffix}",
        )

    def workers(self) -> list[list[int]]:
        """The ranks of each worker of the server. Without a link to spare, each rank is one."""
        ranks: dict[int | str, list[int]] = {}
        is_alone = self.is_colocated and len(set(self.machines)) == 1
        for rank, machine in enumerate(self.machines):
            ranks.setdefault(rank if is_alone else machine, []).append(rank)
        return list(ranks.values())

    def describe(self, *ranks: int) -> str:
        """Names ranks of one machine."""
        return f"rank {' or '.join(str(self.ranks[r]) for r in ranks)} on {self.hosts[ranks[0]]}"

    def show(self, text: str | None, if_version: int | None = None) -> None:
        """Sets or removes the text that the dashboard shows for the job."""
        if text:
            self.client().create_keys(self.job, timeout=CALL_SECONDS)
        self.client().put(
            self.job,
            _NOTICE,
            text.encode() if text else None,
            exact=not text,
            if_version=if_version,
            timeout=CALL_SECONDS,
        )

    def client(self) -> Client:
        return client_of(os.environ.get(env.SERVER))


def rendezvous(
    store: Store, me: int, ranks: Sequence[int], is_default: bool, seconds: float
) -> Members:
    """Waits for all ranks of the group. Raises Failure after `seconds`."""
    # The store may have the keys of an earlier attempt, or of an earlier group with the same name.
    attempt = os.environ.get(env.ATTEMPT_ID) or os.environ.get("TORCHELASTIC_RESTART_COUNT")
    prefix = f"gradfold/{attempt}/{store.add(f'gradfold/{attempt}/count/{me}', 1)}/"
    host, node = socket.gethostname(), os.environ.get("GROUP_RANK")
    store.set(
        f"{prefix}{me}", json.dumps([host, f"{host}/{node}" if node else str(me), _network_id()])
    )
    call = "the creation of a process group"
    if is_default and (place := world.place()) and len(ranks) > place.world_size:
        call += (
            f". The script asks for {len(ranks)} ranks, but `gradfold run` has started "
            f"{place.world_size}: use WORLD_SIZE, or change --nproc-per-node or --nnodes"
        )
    wait = Wait(f"rank {ranks[me]} on {host}", call, seconds, threading.Event())

    def missing() -> str:
        absent = [rank for i, rank in enumerate(ranks) if not store.check([f"{prefix}{i}"])]
        return "rank " + ", ".join(map(str, absent or ranks[:1]))

    def get(key: int | str) -> Any:
        pause = POLL / 4
        while not store.check([f"{prefix}{key}"]):
            wait.tick(missing)
            time.sleep(pause := min(1.2 * pause, TICK))
        return json.loads(store.get(f"{prefix}{key}"))

    if me == 0:
        hosts, machines, networks = zip(*map(get, range(len(ranks))))
        is_one_host = len(set(hosts)) == len(set(networks)) == 1
        try:
            store.set(f"{prefix}all", json.dumps(_choose(hosts, machines, is_one_host, is_default)))
        except (errors.Error, OSError, ValueError) as error:
            store.set(f"{prefix}all", json.dumps({"error": str(error)}))
            raise
    chosen = get("all")
    if "error" in chosen:
        raise Failure(f"rank {ranks[0]} cannot create the process group: {chosen['error']}")
    if is_default:
        _default.update(job=chosen["job"])
        world.note_group(len(ranks), len(set(chosen["machines"])))
    return Members(me, list(ranks), **chosen)


def _choose(
    hosts: Sequence[str], machines: Sequence[str], is_one_host: bool, is_default: bool
) -> dict[str, Any]:
    attempt = _attempt_tag(os.getpid())
    name = attempt + secrets.token_hex(4)
    run = os.environ.get("TORCHELASTIC_RUN_ID", "none")  # stays the same after a restart
    job = os.environ.get(env.JOB) or (f"torch-{name}" if run == "none" else run)
    if _default and not is_default:
        job = _default["job"]
    if not os.environ.get(env.SERVER):
        raise ValueError(
            "cannot determine the server of the backend. Set GRADFOLD_SERVER to the address of a "
            "gradfoldd, the same on all machines, or start the script with `gradfold run`"
        )
    client = client_of(os.environ[env.SERVER])
    if is_default:
        _delete_earlier_parts(client, job, attempt)
        with contextlib.suppress(errors.NotFound):
            client.put(job, _NOTICE, None, exact=True)
    return {
        "hosts": hosts,
        "machines": machines,
        "name": name,
        "job": job,
        "is_colocated": is_one_host and client.ping().shared_memory,
    }


def client_of(address: str | None) -> Client:
    """All groups of a process share a connection for their keys."""
    return _client(address, os.getpid())


@functools.cache
def _client(address: str | None, _process: int) -> Client:
    return Client(address, connect_timeout=_CONNECT_SECONDS)


def _delete_earlier_parts(main: Client, job: str, attempt: str) -> None:
    """Many requests are in flight together, because the servers may be far away."""

    def delete(client: Client, part: Part) -> None:
        with contextlib.suppress(errors.NotFound):
            client.delete_job(part, CALL_SECONDS)

    with contextlib.ExitStack() as stack:
        places = [(main, number) for number in range(main.ping().servers)]
        for entry in json.loads(os.environ.get(env.SHARD_SERVERS) or "[]"):
            client = Client(
                entry["address"], token=entry["token"], connect_timeout=_CONNECT_SECONDS
            )
            places.append((stack.enter_context(client), 0))
        pool = stack.enter_context(ThreadPoolExecutor(16))
        for client, number in places:
            with contextlib.suppress(errors.NotFound):
                parts = [
                    Part(job, name, number)
                    for name in client.parts(Part(job, "", number), CALL_SECONDS)
                    if name.startswith(PREFIX) and not name.startswith(PREFIX + attempt)
                ]
                list(pool.map(functools.partial(delete, client), parts))


@functools.cache
def _attempt_tag(_process: int) -> str:
    """Begins the names of groups. An attempt can have several default backends at a time."""
    attempt = os.environ.get(env.ATTEMPT_ID) or secrets.token_hex()
    return prefix_of_attempt(attempt).removeprefix(PREFIX)


def prefix_of_attempt(attempt_id: str) -> str:
    """Parts whose names begin so stay during this attempt, and the next one deletes them."""
    return PREFIX + hashlib.sha256(attempt_id.encode()).hexdigest()[:8]


def _network_id() -> str:
    """Differs between machines or containers that have the same host name."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text() + os.readlink(
            "/proc/self/ns/net"
        )
    except OSError:
        return ""
