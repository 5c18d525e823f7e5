"""Exchanges small values and errors between ranks.

PyTorch's all_gather_object() unpickles what other ranks send, and so can run their code. Here,
values travel in the format of serialization.py.
"""

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy as np
import torch
import torch.distributed as dist

from gradfold._checkpoint.serialization import Schema, pack, unpack
from gradfold._torch_utils.memory import Bytes
from gradfold._util.log import printable
from gradfold.distributed._own_group import own_group

logger = logging.getLogger(__name__)

_INLINE_BYTES = 248  # a value up to this size needs only one collective
_POLL_SECONDS = 10.0  # the longest time between two collectives in run_long()

T = TypeVar("T")


class RankError(RuntimeError):
    """Raised on all ranks, with the message of the lowest rank that failed."""

    is_of_other_rank = False  # this rank has not failed itself


class Ranks:
    """All ranks of the default process group. Every method is a collective call, in gradfold's
    own group."""

    def __init__(self) -> None:
        if dist.is_initialized():
            self.rank, self.size = dist.get_rank(), dist.get_world_size()
        elif os.environ.get("WORLD_SIZE", "1") == "1":
            self.rank, self.size = 0, 1
        else:
            raise RuntimeError(
                "cannot checkpoint several ranks without a process group: "
                "call torch.distributed.init_process_group() first"
            )

    def gather(self, value: T, schema: Schema) -> list[T]:
        """Returns the values of all ranks, each checked against the schema."""
        data = pack(value)
        header = np.array([data.size], np.int64).view(np.uint8)
        inline = np.concatenate([header, data[:_INLINE_BYTES]])
        rows = self._all_gather(inline, header.size + _INLINE_BYTES)
        max_size = max(int(row[: header.size].view(np.int64)[0]) for row in rows)
        if max_size > _INLINE_BYTES:
            return [unpack(row, schema) for row in self._all_gather(data, max_size)]
        return [unpack(row[header.size :], schema) for row in rows]

    def _all_gather(self, data: Bytes, padded_size: int) -> list[Bytes]:
        padded = torch.from_numpy(np.pad(data, (0, padded_size - data.size)))
        if self.size == 1:
            return [padded.numpy()]
        return list(own_group().all_gather(padded).numpy())

    @contextlib.contextmanager
    def fail_together(self) -> Iterator[None]:
        """Raises RankError on all ranks if the block raises on any. It must have no collectives."""
        try:
            yield
        except Exception as error:
            self._raise_first(self.gather(_message_of(error), str))
        else:
            self._raise_first(self.gather("", str))

    def run_long(self, function: Callable[[], T]) -> T:
        """Calls a function that may take longer than the timeout of a collective.

        The function runs in a thread, while the ranks poll each other until all are done.

        Raises:
            RankError: The function raised an exception on some rank.
        """
        results: list[T] = []
        message = ""  # not the exception, whose traceback would keep a checkpoint in memory

        def run() -> None:
            nonlocal message
            try:
                results.append(function())
            except Exception as error:
                logger.debug("rank %d failed", self.rank, exc_info=True)
                message = _message_of(error)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        while True:
            thread.join(_POLL_SECONDS)
            messages = self.gather(None if thread.is_alive() else message, (str, type(None)))
            if None not in messages:
                self._raise_first(messages)
                return results[0]

    def _raise_first(self, messages: Sequence[str | None]) -> None:
        if message := next(filter(None, messages), None):
            error = RankError(printable(message))
            error.is_of_other_rank = not messages[self.rank]
            raise error


def _message_of(error: Exception) -> str:
    return str(error) or type(error).__name__
