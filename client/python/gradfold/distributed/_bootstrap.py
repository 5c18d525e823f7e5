"""The ranks of a new group tell each other where they are, through the Store of PyTorch.

1. Each rank writes its host and its machine. A machine is what one torchrun has started. Without
   torchrun, each rank is a machine.
2. The first rank chooses the job and a random name for the group. If no server is given and all
   ranks are on its host, it starts a local server.
3. For the default group, the first rank deletes the parts and the notice of earlier attempts.
"""

import contextlib
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from gradfold import errors
from gradfold._client import env
from gradfold._client.client import Client
from gradfold._client.deadline import POLL
from gradfold._client.job import Part
from gradfold._client.local_server import choose_server
from gradfold._torch_utils.internals import Store
from gradfold.distributed._communicator import PREFIX
from gradfold.distributed._pipeline import Server
from gradfold.distributed._sharding import client_of, summing_servers
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

_NOTICE = "notice"  # the key that the dashboard shows
_default: dict[str, Any] = {}  # the job and the server of the default group


class Members(NamedTuple):
    """Lists have an entry for each rank of the group.

    Attributes:
        ranks: The numbers in the default group.
        machines: Equal for the ranks of one machine.
        is_colocated: All ranks and the servers are on one host, and share memory.
        server: None: that of the environment.
    """

    me: int
    ranks: list[int]
    hosts: list[str]
    machines: list[str]
    name: str
    job: str
    server: str | None
    is_colocated: bool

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
        return client_of(self.server or os.environ.get(env.SERVER))


def rendezvous(
    store: Store, me: int, ranks: Sequence[int], is_default: bool, seconds: float
) -> Members:
    """Waits for all ranks of the group. Raises Failure after `seconds`."""
    # The store may have the keys of an earlier attempt, or of an earlier group with the same name.
    attempt = os.environ.get(env.ATTEMPT_ID) or os.environ.get("TORCHELASTIC_RESTART_COUNT")
    prefix = f"gradfold/{attempt}/{store.add(f'gradfold/{attempt}/count/{me}', 1)}/"
    host, node = socket.gethostname(), os.environ.get("GROUP_RANK")
    store.set(f"{prefix}{me}", json.dumps([host, f"{host}/{node}" if node else str(me)]))
    wait = Wait(
        f"rank {ranks[me]} on {host}", "the creation of a process group", seconds, threading.Event()
    )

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
        hosts, machines = zip(*map(get, range(len(ranks))))
        try:
            store.set(f"{prefix}all", json.dumps(_choose(hosts, machines, is_default)))
        except (errors.Error, OSError, ValueError) as error:
            store.set(f"{prefix}all", json.dumps({"error": str(error)}))
            raise
    chosen = get("all")
    if "error" in chosen:
        raise Failure(f"rank {ranks[0]} cannot create the process group: {chosen['error']}")
    if is_default:
        _default.update(job=chosen["job"], server=chosen["server"])
    return Members(me, list(ranks), **chosen)


def _choose(hosts: Sequence[str], machines: Sequence[str], is_default: bool) -> dict[str, Any]:
    name = secrets.token_hex(6)
    run = os.environ.get("TORCHELASTIC_RUN_ID", "none")  # stays the same after a restart
    job = os.environ.get(env.JOB) or (f"torch-{name}" if run == "none" else run)
    server = None
    if _default and not is_default:
        job, server = _default["job"], _default["server"]
    elif not os.environ.get(env.SERVER):
        if len(set(hosts)) > 1:
            raise ValueError(
                "cannot determine the server: this script runs on several machines. "
                "Set GRADFOLD_SERVER to the same address on all of them"
            )
        server = choose_server(job)
    client = client_of(server or os.environ.get(env.SERVER))
    if is_default:
        for shard_server in {Server(client), *summing_servers(client)}:
            _delete_parts(shard_server, job)
        with contextlib.suppress(errors.NotFound):
            client.put(job, _NOTICE, None, exact=True)
    return {
        "hosts": hosts,
        "machines": machines,
        "name": name,
        "job": job,
        "server": server,
        "is_colocated": len(set(hosts)) == 1 and client.ping().shared_memory,
    }


def _delete_parts(server: Server, job: str) -> None:
    with contextlib.suppress(errors.NotFound):
        for part in server.client.parts(Part(job, "", server.number)):
            with contextlib.suppress(errors.NotFound):
                if part.startswith(PREFIX):
                    server.client.delete_job(Part(job, part, server.number))
