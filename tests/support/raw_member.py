"""Announces members to a server, as the command of a machine does."""

import wire
from raw_training import succeed

LEFT, LEAVING, WAITING, JOINED = 1, 2, 3, 4


def member(number, address, stage=JOINED, is_reached=True, silent_s=0):
    """Returns an entry for the list of known members. stage None: the member is absent."""
    fields = {} if stage is None else {"stage": stage}
    return wire.new(
        "Member", id=number, address=address, is_reached=is_reached, silent_s=silent_s, **fields
    )


def announce(connection, own, known=()):
    """Tells a server its own member and the others. The connection must stay open."""
    succeed(connection.call("health_check", job="job", member=own, is_own_server=True, known=known))
