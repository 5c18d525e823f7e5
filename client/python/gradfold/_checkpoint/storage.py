"""The states of one loop of a torch.distributed program, on the server.

1. Each rank cuts its state into pieces, one for each tensor, and all ranks learn their hashes.
2. A piece that several ranks have is sent by the lowest of them, in its shared version. Its other
   pieces go into its own version, behind a record that tells where each piece is.
3. When all ranks have sent their versions, rank 0 puts the key of the loop. Only this makes the
   state count. Each start takes the key over when it opens it, and older starts can then no longer
   change it.
4. Rank 0 deletes all other versions. So the server has two states at most, and rank 0 reserves
   the memory for both.

The key `state/step` tells `gradfold run` how far the program is. The key `attempt/ID/fatal` tells
it that another start would be of no use.
"""

import collections
import contextlib
import hashlib
import json
import logging
import os
import secrets
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gradfold import errors
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.reservation import SMALL, Reservation, version_bytes
from gradfold._checkpoint.serialization import Pieces, checked, loading, pieces, size_of, unpack
from gradfold._checkpoint.server_parts import Parts
from gradfold._checkpoint.server_store import Store
from gradfold._client import env, job_keys
from gradfold._client.client import Client

logger = logging.getLogger(__name__)

_SECONDS = 300.0  # without progress until a transfer fails
_LOOPS, _STEP = "state/loop/", "state/step"
_TAKEN = "another start of the program has taken the job over"
_RECORD = {"identity": dict, "places": [{0: int, 1: int, 2: int}]}


class Entry(NamedTuple):
    """The value of the key of a loop."""

    step: int
    is_last: bool  # the loop has ended
    ranks: int
    first: int  # rank r has the own version first + 2r, and the shared version first + 2r + 1
    memory: int  # bytes that the versions need on the server


@loading()
def _entry(value: Any) -> Entry:
    return Entry(*checked(json.loads(value), {0: int, 1: bool, 2: int, 3: int, 4: int}))


def _names(data: Pieces) -> list[str]:
    """A name for each piece, which is equal on ranks with the same bytes, and unique in a state."""
    seen: dict[str, int] = collections.Counter()
    names = []
    for piece in data:
        digest = hashlib.sha256(piece.data).hexdigest()[:32]
        seen[digest] += 1
        names.append(f"{digest}.{seen[digest]}")
    return names


def _layout(tables: list[dict[str, int]]) -> dict[str, list[int]]:
    """Returns the place of each piece: its version, counted from the first one, its distance from
    the end of this version, and its size. tables: the names and sizes of the pieces of each rank"""
    holders = collections.Counter(name for table in tables for name in table)
    lengths: dict[int, int] = collections.Counter()
    places: dict[str, list[int]] = {}
    for rank, table in enumerate(tables):
        for name, size in reversed(table.items()):
            if name not in places:
                version = 2 * rank + (holders[name] > 1)
                lengths[version] += size
                places[name] = [version, lengths[version], size]
    return places


def _memory(places: dict[str, list[int]]) -> int:
    """The bytes that a state needs on the server, with room for its records."""
    lengths = {version: distance for version, distance, _ in places.values()}
    return sum(version_bytes(length + SMALL) for length in lengths.values())


