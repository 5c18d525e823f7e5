"""Tests whether this machine can reach a server, also with packets of full size."""

import logging
import os
import secrets
import threading
import time
from collections.abc import Callable

from gradfold import errors
from gradfold._client.client import Client
from gradfold._launcher.errors import LaunchError
from gradfold._util import env

logger = logging.getLogger(__name__)

TIMEOUT_SECONDS = 10.0
PROBE_SECONDS = 10.0  # time between two probes with large packets
_PROBE_BYTES = 2000  # more than an Ethernet frame
_RETRY_SECONDS = 0.5
_CONNECT_SECONDS = 5.0


def connect(address: str, token: str | None, job: str, seconds: float = _CONNECT_SECONDS) -> Client:
    """Returns a client for the key-value store of a job. Raises errors.Error."""
    client = Client(
        address,
        token=token,
        connect_timeout=seconds,
        call_timeout=TIMEOUT_SECONDS,
        shared_memory=False,
    )
    client.create_keys(job)
    return client


def connect_to_coordinator(address: str, job: str, seconds: float) -> Client:
    """Like connect(), to the only server at which the job can meet.

    Raises:
        LaunchError: The server refuses the token of the environment.
    """
    try:
        return connect(address, None, job, seconds)
    except (errors.Unauthenticated, errors.PermissionDenied) as error:
        # Without a token, the library's message has the same advice, but not the job's name.
        has_token = any(map(os.environ.get, (env.TOKEN, env.TOKEN_FILE)))
        problem = str(error) if has_token else f"the server at {address} wants a token"
        raise LaunchError(
            f"cannot join job '{job}': {problem}. On the server's machine, 'gradfoldctl token "
            f"new --job {job}' prints the line that sets {env.TOKEN}"
        ) from None


def probe(client: Client, job: str) -> None:
    """Sends large packets in both directions. Raises errors.Error.

    A tunnel may drop these without a notice, while handshakes and heartbeats pass.
    """
    key = f"run/probe/{secrets.token_hex(4)}"
    client.ping()
    try:
        client.put(job, key, bytes(_PROBE_BYTES), lease=TIMEOUT_SECONDS)
        client.read(job, key, exact=True)
    except errors.DeadlineExceeded:
        raise errors.Unreachable(
            "small packets arrive, but large ones do not. Lower the MTU of the network interface"
        ) from None


class Link:
    """Probes a server again and again, in a thread.

    Args:
        period: Seconds between two heartbeats.
        heartbeat: Is called with a client while the server is reachable.

    Attributes:
        error: Why the last probe or heartbeat has failed, or None.
    """

    def __init__(
        self,
        address: str,
        token: str | None,
        job: str,
        period: float = PROBE_SECONDS,
        heartbeat: Callable[[Client], None] = lambda client: None,
    ) -> None:
        self.address = address
        self.error: Exception | None = None
        self._token = token
        self._job = job
        self._period = period
        self._heartbeat = heartbeat
        self._last_success = time.monotonic()
        self._closed = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    @property
    def silent_seconds(self) -> float:
        """The time by which a heartbeat is overdue."""
        return time.monotonic() - self._last_success - self._period

    def close(self) -> None:
        self._closed.set()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                with connect(self.address, self._token, self._job) as client:
                    self._keep_probing(client)
            except Exception as error:  # also for wrong keys, which a later probe may not meet
                logger.debug("cannot reach %s: %s", self.address, error)
                self.error = error
                self._closed.wait(_RETRY_SECONDS)

    def _keep_probing(self, client: Client) -> None:
        next_probe = 0.0
        while not self._closed.is_set():
            if time.monotonic() >= next_probe:
                probe(client, self._job)
                next_probe = time.monotonic() + PROBE_SECONDS
            self._heartbeat(client)
            self._last_success, self.error = time.monotonic(), None
            self._closed.wait(self._period)
