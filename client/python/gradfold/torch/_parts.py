"""The parts that gradfold.torch makes of a job. No other file contains their names."""

import contextlib
import re
from typing import Iterator, List, Optional, Tuple

from .. import errors
from .._client import Client
from .._job import Job, Part


class Series:
    """Parts that differ in a number, such as the versions of a state: `series[3]`.

    fragment: of the model. With several servers, fragments are on different ones."""

    def __init__(self, job: str, kind: str, fragment: int):
        self._job, self._head, self._fragment = job, f"{kind}.{fragment}.", fragment

    def __getitem__(self, number: int) -> Part:
        return Part(self._job, f"{self._head}{number}", self._fragment)

    def numbers(self, client: Client, timeout: Optional[float] = None) -> List[int]:
        """Returns the numbers of the parts that exist, the largest first."""
        matches = (re.fullmatch(re.escape(self._head) + "(-?[0-9]+)", name)
                   for name in client.parts(self[0], timeout))
        return sorted((int(match[1]) for match in matches if match), reverse=True)

    def describe(self, client: Client,
                 timeout: Optional[float] = None) -> Iterator[Tuple[int, Job]]:
        """Yields the number and the state of each part that exists, the largest number first."""
        for number in self.numbers(client, timeout):
            with contextlib.suppress(errors.NotFound):  # deleted since
                yield number, client.describe(self[number], timeout)

    def delete(self, client: Client, number: int) -> None:
        """Deletes a part if it exists."""
        with contextlib.suppress(errors.NotFound):
            client.delete_job(self[number])

    def clear(self, client: Client, but: Optional[int] = None) -> None:
        """Deletes all parts but one."""
        for number in self.numbers(client):
            if number != but:
                self.delete(client, number)


class Parts:
    """The parts of a job, or of a fragment of DiLoCo. Only runs and gradients are no helpers."""

    def __init__(self, job: str, fragment: int = 0):
        self._job = job
        self.runs = Series(job, "run", fragment)  # gradients, or the changes of DiLoCo
        self.states = Series(job, "state", fragment)  # versions of the state of the training
        self.surroundings = Series(job, "surroundings", fragment)  # schedulers, frozen weights
        self.sent = Series(job, "sent", fragment)  # for each run: the state for new workers
        self.left = Series(job, "left", fragment)  # for each run: a barrier before it begins
        self.loaded = Series(job, "loaded", fragment)  # for each run: a barrier after the loading
        self.reservation = Part(job, f"reservation.{fragment}", fragment)  # memory for later parts
        self.rendezvous = Part(job, "meeting")  # keys: the workers that wait for each other
        self.gradients = Part(job)  # the gradients of ElasticOptimizer
        self.claims = Part(job, "claims")  # keys: which process computes which micro-batch

    def saved(self, loop: int) -> Series:
        """The states of a loop of a program under `gradfold run`."""
        return Series(self._job, f"saved{loop}", 0)
