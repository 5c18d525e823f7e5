"""A proxy that emulates slow links. Each link has its own rate and delay in both directions."""

import asyncio
import contextlib

# The proxy reads ahead, so that a late wakeup does not slow the link down.
_READ_AHEAD = 0.3  # seconds


def _send(writer, data):
    if not writer.is_closing():  # the machine may have been killed
        writer.write(data)


async def _forward(reader, writer, rate, delay):
    """Sends what `reader` receives: `rate` bytes per second, each byte `delay` seconds late."""
    loop = asyncio.get_running_loop()
    free = loop.time()  # when the link has sent all bytes before
    try:
        while data := await reader.read(max(4096, int(rate * 0.005))):
            free = max(free, loop.time()) + len(data) / rate
            loop.call_at(free + delay, _send, writer, data)
            await asyncio.sleep(free - loop.time() - _READ_AHEAD)
    except ConnectionError:
        pass
    loop.call_at(max(free, loop.time()) + delay, writer.close)


async def serve(listener, target, megabits, delay):
    """Connects each client of the socket `listener` with the address `target` through a link."""
    rate = megabits * 1e6 / 8

    async def connect(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*target)
        with contextlib.suppress(asyncio.CancelledError):  # Python 3.11.7 would print it
            await asyncio.gather(_forward(reader, far_writer, rate, delay),
                                 _forward(far_reader, writer, rate, delay))

    return await asyncio.start_server(connect, sock=listener)
