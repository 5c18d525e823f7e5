"""Chooses the server at which the launchers meet: the *coordinator*.

With --server, or on one machine, there is only one. Otherwise every launcher's server can do it:

1. Each launcher announces itself at all servers that it knows (`peers`).
2. Each prefers the server that the most launchers reach, then the one at which the most are in an
   attempt, then the oldest. All launchers that reach a server see the same numbers for it. Those
   that only wait have no vote: the counts lag, so they could follow each other for ever.
3. A launcher leaves a running attempt only for a server at which a new one could start. So a
   pulled cable is just a pause.

No consensus is needed. A server has no state that matters, and a launcher is in one attempt at a
time. Launchers that disagree for a moment only wait for each other.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from gradfold._launcher.core.events import Server
from gradfold._launcher.core.records import Command, Machine, View
from gradfold._monitoring.history import Cause, CauseKind

HEARTBEAT_SECONDS = 1.0  # time between two announcements
_SETTLE_SECONDS = 3.0  # announcements reach the servers at different times


@dataclass
class Connection:
    """This launcher's connection to one coordinator."""

    number: int
    server: Server
    content_at: float  # when this server was last acceptable as the coordinator
    opened_at: float | None = None
    view: View | None = None  # None while the server does not answer
    stable_since: float = 0.0  # when a machine has last come or gone
    newest_arrival: int = 0
    owner: str | None = None  # the host of the server, if that is another launcher's
    first_id: str = ""  # id of the first attempt that this machine has entered on this connection
    published: Machine | None = None
    written: tuple[int, float] = (-1, 0.0)  # the version and the time of the last WriteAttempt
    loss: Cause | None = None  # why the launchers must meet again


def best_server(servers: Iterable[Server], max_nodes: int, address: str = "") -> Server | None:
    """Returns the best server, at the given address if it has that one, else at its first."""
    by_id: dict[int, Server] = {}
    for server in servers:
        if server.id not in by_id or server.address == address:
            by_id[server.id] = server
    return max(
        by_id.values(),
        key=lambda server: (min(server.reached_by, max_nodes), server.chosen_by, -server.id),
        default=None,
    )


def reason_to_move(
    connection: Connection, servers: list[Server], command: Command, now: float
) -> Cause | None:
    """Returns why this machine must leave its coordinator, if it must."""
    choice, is_in_attempt = connection.server, bool(connection.first_id)
    best = best_server(servers, command.max_nodes, choice.address)
    if best is None:
        return None
    is_same = (best.id, best.address) == (choice.id, choice.address)
    could_start_there = best.reached_by >= command.min_nodes
    if is_same or (is_in_attempt and not could_start_there):
        connection.content_at = now
    if now < connection.content_at + (_SETTLE_SECONDS if is_in_attempt else HEARTBEAT_SECONDS):
        return None
    if any(server.id == choice.id for server in servers):
        text = "some machines cannot reach the coordinator, but they reach another machine"
        return Cause(CauseKind.SILENCE, text)  # the coordinator may have died a moment ago
    text = f"the coordinator at {choice.address} is lost, and another machine takes over"
    return Cause(CauseKind.SILENCE, text)
