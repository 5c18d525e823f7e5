"""Keeps a test's ports from strangers, while its own server is not listening on them.

The kernel gives a port that is merely free to any bind() to port 0, and to any connect(). Then a
server cannot start again, or its clients reach the server of a different test. A socket that is
bound and does not listen prevents both. A server with SO_REUSEADDR can still listen beside it, and
until then a connection is refused.
"""

import collections
import socket

_HELD_MAX = 256  # must exceed the number of ports that any single test uses
_held = collections.deque()


def reserve_port(host="127.0.0.1", port=0):
    """Returns a port that the kernel gives to nobody else. Raises OSError if `port` is in use."""
    holder = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    _held.append(holder)
    if len(_held) > _HELD_MAX:
        _held.popleft().close()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((host, port))
    return holder.getsockname()[1]
