"""The connections of a process to the servers of its job, and the checks before a training."""

import contextlib
import random
import sys
import time
from typing import Any, Callable, List, Mapping, Optional, TypeVar

from .. import errors
from .._client import Client
from .._job import Job, Node, Part
from .._log import warn
from . import _patience
from ._parts import Series
from ._store import Store

CALL_SECONDS = 5.0  # the timeout of calls whose failure does not end a training
_EXIT_SECONDS = 2.0  # the longest wait for the server at the end of a program
_START_SECONDS = 60.0  # the processes of one training start within this time
NO_ANSWER = (TimeoutError, errors.Unreachable, errors.Unavailable)
draw = random.SystemRandom()  # other numbers in each process, also if all have set the same seed

Answer = TypeVar("Answer")


class Servers:
    """timeout: seconds without progress until an error is raised
    options: of Client
    stores:  False if this process stores no states while it trains"""

    def __init__(self, address: Optional[str], job: str, timeout: float,
                 options: Mapping[str, Any], stores: bool = True):
        self.job, self.timeout = job, timeout
        options = {"call_timeout": timeout, **options}
        self.client = Client(address, **options)
        self.for_states = Client(address, **options) if stores else self.client

    def store(self, versions: Series) -> Store:
        """Stores have a client of their own, so that no gradient waits behind a state."""
        return Store(self.for_states, versions, self.timeout)

    def close(self) -> None:
        self.client.close()
        self.for_states.close()

    def ask(self, call: Callable[..., Answer], *arguments: Any, **keywords: Any) -> Answer:
        """Makes a call that has the argument `timeout`, and repeats it until the server answers."""
        patience = _patience.Patience(self.timeout)
        while True:
            waited = patience.waited  # later attempts get more time, because a link may be slow
            seconds = min(max(_patience.FIRST_REPORT, waited), self.timeout - waited)
            try:
                return call(*arguments, **keywords, timeout=seconds)
            except NO_ANSWER as error:
                if patience.start_report() or patience.is_over:
                    warn(f"job '{self.job}' has waited {patience.waited:.0f} s for an answer of "
                         f"the server: {error}")
                if patience.is_over:
                    raise errors.DeadlineExceeded(
                        f"cannot continue job '{self.job}': the server {self.client.address} has "
                        f"not answered for {patience.waited:.0f} s. Start this process again when "
                        "the server is back") from error
                time.sleep(_patience.POLL)

    def create(self, part: Part, nodes: List[Node], world_size: int, **rules: Any) -> Job:
        """Creates a part that all processes of the training create alike."""
        try:
            return self.client.create_job(part, nodes, world_size, **rules)
        except errors.AlreadyExists as error:
            raise self.other_training(str(error)) from error

    def other_training(self, difference: str) -> errors.Error:
        return errors.AlreadyExists(
            f"cannot join job '{self.job}': {difference}. All processes need the same model and "
            "options; a new training needs a new job name")

    def lost_job(self) -> errors.Error:
        return errors.NotFound(
            f"the server has lost job '{self.job}': it was restarted, or the job was deleted. "
            "Start all processes again under a new job name, from a checkpoint if there is one. "
            "A restarted server keeps its jobs, unless --state-dir is off")

    def check_list(self) -> None:
        """Raises an error if others use this job name with another list of servers. Then each would
        train weights of its own."""
        with contextlib.suppress(*NO_ANSWER):  # the training may need only the servers that answer
            if self.job in self.client.jobs(CALL_SECONDS, misplaced=True):
                raise errors.AlreadyExists(
                    f"the job name '{self.job}' was used with another list of servers than "
                    f"{self.client.address}. All workers need the same servers in the same order; "
                    "a new training needs a new job name")

    def check_size(self, bytes_: int, advice: str = "") -> None:
        """Raises an error if the server cannot take so many bytes in one push."""
        with contextlib.suppress(*NO_ANSWER):
            most = self.client.ping(CALL_SECONDS).max_body_bytes
            if bytes_ > most:
                raise errors.TooLarge(
                    f"the model needs pushes of {bytes_ / 1e6:.1f} MB, and the server accepts "
                    f"{most / 1e6:.1f} MB: start gradfoldd with --max-body-bytes={bytes_}{advice}")

    def end_job(self) -> None:
        """The training is complete: other jobs can have its memory when they need it."""
        with contextlib.suppress(errors.Error):
            self.client.end_job(self.job, CALL_SECONDS)

    def end_forgotten_job(self, states: Store) -> None:
        """Ends the job of an optimizer that goes away without close(), also at the end of the
        program. Does nothing after an uncaught exception, in a forked child, or after close().

        states: a version that arrived after the end would make the job go on"""
        if getattr(sys, "last_value", None) is None:
            states.finish(_EXIT_SECONDS)
            with contextlib.suppress(errors.Error, RuntimeError):
                self.client.end_job(self.job, _EXIT_SECONDS)
                self.close()  # a connected client would keep the memory of the job


def warn_of_earlier_run(job: Job, made: int, unit: str) -> None:
    """Tells that this process continues a training, which may be a run that has failed."""
    age = job.rounds[-1].age
    if made > 0 or age > _START_SECONDS:
        how = f"has made {made} {unit}" if made > 0 else f"began {age:.0f} s ago"
        warn(f"this process joins job '{job.name}', which {how}; a new training needs a new job "
             "name")