class CheckpointStorage:
    """All ranks make the same calls. `entry` tells of the state that the server had at first.

    loop: the number of the loop in the program"""

    def __init__(self, ranks: Ranks, job: str, loop: int):
        self._ranks, self._job, self._key = ranks, job, f"{_LOOPS}{loop}"
        self._client = Client(connect_timeout=_SECONDS, call_timeout=_SECONDS)
        self._versions = Parts(job).saved(loop)
        self._store = Store(self._client, self._versions, _SECONDS)
        self._key_version = 0
        self._unanswered = b""  # the value of a put that may have happened nevertheless
        self._others: list[Entry] = []  # of the other loops; only rank 0 knows them
        value = ranks.gather(self._open() if ranks.rank == 0 else b"", bytes)[0]
        self.entry = _entry(value) if value else None

    def _open(self) -> bytes:
        self._client.create_keys(self._job)
        self._client.put(self._job, _STEP, b"0", if_version=0)
        while True:
            found = dict(self._client.read(self._job, _LOOPS)[1])
            version, value = found.pop(self._key, (0, b""))
            self._others = [_entry(other) for _, other in found.values() if other]
            if self._put(value or b"", version):
                return value or b""

    def _put(self, value: bytes, version: int) -> bool:
        self._unanswered = value
        version = self._client.put(self._job, self._key, value, if_version=version)
        self._key_version, self._unanswered = version or self._key_version, b""
        return bool(version)

    def refuse(self, why: str) -> None:
        """Makes `gradfold run` give up if the program fails in this start."""
        key = job_keys.fatal_error(os.environ[env.ATTEMPT_ID])
        self._try_to_lead(lambda: self._client.put(self._job, key, why.encode(errors="replace")))

    def close(self) -> None:
        self._client.close()

    def read(self, rank: int) -> tuple[dict[str, Any], Any]:
        """Returns the identity and the state that a rank has written."""
        assert self.entry
        first = self.entry.first
        versions: dict[int, Any] = {}

        def version(number: int) -> Any:
            if number not in versions:
                versions[number] = self._store.receive(first + number)
            if versions[number] is None:
                raise ValueError("the server has lost a part of its state")
            return versions[number]

        record = unpack(version(2 * rank), _RECORD)
        parts = [
            version(number)[len(version(number)) - distance :][:size]
            for number, distance, size in record["places"]
        ]
        if size_of(parts) > size_of(list(versions.values())):
            raise ValueError("gradfold.torch did not write its state")
        data = np.concatenate(parts)
        del parts
        versions.clear()
        return record["identity"], unpack(data)

    def write(self, step: int, is_last: bool, identity: dict[str, Any], data: Pieces) -> None:
        """Raises RankError on all ranks if it fails. The previous checkpoint then stays."""
        ranks, names = self._ranks, _names(data)
        first = secrets.randbits(48)
        found: list[Any] = ranks.gather(
            [first, dict(zip(names, (one.size for one in data)))], {0: int, 1: {str: int}}
        )
        places = _layout([table for _, table in found])
        entry = Entry(step, is_last, ranks.size, found[0][0], _memory(places))
        own = 2 * ranks.rank
        versions = {own: pieces({"identity": identity, "places": [places[name] for name in names]})}
        for name, piece in zip(names, data):
            if places[name][0] in (own, own + 1):
                versions.setdefault(places[name][0], []).append(piece)
        try:
            self._lead(lambda: self._prepare(entry))
            ranks.run_long(lambda: self._send(entry.first, versions))
        except RankError:
            self._try_to_lead(self._keep_newest)
            raise
        self._lead(lambda: self._commit(entry))

    def _lead(self, work: Callable[[], object]) -> None:
        """Only rank 0 works. Its exception becomes a RankError on all ranks."""
        self._ranks.run_long(work if self._ranks.rank == 0 else lambda: None)

    def _try_to_lead(self, work: Callable[[], object]) -> None:
        try:
            self._lead(work)
        except RankError as error:
            logger.debug("cannot clean up after a failure: %s", error)

    def _prepare(self, entry: Entry) -> None:
        self._keep_newest()  # an earlier start may have ended while it sent a state
        with contextlib.suppress(errors.ResourceExhausted):  # this state may fit nevertheless
            Reservation(self._client, Parts(self._job).reservation).require(
                2 * entry.memory + sum(other.memory for other in self._others)
            )

    def _send(self, first: int, versions: dict[int, Pieces]) -> None:
        for number, data in versions.items():
            self._store.send(first + number, data)
            if not self._store.is_complete(first + number):
                raise errors.NotFound("a part of the state was deleted while it was sent")

    def _commit(self, entry: Entry) -> None:
        if not self._put(json.dumps(entry).encode(), self._key_version):
            raise errors.Conflict(_TAKEN)
        steps = sum(one.step for one in (*self._others, entry))
        self._client.put(self._job, _STEP, b"%d" % steps)
        self._keep_newest()

    def _keep_newest(self) -> None:
        """Deletes the versions that the key does not name."""
        numbers = self._versions.numbers(self._client)
        found = self._client.read(self._job, self._key, exact=True)[1]
        version, value = found.get(self._key, (0, None))
        if value and value == self._unanswered:
            self._key_version, self._unanswered = version, b""
        if version != self._key_version:
            raise errors.Conflict(_TAKEN)
        newest = _entry(value) if value else Entry(0, False, 0, 0, 0)
        for number in numbers:
            if not 0 <= number - newest.first < 2 * newest.ranks:
                self._versions.delete(self._client, number)
