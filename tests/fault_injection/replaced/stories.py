"""Draws what happens in the rounds of test_replaced_workers.py. Only the seed decides that."""

import dataclasses
import random

import numpy as np
from cutting_proxy import Cut

MIB_ELEMENTS = (1 << 20) // 4  # a push of 1 MiB or more is continued after a cut
HEADER_BYTES = 200  # about what a connection carries before the tensors
WORKERS = 2


@dataclasses.dataclass(eq=False)
class Push:
    """Two pushes of one key differ in at least one element."""

    name: str
    values: np.ndarray
    checksum: bool


@dataclasses.dataclass
class Call:
    """A push or a pull by one process.

    Attributes:
        push: None for a pull.
        shares: The worker uses shared memory, and so leaves the proxy after the greeting.
        victim: "worker" or "server", to be killed `delay_seconds` after the call has begun.
        outcome: What the worker has reported, after the call.
    """

    push: Push | None
    language: str
    shares: bool
    cuts: list[Cut]
    victim: str | None = None
    delay_seconds: float = 0.0
    outcome: str | None = None


@dataclasses.dataclass
class Key:
    """Its shifts follow each other. The calls of one shift are at work at the same time."""

    worker: int
    sequence: int
    final: bool
    any_round: bool
    shifts: list[list[Call]]

    @property
    def calls(self):
        return [call for shift in self.shifts for call in shift]


@dataclasses.dataclass
class Round:
    keys: list[Key]
    pull: Call


class JobStory:
    def __init__(self, seed, number):
        self._draw = draw = random.Random(f"{seed} {number}")
        self._arrays = np.random.default_rng(draw.getrandbits(64))
        self.name = f"job-{number}"
        self.size = draw.choice(
            [
                draw.randint(2, 20_000),
                draw.randint(20_000, MIB_ELEMENTS),
                MIB_ELEMENTS + draw.randint(-2, 1),
                draw.randint(MIB_ELEMENTS, 2 * MIB_ELEMENTS),
                draw.randint(MIB_ELEMENTS, 4 * MIB_ELEMENTS),
            ]
        )
        first = draw.randrange(1, self.size)
        self.elements = first, self.size - first
        self.rounds = [self._round() for _ in range(draw.randint(1, 3))]

    def _happens(self, probability):
        return self._draw.random() < probability

    def _round(self):
        keys = []
        for worker in range(WORKERS):
            keys += [self._key(worker, final=False) for _ in range(self._draw.randint(0, 1))]
            keys.append(self._key(worker, final=True))
        return Round(keys, self._call(None, is_killed=False))

    def _key(self, worker, final):
        pushes, shifts = [], []
        n_shifts = self._draw.randint(1, 3)
        for number in range(n_shifts):
            may_die = number < n_shifts - 1  # the last shift settles the key
            shifts.append(
                [
                    self._call(self._next_push(pushes), is_killed=may_die and self._happens(0.8))
                    for _ in range(2 if self._happens(0.25) else 1)
                ]
            )
        any_round = final and self._happens(0.3)
        return Key(worker, self._draw.getrandbits(63), final, any_round, shifts)

    def _next_push(self, pushes):
        """Returns an earlier push of the key, or appends a new one."""
        if pushes and self._happens(0.25):
            return self._draw.choice(pushes)
        if pushes and self._happens(0.5):
            kind, values = "few changes", self._draw.choice(pushes).values.copy()
            places = self._arrays.integers(self.size, size=self._draw.randint(1, 3))
        elif self._happens(0.3):
            kind, values = "sparse", np.zeros(self.size, np.float32)
            places = self._arrays.integers(self.size, size=self._draw.randint(1, 20))
        else:
            kind, values, places = "dense", np.empty(self.size, np.float32), slice(None)
        values[places] = self._random_values(len(values[places]))
        if any(np.array_equal(values, push.values) for push in pushes):
            return self._next_push(pushes)
        pushes.append(Push(f"{len(pushes)} ({kind})", values, checksum=self._happens(0.1)))
        return pushes[-1]

    def _random_values(self, count):
        """Integers of 24 bits. Their sum is exact in float64, but must be rounded for float32."""
        return self._arrays.integers(-(2**24), 2**24, count, np.int32)

    def _call(self, push, is_killed):
        draw = self._draw
        call = Call(push, "Python" if self._happens(0.3) else "C", self._happens(0.15), cuts=[])
        if call.shares:
            if is_killed or self._happens(0.2):
                call.victim = "worker" if is_killed else "server"
                call.delay_seconds = draw.uniform(0, 0.003)
            return call
        for _ in range(draw.choice([0, 1, 1, 2, 3])):
            call.cuts.append(self._cut(push, "server" if self._happens(0.04) else None))
        if is_killed:
            call.cuts.append(self._cut(push, "worker"))
        return call

    def _cut(self, push, victim):
        """Most faults need a cut within a header, within the tensors, or right at their end."""
        draw = self._draw
        with_tensors, without_tensors = ("up", "down") if push else ("down", "up")
        if self._happens(0.2):
            direction, after_bytes = without_tensors, draw.randrange(HEADER_BYTES)
        else:
            direction = with_tensors
            after_bytes = draw.randrange(HEADER_BYTES) + draw.choice(
                [0, 0, draw.randrange(4 * self.size), draw.randrange(4 * self.size), 4 * self.size]
            )
        return Cut(direction, after_bytes, lingers=self._happens(0.2), victim=victim)
