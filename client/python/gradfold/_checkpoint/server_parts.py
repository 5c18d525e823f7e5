"""The parts that gradfold.torch makes of a job. No other file contains their names."""

import contextlib
import re

from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.job import Part


class Series:
    """Parts that differ in a number, such as the versions of a state: `series[3]`."""

    def __init__(self, job: str, kind: str):
        self._job, self._head = job, f"{kind}."

    def __getitem__(self, number: int) -> Part:
        return Part(self._job, f"{self._head}{number}")

    def numbers(self, client: Client) -> list[int]:
        """Returns the numbers of the parts that exist, the largest first."""
        matches = (
            re.fullmatch(re.escape(self._head) + "(-?[0-9]+)", name)
            for name in client.parts(self[0])
        )
        return sorted((int(match[1]) for match in matches if match), reverse=True)

    def delete(self, client: Client, number: int) -> None:
        """Deletes a part if it exists."""
        with contextlib.suppress(errors.NotFound):
            client.delete_job(self[number])


class Parts:
    """The parts of a job."""

    def __init__(self, job: str):
        self._job = job
        self.reservation = Part(job, "reservation")  # memory for later parts

    def saved(self, loop: int) -> Series:
        """The states of a loop of a program under `gradfold run`."""
        return Series(self._job, f"saved{loop}")
