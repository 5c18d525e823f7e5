"""The launcher's end of the socket to its workers. _gradfold_startup/messages.py has the other."""

import collections
import contextlib
import hmac
import json
import logging
import secrets
import socket
import time

from _gradfold_startup import messages
from gradfold._launcher import threads
from gradfold._launcher.core.events import (
    Event,
    MessageReceived,
    ProgressReceived,
    Reply,
    ReplyAddress,
)
from gradfold._monitoring.progress import Progress
from gradfold._util import records

logger = logging.getLogger(__name__)

_PROGRESS_SECONDS = 0.1  # a fast loop reports much more often than anybody looks


class Inbox:
    """Posts the messages of workers as events.

    Attributes:
        variable: The value of messages.VARIABLE for the workers.
    """

    def __init__(self, post: threads.Post) -> None:
        self._post = post
        name, self._token = f"gradfold-{secrets.token_hex(8)}", secrets.token_hex(16)
        self.variable, self._address = f"{name}:{self._token}", f"\0{name}"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self._address)
        self._progress: dict[int, messages.Envelope] = {}  # the newest, by the local rank
        self._progress_time = 0.0
        self._delayed = collections.deque[Event]()
        self._marker = secrets.token_bytes(16)
        threads.start(post, "inbox", self._receive)

    def post_after_messages(self, event: Event) -> None:
        """Posts an event behind all messages that have been sent so far."""
        self._delayed.append(event)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(self._marker, self._address)

    def answer(self, action: Reply) -> None:
        with contextlib.suppress(OSError):  # the worker has ended
            data = json.dumps(action.value).encode()
            self._socket.sendto(data, socket.MSG_DONTWAIT, action.reply_to.address)

    def _receive(self) -> None:
        """Goes on after an exception, because the end of the workers passes through here."""
        while True:
            try:
                self._receive_one()
            except Exception as error:
                self._post(threads.crash_of(error))
                time.sleep(_PROGRESS_SECONDS)

    def _receive_one(self) -> None:
        self._socket.settimeout(_PROGRESS_SECONDS if self._progress else None)
        with contextlib.suppress(TimeoutError):
            datagram, sender = self._socket.recvfrom(messages.MAX_BYTES)
            if datagram == self._marker:
                self._post_progress()
                self._post(self._delayed.popleft())
            else:
                self._read(datagram, sender)
        if time.monotonic() > self._progress_time + _PROGRESS_SECONDS:
            self._post_progress()

    def _read(self, datagram: bytes, sender: bytes | None) -> None:
        try:
            envelope = messages.decode(datagram)
            if not hmac.compare_digest(envelope.token, self._token):
                raise ValueError("it has a wrong token")
            if isinstance(envelope.message, messages.Progressed):
                self._progress[int(envelope.local_rank)] = envelope
                return
        except (KeyError, RecursionError, TypeError, ValueError) as error:
            logger.debug("ignoring a message: %r", error)
            return
        if not isinstance(envelope.message, messages.Ping):
            reply_to = ReplyAddress(sender) if sender else None
            self._post(MessageReceived(envelope.attempt, envelope.rank, envelope.message, reply_to))

    def _post_progress(self) -> None:
        envelopes, self._progress, self._progress_time = self._progress, {}, time.monotonic()
        for local_rank, envelope in envelopes.items():
            assert isinstance(envelope.message, messages.Progressed)
            with contextlib.suppress(ValueError):  # the worker has a different version of gradfold
                progress = records.from_fields(Progress, envelope.message.fields)
                self._post(ProgressReceived(envelope.attempt, local_rank, progress))
