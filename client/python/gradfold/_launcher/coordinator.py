"""Chooses the server at which the launchers meet: the *coordinator*.

With --server, or on one machine, there is no choice. Otherwise every launcher's server can do it:

1. Each launcher announces itself at all servers that it knows, with a lease. It reads the other
   announcements there, and so learns of further servers.
2. Each prefers the server that the most launchers reach, then the one that the most have chosen,
   then the oldest. All launchers that reach a server see the same numbers for it.
3. A launcher leaves a running attempt only for a server at which a new one could start. So a
   pulled cable is just a pause.

No consensus is needed. A server has no state that matters, and a launcher is in one attempt at a
time. Launchers that disagree for a moment only wait for each other.
"""

import dataclasses
import json
import logging
import secrets
import shlex
import sys
import threading
import time
from collections.abc import Iterable
from typing import Protocol

from gradfold import errors
from gradfold._client import env
from gradfold._client.client import Client
from gradfold._launcher import addresses, links
from gradfold._launcher.errors import ExitStatus, LaunchError
from gradfold._launcher.join import DEFAULT_PORT, PLACEHOLDER, Join
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.options import RunOptions

logger = logging.getLogger(__name__)

_PEERS = "run/peers/"
_HEARTBEAT_SECONDS = 1.0
_LEASE_SECONDS = 5.0
_SETTLE_SECONDS = 3.0  # announcements reach the servers at different times
_POLL_SECONDS = 0.1
_MAX_LINKS = 256


class Coordinator(Protocol):
    def connect(self) -> Client:
        """Waits for a server. Is called again after each loss of the coordinator."""

    def reason_to_move(self, is_in_attempt: bool) -> str | None:
        """Returns why this machine must leave the server of connect(), if it must."""

    def explain_how_to_join(self, is_first_attempt: bool) -> None:
        """Is called while the job waits for machines."""


class FixedCoordinator:
    """A server at a known address. It may come back empty.

    Args:
        timeout: Seconds to wait for the server at the start. Later waits have no limit.
    """

    def __init__(self, address: str, job: str, timeout: float) -> None:
        self._address = address
        self._job = job
        try:
            try:
                self._connect(min(timeout, 2)).close()
            except errors.Unreachable as error:
                logger.info("waiting %g s for the server at %s: %s", timeout, address, error)
                self._connect(timeout).close()
        except errors.Unreachable as error:
            raise LaunchError(str(error), ExitStatus.UNREACHABLE) from None

    def connect(self) -> Client:
        while True:
            try:
                return self._connect(60)
            except (errors.Unreachable, errors.DeadlineExceeded) as error:
                logger.info("waiting for the server at %s: %s", self._address, error)

    def reason_to_move(self, is_in_attempt: bool) -> None:
        pass

    def explain_how_to_join(self, is_first_attempt: bool) -> None:
        pass

    def _connect(self, seconds: float) -> Client:
        job = self._job
        try:
            return links.connect(self._address, None, job, seconds)
        except (errors.Unauthenticated, errors.PermissionDenied) as error:
            message = str(error).replace("token new --job NAME", f"token new --job {job}")
            if "token new" not in message:
                message += (
                    f". On the server's machine, 'gradfold token new --job {job}' prints the line "
                    "that sets GRADFOLD_TOKEN"
                )
            raise LaunchError(f"cannot join job '{job}': {message}") from None


@dataclasses.dataclass(frozen=True)
class _Announcement:
    launcher: str
    address: str | None  # of the launcher's own server
    choice: int | None  # the id of its coordinator


@dataclasses.dataclass(frozen=True)
class Candidate:
    """A server, as this machine sees it at one address."""

    address: str
    id: int  # the time of the server's start
    reached_by: int  # launchers
    chosen_by: int


def best_candidate(
    candidates: Iterable[Candidate], max_nodes: int, address: str
) -> Candidate | None:
    """Among several addresses of the best server, prefers the given one, and then the first."""
    by_server: dict[int, Candidate] = {}
    for candidate in candidates:
        if candidate.id not in by_server or candidate.address == address:
            by_server[candidate.id] = candidate
    return max(
        by_server.values(),
        key=lambda server: (min(server.reached_by, max_nodes), server.chosen_by, -server.id),
        default=None,
    )


