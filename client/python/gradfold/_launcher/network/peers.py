"""Finds the servers of the other launchers, among which core/coordinator.py chooses.

Each launcher announces itself at all servers that it knows, with a lease. It reads the other
announcements there, and so learns of further servers, and of who reaches and has chosen each one.
"""

import dataclasses
import json
import logging
import secrets
import shlex
import sys
import threading

from gradfold import errors
from gradfold._client.client import Client
from gradfold._launcher.core.coordinator import HEARTBEAT_SECONDS
from gradfold._launcher.core.events import Server
from gradfold._launcher.core.records import LEASE_SECONDS
from gradfold._launcher.network import addresses, links
from gradfold._launcher.network.join import DEFAULT_PORT, PLACEHOLDER, Join
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.options import RunOptions
from gradfold._util import env

logger = logging.getLogger(__name__)

_PEERS = "run/peers/"
_MAX_LINKS = 256
_PLACEHOLDER_HINT = f". Replace {PLACEHOLDER} by the secret in the {env.JOIN} of this command"


@dataclasses.dataclass(frozen=True)
class _Announcement:
    launcher: str
    address: str | None  # address of the launcher's own server
    choice: int | None  # the id of its coordinator


class Peers:
    """The servers of the launchers.

    Args:
        remembered: Addresses of servers from an earlier command.

    Attributes:
        choice: The id of the server for which the supervisor votes.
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
        self._candidates: dict[str, Server] = {}  # servers by their address, outdated ones included
        self.choice: int | None = None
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
        by_server = {server.id: server.address for server in reversed(self.reachable())}
        return sorted(set(by_server.values()) - {self._server.local_address})

    def explain_how_to_join(self, is_first_attempt: bool) -> None:
        if is_first_attempt and self._join.servers:  # the user has set GRADFOLD_JOIN
            self._explain_silence()
            return
        if self._options.is_on_host:
            self._explain_return_of_host()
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
            hint = _PLACEHOLDER_HINT if secret == PLACEHOLDER else ""
            logger.warning("run this on each machine that is missing%s:", hint)
            print(f"\n    {variable} gradfold run {command}\n", file=sys.stderr, flush=True)

    def _explain_return_of_host(self) -> None:
        if "hosts" not in self._explained:
            self._explained.add("hosts")
            logger.warning(
                "a rebooted host comes back by cron. A host without cron, or with a new disk, is "
                "set up again while `gradfold run --hosts` is attached. The same command without "
                "--detach attaches, on the starting machine"
            )

    def _explain_silence(self) -> None:
        for address in self._join.servers[: _MAX_LINKS - 1]:
            error = self._links[address].error
            if error and not self.peers() and (address, type(error)) not in self._explained:
                self._explained.add((address, type(error)))
                if isinstance(error, errors.Unauthenticated):
                    logger.warning(
                        "the server at %s has a different secret than %s", address, env.JOIN
                    )
                elif self._options.is_on_host:  # the ports of hosts were tried before the start
                    logger.warning("cannot reach the host at %s yet", address)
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

    def reachable(self) -> list[Server]:
        with self._lock:
            return [
                self._candidates[address]
                for address, link in self._links.items()
                if address in self._candidates
                and link.silent_seconds < LEASE_SECONDS - HEARTBEAT_SECONDS
            ]

    def _add_link(self, address: str) -> None:
        with self._lock:
            if address not in self._links and len(self._links) < _MAX_LINKS and not self._is_closed:
                self._links[address] = links.Link(
                    address, self._server.token, self._job, HEARTBEAT_SECONDS, self._announce
                )

    def _announce(self, client: Client) -> None:
        """Runs in the thread of a link."""
        address = client.address
        own = [] if address == self._server.local_address else self._own_addresses(address)
        mine = _Announcement(self._id, next(iter(own), None), self.choice)
        key, value = f"{_PEERS}{self._id}/{mine.address}", json.dumps(vars(mine)).encode()
        client.put(self._job, key, value, lease=LEASE_SECONDS)
        _, entries = client.read(self._job, _PEERS)
        announcements = [
            _Announcement(**json.loads(value)) for _, value in entries.values() if value
        ]
        server_id = client.ping().started_us
        self._candidates[address] = Server(
            address,
            server_id,
            reached_by=len({a.launcher for a in announcements}),
            chosen_by=len({a.launcher for a in announcements if a.choice == server_id}),
        )
        for announcement in announcements:
            if announcement.address and announcement.launcher != self._id:
                self._add_link(announcement.address)
