"""send() and recv().

1. Each pair of a sender and a receiver has a route, which is a group of two. A message is two
   broadcasts: its tag, size and shape, and then its bytes.
2. The receiver has a thread for each route. The thread takes messages while any recv() waits that
   could be for its sender.
3. A message with a different tag is kept for a later recv().
"""

import functools
import math
import threading
from typing import NamedTuple

import torch

from gradfold.distributed import _shapes
from gradfold.distributed._collectives import flat_on_host, host_empty, write
from gradfold.distributed._communicator import Segment
from gradfold.distributed._group import Group
from gradfold.distributed._watchdog import Failure, Wait
from gradfold.distributed._work import Work, WorkQueue


class _Route:
    """Connects at its first use, so not in the thread of the script."""

    def __init__(self, group: Group, source: int, target: int, stop: threading.Event):
        self._group, self._ranks, self._stop = group, (source, target), stop
        self._pair: Group | None = None

    def transfer(self, data: torch.Tensor) -> None:
        """Sends a flat tensor, or fills it. Only the sender has a timeout."""
        if self._pair is None:
            parent = self._group.topology
            topology = parent.subset(self._ranks, "{}-{}".format(*self._ranks))
            self._pair = Group(topology, math.inf, is_shown=False, parent=parent)
            self._pair.stop = self._stop
        is_receiver = self._pair.me == 1
        segment = Segment(0, 1, data.nbytes, data.data_ptr(), data.data_ptr())
        seconds = math.inf if is_receiver else self._group.seconds
        pending = self._pair.exchange("send() and recv()", [segment], data, seconds=seconds)
        pending.wait(is_quiet=is_receiver)

    def leave(self) -> None:
        if self._pair:
            self._pair.leave()


class _PendingRecv(NamedTuple):
    """A recv() that waits."""

    source: int | None  # None for any rank
    tag: int
    tensor: torch.Tensor
    work: Work


class _Message(NamedTuple):
    source: int
    tag: int
    shape_hash: int
    data: torch.Tensor


class PointToPoint:
    def __init__(self, group: Group):
        self._group = group
        self._changed = threading.Condition()
        self._stop = threading.Event()
        self._senders: dict[int, tuple[_Route, WorkQueue]] = {}
        self._receivers: dict[int, threading.Thread] = {}
        self._pending: list[_PendingRecv] = []
        self._unmatched: list[_Message] = []
        self._errors: dict[int, Exception] = {}  # why no more messages come from a source

    def send(self, work: Work, tensor: torch.Tensor, target: int, tag: int) -> Work:
        group, shape_hash = self._group, _shapes.hash_of(tensor)
        with self._changed:
            if target not in self._senders and target != group.me:
                route = _Route(group, group.me, target, group.stop)
                self._senders[target] = route, WorkQueue(route.leave)
        if target == group.me:
            work.run(
                lambda: self._arrive(
                    _Message(target, tag, shape_hash, flat_on_host(tensor).clone())
                )
            )
            work.finish()
            return work
        route, queue = self._senders[target]

        def body() -> None:
            route.transfer(torch.tensor([tag, tensor.nbytes, shape_hash], device="cpu"))
            route.transfer(flat_on_host(tensor))

        work.is_compound = True
        return queue.submit(work, body)

    def receive(self, work: Work, tensor: torch.Tensor, source: int | None, tag: int) -> Work:
        """The timeout begins when the script waits, because a recv() may be started early."""
        group = self._group
        wait: Wait | None = None

        def tick() -> None:
            nonlocal wait
            if wait is None:
                wait = group.wait(f"recv({tensor.nbytes} bytes, tag {tag})", group.seconds)
            wait.tick(lambda: "any rank" if source is None else group.topology.describe(source))

        def give_up(error: Failure) -> bool:
            """The next message is for the next recv(), unless this one has just got it."""
            with self._changed:
                is_open = any(recv.work is work for recv in self._pending)
                self._pending = [recv for recv in self._pending if recv.work is not work]
            if is_open:
                work.error = error
                work.finish()
            return True

        work.tick, work.give_up = tick, give_up
        with self._changed:
            self._pending.append(_PendingRecv(source, tag, tensor, work))
            for rank in self._sources(source) - self._receivers.keys() - {group.me}:
                self._receivers[rank] = threading.Thread(
                    target=self._listen, args=(rank,), name="gradfold", daemon=True
                )
                self._receivers[rank].start()
            self._changed.notify_all()
            if self._unmatched or self._errors:  # the script must not copy a message here
                threading.Thread(target=self._deliver, name="gradfold").start()
        return work

    def close(self) -> list[WorkQueue | threading.Thread]:
        """Returns the threads, which end soon."""
        with self._changed:
            self._stop.set()
            self._changed.notify_all()
        for _, queue in self._senders.values():
            queue.close()
        return [*(queue for _, queue in self._senders.values()), *self._receivers.values()]

    def _sources(self, source: int | None) -> set[int]:
        return set(self._group.all) - {self._group.me} if source is None else {source}

    def _listen(self, source: int) -> None:
        route = _Route(self._group, source, self._group.me, self._stop)
        try:
            while True:
                with self._changed:
                    self._changed.wait_for(
                        lambda: (
                            self._stop.is_set()
                            or any(recv.source in (source, None) for recv in self._pending)
                        )
                    )
                if self._stop.is_set():
                    raise Failure("cannot finish recv(): its process group was destroyed")
                header = host_empty(3, torch.int64)
                route.transfer(header)
                tag, size, shape_hash = header.tolist()
                data = host_empty(size)
                route.transfer(data)
                self._arrive(_Message(source, tag, shape_hash, data))
        except Exception as error:
            with self._changed:
                self._errors[source] = error
            self._deliver()
        route.leave()

    def _arrive(self, message: _Message) -> None:
        with self._changed:
            self._unmatched.append(message)
        self._deliver()

    def _deliver(self) -> None:
        """Ends each recv() that has a message, or that can get none any more."""
        ended = []
        with self._changed:
            pending, self._pending = self._pending, []
            for recv in pending:
                matches = [
                    i
                    for i, message in enumerate(self._unmatched)
                    if message.tag == recv.tag and recv.source in (message.source, None)
                ]
                sources = self._sources(recv.source)
                if matches:
                    message = self._unmatched.pop(matches[0])
                    recv.work.source = message.source
                    recv.work.run(functools.partial(self._fill, recv, message))
                elif sources and sources <= self._errors.keys():
                    recv.work.error = self._errors[min(sources)]
                else:
                    self._pending.append(recv)
                    continue
                ended.append(recv.work)
        for work in ended:
            work.finish()

    def _fill(self, recv: _PendingRecv, message: _Message) -> None:
        if message.data.nbytes != recv.tensor.nbytes:
            sent = f"{message.data.nbytes} bytes"
        elif _shapes.conflict(message.shape_hash, _shapes.hash_of(recv.tensor)):
            sent = f"another shape than {list(recv.tensor.shape)}"
        else:
            write(recv.tensor, message.data)
            return
        describe = self._group.topology.describe
        raise Failure(
            f"{describe(self._group.me)} cannot finish recv({recv.tensor.nbytes} "
            f"bytes, tag {recv.tag}): {describe(message.source)} has sent {sent}"
        )