class PeerCoordinator:
    """The servers of the launchers.

    Args:
        remembered: Addresses of servers from an earlier command.
    """

    def __init__(
        self,
        join: Join,
        remembered: list[str],
        server: MachineServer,
        job: str,
        options: RunOptions,
    ) -> None:
        self._join = join
        self._server = server
        self._job = job
        self._options = options
        self._id = secrets.token_hex(4)
        self._lock = threading.RLock()
        self._links: dict[str, links.Link] = {}
        self._candidates: dict[str, Candidate] = {}  # by address; also outdated ones
        self._choice: Candidate | None = None
        self._last_content = 0.0  # when the choice was last good enough
        self._explained: set[object] = set()
        self._is_closed = False
        for address in (server.local_address, *join.servers, *remembered):
            self._add_link(address)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            for link in self._links.values():
                link.close()

    def peers(self) -> list[str]:
        """Returns one address for each other launcher that answers."""
        by_server = {server.id: server.address for server in reversed(self._reachable())}
        return sorted(set(by_server.values()) - {self._server.local_address})

    def connect(self) -> Client:
        self._choice = None
        while True:
            if best := self._best():
                try:
                    client = links.connect(best.address, self._server.token, self._job)
                except errors.Error as error:
                    logger.debug("cannot use %s as the coordinator: %s", best.address, error)
                else:
                    self._choice, self._last_content = best, time.monotonic()
                    return client
            time.sleep(_POLL_SECONDS)

    def reason_to_move(self, is_in_attempt: bool) -> str | None:
        best, choice = self._best(), self._choice
        if best is None or choice is None:
            return None
        is_same = (best.id, best.address) == (choice.id, choice.address)
        if is_same or (is_in_attempt and best.reached_by < self._options.nnodes.min):
            self._last_content = time.monotonic()
        patience = _SETTLE_SECONDS if is_in_attempt else _HEARTBEAT_SECONDS
        if time.monotonic() < self._last_content + patience:
            return None
        if any(candidate.id == choice.id for candidate in self._reachable()):
            return "some machines cannot reach the coordinator, but they reach another machine"
        return f"the coordinator at {choice.address} is lost, and another machine takes over"

    def explain_how_to_join(self, is_first_attempt: bool) -> None:
        if is_first_attempt and self._join.servers:  # the user has set GRADFOLD_JOIN
            self._explain_silence()
            return
        servers = self._own_addresses()
        if not is_first_attempt:
            servers += self.peers()
        hosts = ",".join(server.removesuffix(f":{DEFAULT_PORT}") for server in servers)
        # A secret that the user has supplied does not belong into the logs of a scheduler.
        secret = self._join.secret if sys.stderr.isatty() or not self._join.servers else PLACEHOLDER
        variable = f"{env.JOIN}={shlex.quote(f'{secret}@{hosts}')}"
        command = shlex.join(self._options.for_other_machines(is_first_attempt))
        if variable not in self._explained:
            self._explained = {variable}
            hint = f", with the job's secret in place of {secret}" if secret == PLACEHOLDER else ""
            logger.warning("run this on each machine that is missing%s:", hint)
            print(f"\n    {variable} gradfold run {command}\n", file=sys.stderr, flush=True)

    def _explain_silence(self) -> None:
        for address in self._join.servers[: _MAX_LINKS - 1]:
            error = self._links[address].error
            if error and not self.peers() and (address, type(error)) not in self._explained:
                self._explained.add((address, type(error)))
                if isinstance(error, errors.Unauthenticated):
                    logger.warning("the server at %s has another secret than %s", address, env.JOIN)
                else:
                    logger.warning(
                        "cannot reach %s of %s yet. Start `gradfold run` there, and open that "
                        "port in its firewall",
                        address,
                        env.JOIN,
                    )

    def _own_addresses(self, peer: str = "") -> list[str]:
        """Returns where others may reach this machine's server, or where one peer may."""
        if self._options.listen == "off":
            return []
        if host := addresses.split(self._options.listen)[0]:
            hosts = [host]
        elif peer:
            hosts = [addresses.route_to(peer).source or addresses.LOOPBACK]
        else:
            hosts = addresses.of_this_machine()
        return [addresses.joined(host, self._server.port) for host in hosts]

    def _best(self) -> Candidate | None:
        address = self._choice.address if self._choice else ""
        return best_candidate(self._reachable(), self._options.nnodes.max, address)

    def _reachable(self) -> list[Candidate]:
        with self._lock:
            return [
                self._candidates[address]
                for address, link in self._links.items()
                if address in self._candidates
                and link.silent_seconds < _LEASE_SECONDS - _HEARTBEAT_SECONDS
            ]

    def _add_link(self, address: str) -> None:
        with self._lock:
            if address not in self._links and len(self._links) < _MAX_LINKS and not self._is_closed:
                self._links[address] = links.Link(
                    address, self._server.token, self._job, _HEARTBEAT_SECONDS, self._announce
                )

    def _announce(self, client: Client) -> None:
        """Runs in the thread of a link."""
        address, choice = client.address, self._choice
        own = [] if address == self._server.local_address else self._own_addresses(address)
        mine = _Announcement(self._id, next(iter(own), None), choice.id if choice else None)
        key, value = f"{_PEERS}{self._id}/{mine.address}", json.dumps(vars(mine)).encode()
        client.put(self._job, key, value, lease=_LEASE_SECONDS)
        _, entries = client.read(self._job, _PEERS)
        announcements = [
            _Announcement(**json.loads(value)) for _, value in entries.values() if value
        ]
        server_id = client.ping().started_us
        self._candidates[address] = Candidate(
            address,
            server_id,
            reached_by=len({a.launcher for a in announcements}),
            chosen_by=len({a.launcher for a in announcements if a.choice == server_id}),
        )
        for announcement in announcements:
            if announcement.address and announcement.launcher != self._id:
                self._add_link(announcement.address)
