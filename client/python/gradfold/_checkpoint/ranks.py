"""The ranks of a torch.distributed program, as far as its stored states need them.

PyTorch's all_gather_object() unpickles what other ranks send, and so can run their code. Here,
values travel as the bytes of _state.py.
"""

import os
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from gradfold._checkpoint.serialization import pack, unpack
from gradfold._log import warn

_SHORT = 248  # bytes of a value that need no second collective
_MEETING_SECONDS = 10.0  # the longest time between two collectives while ranks transfer a state

Result = TypeVar("Result")


class Ranks:
    """All ranks of the default process group. Each of them must make the same calls."""

    def __init__(self) -> None:
        self.rank, self.size = (
            (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        )
        if not dist.is_initialized() and os.environ.get("WORLD_SIZE", "1") != "1":
            raise RuntimeError(
                "cannot store the states of several ranks without a process group: "
                "call torch.distributed.init_process_group() before"
            )

    def say(self, text: str) -> None:
        """Warns once on each machine."""
        if os.environ.get("LOCAL_RANK", "0") == "0":
            warn(text)

    def gather(self, value: Any, form: Any) -> list[Any]:
        """Returns the values of all ranks. form: as for unpack()"""
        data = pack(value)
        length = np.array([data.size], np.int64).view(np.uint8)
        rows = self._rows(np.concatenate([length, data[:_SHORT]]), length.size + _SHORT)
        longest = max(int(row[: length.size].view(np.int64)[0]) for row in rows)
        rows = (
            self._rows(data, longest) if longest > _SHORT else [row[length.size :] for row in rows]
        )
        return [unpack(row, form) for row in rows]

    def _rows(self, data: Any, length: int) -> list[Any]:
        own = torch.from_numpy(np.pad(data, (0, length - data.size)))
        if self.size == 1:
            return [own.numpy()]
        rows = [torch.empty_like(own) for _ in range(self.size)]
        dist.all_gather(rows, own)
        return [row.numpy() for row in rows]

    def first_complaint(self, complaint: str) -> str:
        """Returns the complaint of the lowest rank that has one, or ""."""
        return str(next(filter(None, self.gather(complaint, str)), ""))

    def transfer(self, work: Callable[[], Result]) -> tuple[Result | None, str]:
        """Returns the result of work(), and the text of the first exception on any rank, or "".

        A transfer may take longer than the timeout of a collective. So it runs in a thread, and the
        ranks meet again and again until all are done."""
        results: list[Result] = []
        complaints = [""]

        def run() -> None:
            try:
                results.append(work())
            except Exception as error:
                complaints.append(str(error) or type(error).__name__)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        while True:
            thread.join(_MEETING_SECONDS)
            found = self.gather(None if thread.is_alive() else complaints[-1], (str, type(None)))
            if None not in found:
                return next(iter(results), None), next(filter(None, found), "")
