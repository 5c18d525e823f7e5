"""This launcher's keys at one coordinator. One thread keeps its lease, and one reads all keys.

The keys of the launchers, beside those of `job_keys`:

    run/arrival         its versions number the machines in the order of arrival
    run/now/attempt     the newest `Attempt`
    run/now/lease/ID    a `Machine`, for as long as its launcher renews the lease
    run/reports/        the progress of each machine, see `publisher`
    run/peers/          the launchers that reach this server, see `peers`

The thread of the lease waits neither for the supervisor nor for a disk. An attempt is written by a
thread of its own, because a dedicated server answers only when its disk has the key.
"""

import contextlib
import functools
import logging
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

from gradfold import errors
from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._launcher import threads
from gradfold._launcher.core import events
from gradfold._launcher.core.records import LEASE_SECONDS, Attempt, Machine, View
from gradfold._launcher.errors import LaunchError
from gradfold._util import env, records

logger = logging.getLogger(__name__)

ARRIVAL = "run/arrival"
ATTEMPT = "run/now/attempt"
LEASES = "run/now/lease/"
_NOW = "run/now/"
_RENEWAL_SECONDS = LEASE_SECONDS / 5
_PAUSE_SECONDS = 0.02  # pause between two requests of a thread
_DEPARTURE_SECONDS = 1.0  # the timeout of each request after Disconnect
_STRANGER_SECONDS = 1.0  # pause between two handshakes with a server that has a different secret
_NO_ANSWER = (
    errors.DeadlineExceeded,
    errors.Unavailable,
    errors.Unreachable,
    errors.ResourceExhausted,
)

Record = TypeVar("Record")


def silence_of(error: Exception, has_peers: bool) -> str | None:
    """Returns why the coordinator does not answer, or None if the error is of a different kind.

    Args:
        has_peers: The coordinator is the server of a launcher. The token for such a server never
            ends, so a refusal means that another server has taken its address.
    """
    if has_peers and isinstance(error, errors.Unauthenticated):
        return (
            "a server with a different secret answers there. If that machine has lost its disk, "
            f"end its command, and run the line with this job's {env.JOIN} there"
        )
    return str(error) if isinstance(error, _NO_ANSWER) else None


def decode(kind: type[Record], value: bytes | None) -> Record:
    try:
        return records.decode(kind, value or b"{}")
    except ValueError:
        raise LaunchError(
            "cannot read the keys of the job: a different version of gradfold has written them. "
            "Use one version on all machines, or a different --job"
        ) from None


class Session:
    """Performs Connect and the following actions up to Disconnect. No method blocks but wait().

    Args:
        number: Of the connection.
        connect: Returns a client, or raises errors.Error.
        has_peers: The coordinator is the server of a launcher, and not a dedicated one.
    """

    def __init__(
        self,
        post: threads.Post,
        number: int,
        job: str,
        connect: Callable[[], Client],
        has_peers: bool,
    ) -> None:
        self._has_peers = has_peers
        self._post, self._number, self._job, self._connect = post, number, job, connect
        self._lease_id = secrets.token_hex(8)
        self._changed = threading.Condition()
        self._machine: Machine | None = None
        self._is_published = True
        self._client: Client  # is set from the event Connected on
        self._attempt: events.WriteAttempt | None = None
        self._departure: events.Disconnect | None = None
        self._was_silent = False  # the supervisor needs the keys again, even if they are the same
        self._writer = threads.start(post, "keys", self._run)

    def publish(self, action: events.Publish) -> None:
        with self._changed:
            self._machine, self._is_published = action.machine, False
            self._changed.notify_all()

    def write_attempt(self, action: events.WriteAttempt) -> None:
        def write() -> None:
            with self._reporting_errors():
                self._put_attempt(self._client, action, LEASE_SECONDS)

        self._attempt = action
        threads.start(self._post, "attempt", write)

    def disconnect(self, action: events.Disconnect) -> None:
        with self._changed:
            self._departure = action
            self._changed.notify_all()

    def wait(self) -> None:
        """Gives the departure some time to reach the server."""
        self._writer.join(2 * _DEPARTURE_SECONDS)

    def _run(self) -> None:
        with contextlib.ExitStack() as stack:
            try:
                self._client = client = stack.enter_context(self._connect())
                arrival = client.put(self._job, ARRIVAL, self._lease_id.encode())
            except errors.Error as error:
                self._post(events.ServerSilent(self._number, str(error)))
                return
            self._post(events.Connected(self._number, self._lease_id, arrival))
            threads.start(self._post, "keys", functools.partial(self._keep_reading, client))
            departure = self._keep_writing(client)
            try:
                self._depart(client, departure)
            except errors.Error as error:
                logger.debug("cannot leave job '%s': %s", self._job, error)

    def _keep_writing(self, client: Client) -> events.Disconnect:
        version = 0
        while True:
            with self._changed:
                self._changed.wait_for(
                    lambda: not self._is_published or self._departure,
                    _RENEWAL_SECONDS,
                )
                if self._departure:
                    return self._departure
                machine, self._is_published = self._machine, True
            with self._reporting_errors():
                if machine:
                    key, value = LEASES + self._lease_id, records.encode(machine)
                    put = functools.partial(
                        client.put,
                        self._job,
                        key,
                        value,
                        lease=LEASE_SECONDS,
                        timeout=LEASE_SECONDS,
                    )
                    # A renewal that names the version does not wait for the server's disk.
                    version = put(if_version=version) or put()

    def _put_attempt(self, client: Client, action: events.WriteAttempt, seconds: float) -> None:
        value = records.encode(action.attempt)
        client.put(self._job, ATTEMPT, value, if_version=action.version, timeout=seconds)

    def _depart(self, client: Client, departure: events.Disconnect) -> None:
        seconds = _DEPARTURE_SECONDS
        if self._attempt and self._attempt.attempt.has_ended:
            self._put_attempt(client, self._attempt, seconds)
        client.put(self._job, LEASES + self._lease_id, None, exact=True, timeout=seconds)
        if departure.finished_attempt:  # only a dedicated server outlives the job
            prefix = job_keys.attempt_prefix(departure.finished_attempt)
            client.put(self._job, prefix, None, timeout=seconds)
            client.end_job(self._job, seconds)

    def _keep_reading(self, client: Client) -> None:
        read = functools.partial(client.read, self._job, _NOW, timeout=LEASE_SECONDS)
        version = None
        while not self._departure:
            with self._reporting_errors():
                if self._was_silent:
                    version, self._was_silent = None, False
                if read(values=False, after_version=version, wait=_RENEWAL_SECONDS)[0] != version:
                    version, entries = read()
                    self._post(events.KeysRead(self._number, _view_of(entries)))
            time.sleep(_PAUSE_SECONDS)

    @contextlib.contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except errors.NotFound:
            self._post(events.JobLost(self._number))
        except Exception as error:
            if (silence := silence_of(error, self._has_peers)) is not None:
                is_stranger = isinstance(error, errors.Unauthenticated)
                self._post(events.ServerSilent(self._number, silence, is_stranger))
                self._was_silent = True
                if is_stranger:
                    time.sleep(_STRANGER_SECONDS)
            elif not self._departure:  # the client is closed after a departure
                raise


def _view_of(entries: Mapping[str, tuple[int, bytes | None]]) -> View:
    version, attempt = entries.get(ATTEMPT, (0, None))
    leases = [decode(Machine, value) for key, (_, value) in entries.items() if key != ATTEMPT]
    return View(decode(Attempt, attempt), leases, version)
