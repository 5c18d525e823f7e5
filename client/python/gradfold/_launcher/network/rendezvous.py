"""The members of an attempt exchange records at the coordinator, before their workers start."""

import math
import threading
from dataclasses import dataclass
from typing import TypeVar

from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._launcher.core.records import Attempt
from gradfold._launcher.errors import AttemptAborted
from gradfold._launcher.network import session
from gradfold._util import records

Record = TypeVar("Record")

_POLL_SECONDS = 0.5


@dataclass(frozen=True)
class Rendezvous:
    """The exchange of records between the launchers of one attempt.

    A wait has no timeout. The supervisor ends it by `stop` if the attempt cannot continue.

    Attributes:
        rank: Of this machine.
    """

    client: Client
    job: str
    attempt: Attempt
    rank: int
    stop: threading.Event

    def raise_if_aborted(self) -> None:
        if self.stop.is_set():
            raise AttemptAborted

    def all_gather(self, name: str, record: Record) -> list[Record]:
        """Returns a dataclass from each member, by rank. Raises AttemptAborted."""
        prefix, version = f"{job_keys.attempt_prefix(self.attempt.id)}{name}/", None
        keys = [f"{prefix}{rank}" for rank in range(len(self.attempt.members))]
        self.client.put(self.job, keys[self.rank], records.encode(record), timeout=math.inf)
        while True:
            version, entries = self.client.read(
                self.job, prefix, after_version=version, wait=_POLL_SECONDS, timeout=math.inf
            )
            if all(key in entries for key in keys):
                return [session.decode(type(record), entries[key][1]) for key in keys]
            self.raise_if_aborted()

    def delete_earlier_keys(self) -> None:
        client, job = self.client, self.job
        _, keys = client.read(job, job_keys.ATTEMPTS, values=False, timeout=math.inf)
        _, entries = client.read(job, session.ATTEMPT, exact=True, timeout=math.inf)
        newest = session.decode(Attempt, entries.get(session.ATTEMPT, (0, None))[1])
        if newest.id == self.attempt.id:  # else some keys may be of a newer attempt
            for attempt_id in {key.split("/")[1] for key in keys} - {self.attempt.id}:
                client.put(job, job_keys.attempt_prefix(attempt_id), None, timeout=math.inf)
