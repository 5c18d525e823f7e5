"""Where init_process_group() meets the other ranks under `gradfold run`.

A group meets in a Store on the server if it has the launcher's address or the launcher's size. The
script may compute the ranks itself, as with mp.spawn(). All other groups meet as they would under
torchrun, in a TCPStore of their rank 0. So do all groups with --backend native: the threads of NCCL
use their store at any time, also while Python ends, and must not need Python for that.
"""

import contextlib
import logging
import os
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import parse_qsl, urlparse

import torch.distributed as dist

from _gradfold_startup import patches, world
from gradfold._client.client import Client
from gradfold._client.deadline import FIRST_REPORT
from gradfold._client.job_keys import attempt_prefix
from gradfold._torch_utils import internals
from gradfold._util import env
from gradfold.distributed._store import Store

logger = logging.getLogger(__name__)

_OWN_WAIT = (
    "the script's own TCPStore at {} still waits for other ranks. Rank 0 must open it, and all "
    "machines must reach it there, best at MASTER_ADDR:MASTER_PORT. init_process_group() without "
    "a store and an address needs no open port"
)
_NATIVE_WAIT = (
    "the TCPStore at {} still waits for other ranks. With --backend native, all ranks must reach "
    "that port, as under torchrun"
)


def serve_workers() -> None:
    """From now on, env:// and tcp:// lead to the server."""
    for scheme in ("env", "tcp"):
        internals.wrap_rendezvous_handler(scheme, _meet)


def _meet(original: Callable[..., Iterator[object]], url: str, **options: Any) -> Iterator[object]:
    parts, place = urlparse(url), world.place()
    given = dict(parse_qsl(parts.query))
    rank = int(given.get("rank") or os.environ.get("RANK", "-1"))
    size = int(given.get("world_size") or os.environ.get("WORLD_SIZE", "-1"))
    address = parts.netloc or f"{os.environ.get('MASTER_ADDR')}:{os.environ.get('MASTER_PORT')}"
    if place is None or not 0 <= rank < size or not _is_of_launcher(place, address, size):
        yield from original(url, **options)
        return
    timeout = options.get("timeout") or dist.default_pg_timeout
    client = Client(connect_timeout=timeout.total_seconds(), shared_memory=False)

    def store_at(prefix: str) -> Store:
        attempt = attempt_prefix(os.environ[env.ATTEMPT_ID])
        store = Store(client, os.environ[env.JOB], f"{attempt}{prefix}/")
        store.set_timeout(timeout)
        return store

    # A later group must not find the keys of an earlier one, even if other processes create it.
    number = store_at(f"worker{place.rank}").add(f"{rank} of {size}", 1)
    if size == 1:
        yield store_at(f"worker{place.rank}/{number}"), rank, size
        return
    store = store_at(f"{size}/{number}")
    _claim(store, rank, size, place)
    world.note_meeting(size)
    yield store, rank, size


def _is_of_launcher(place: world.WorldPosition, address: str, size: int) -> bool:
    if address == f"{place.master_addr}:{place.master_port}":
        return True
    return size == place.world_size and not world.is_child_of_rank()


def _claim(store: Store, rank: int, size: int, place: world.WorldPosition) -> None:
    """Raises RuntimeError if a process of another worker has this rank."""
    me = f"worker {place.rank} on {socket.gethostname()}"
    owner = store.compare_set(f"gradfold/owner/{rank}", "", me).decode()
    if owner != me:
        raise RuntimeError(
            f"cannot join the process group as rank {rank} of {size}: {owner} has this rank, too. "
            "Call init_process_group() without a rank and a world size. A script that spawns its "
            "own processes needs --nproc-per-node 1, and must compute their ranks from RANK and "
            "WORLD_SIZE"
        )


def explain_waits(is_native: bool) -> None:
    """From now on, a TCPStore says why it waits."""

    def init(store: object, *args: object, **kwargs: object) -> None:
        address = {**dict(zip(("host_name", "port"), args)), **kwargs}
        where = f"{address.get('host_name')}:{address.get('port')}"
        with _warning_if_slow((_NATIVE_WAIT if is_native else _OWN_WAIT).format(where)):
            original(store, *args, **kwargs)

    original = patches.wrap(internals.TCPStore, "__init__", init)


@contextlib.contextmanager
def _warning_if_slow(text: str) -> Iterator[None]:
    timer = threading.Timer(FIRST_REPORT, logger.warning, [text])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
