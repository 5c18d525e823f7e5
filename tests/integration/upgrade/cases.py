"""What workers do before and after an upgrade. Each case checks the answers that it gets.

usage: cases.py before|after ADDRESS [--no-shared-memory] [CASE...]

Recordings of earlier releases contain the requests of these cases. So never change a case: add a
new one. A case makes one call at a time, and no call waits for a later one.
"""

import sys

import numpy as np

import gradfold
from gradfold import Node, Part, errors

SMALL = 8  # elements: such tensors lie in the log of the state directory
LARGE = 300 * 1024  # such tensors lie in other files, and clients can map their sums
HOUR = 3600


def ramp(size, factor, dtype=np.float32):
    return (np.arange(size) % 7 * factor).astype(dtype)


def expect(found, wanted):
    assert np.array_equal(found, wanted), f"{found}, not {wanted}"


def refused(error, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except error:
        return
    raise AssertionError(f"no {error.__name__}")


class Rounds:
    """Retired rounds, retained rounds, and an open round with one of two workers."""

    size = SMALL

    def tensor(self, client, factor):
        return ramp(self.size, factor)

    def __init__(self):
        self.job = type(self).__name__

    def push(self, client, round, worker):
        tensors = {"w": self.tensor(client, round + 10 * worker)}
        return client.push(
            self.job,
            round,
            worker,
            7,
            tensors,
            final=True,
            checksum=worker == 1,
            scalars={"loss": 0.5},
        )

    def expect_sum(self, client, round):
        expect(client.pull(self.job, round)["w"], ramp(self.size, 2 * round + 10))

    def before(self, client):
        assert client.create_job(self.job, [Node("w", (self.size,))], 2).created
        for round in range(3):
            assert not any(self.push(client, round, worker).duplicate for worker in (0, 1))
            self.expect_sum(client, round)
        self.push(client, 3, 0)

    def after(self, client):
        job = client.describe(self.job)
        expect([(r.round, r.pushes) for r in job.rounds], [(1, 2), (2, 2), (3, 1)])
        refused(errors.NotFound, client.pull, self.job, 0)
        self.expect_sum(client, 1)
        self.expect_sum(client, 2)
        assert self.push(client, 2, 1).duplicate and self.push(client, 3, 0).duplicate
        refused(
            errors.Conflict,
            client.push,
            self.job,
            3,
            0,
            7,
            {"w": ramp(self.size, 99)},
            final=True,
            scalars={"loss": 0.5},
        )
        assert not self.push(client, 3, 1).duplicate
        self.expect_sum(client, 3)


class LargeRounds(Rounds):
    size = LARGE


class SharedRounds(Rounds):
    """The tensors lie in buffers, and the sums are read as views."""

    size = LARGE

    def tensor(self, client, factor):
        buffer = client.buffer(self.size)
        buffer[:] = ramp(self.size, factor)
        return buffer

    def expect_sum(self, client, round):
        with client.pull_view(self.job, round) as sums:
            expect(sums["w"], ramp(self.size, 2 * round + 10))


class Rules:
    """A job in which no rule has its default."""

    nodes = (
        Node("f64", (2, 4), "f64"),
        Node("f16", (8,), "f16"),
        Node("i32", (), "i32"),
        Node("i64", (8,), "i64", auxiliary=True),
        Node("frozen", (8,), requires_grad=False),
    )
    rules = {
        "quorum": 2,
        "grace": HOUR,
        "accumulation": "in_order",
        "non_finite": "propagate",
        "retain_rounds": 3,
    }
    tensors = {
        "f64": np.full((2, 4), np.inf),
        "f16": ramp(8, 1, np.float16),
        "i32": np.array(-5, np.int32),
        "i64": ramp(8, 2**40, np.int64),
        "frozen": ramp(8, 1),
    }

    def before(self, client):
        client.create_job("rules", self.nodes, 3, **self.rules)
        for worker in (0, 2):
            expect(client.push("rules", None, worker, 5, self.tensors, final=True).ignored, 1)

    def after(self, client):
        assert not client.create_job("rules", self.nodes, 3, **self.rules).created
        refused(errors.AlreadyExists, client.create_job, "rules", self.nodes, 3)
        expect(client.describe("rules").rounds[0].final_workers, (0, 2))
        refused(errors.ShapeMismatch, client.push, "rules", 0, 1, 0, {"f16": ramp(9, 1, "f2")})
        refused(errors.FutureRound, client.push, "rules", 5, 1, 0)
        client.close_round("rules", 0)
        sums = client.pull("rules", 0)
        for name, tensor in self.tensors.items():
            expect(sums[name], tensor * (0 if name == "frozen" else 2))


class Weights:
    """A mean with weights, and a node that is complete before its round closes."""

    def before(self, client):
        client.create_job("weights", [Node("w", (SMALL,), expected=2)], 2, reduction="mean")
        client.push("weights", 0, 0, 0, {"w": ramp(SMALL, 8)}, weight=3)

    def after(self, client):
        _, sums = client.push_pull("weights", 0, 1, 0, {"w": ramp(SMALL, 4)})
        expect(sums["w"], ramp(SMALL, 7))
        expect((sums.contributions["w"], sums.weights["w"]), (2, 4))


class Carry:
    """What rounding took away before the upgrade is added after it. 2049 is no f16."""

    def exchange(self, client, round, values):
        for sequence, value in enumerate(values):
            client.push(
                "carry",
                round,
                0,
                sequence,
                {"w": np.full(SMALL, value, np.float16)},
                final=sequence == len(values) - 1,
            )
        return client.pull("carry", round)["w"]

    def before(self, client):
        client.create_job("carry", [Node("w", (SMALL,), "f16")], 1, error_feedback=True)
        expect(self.exchange(client, 0, (2048, 1)), np.full(SMALL, 2048))

    def after(self, client):
        expect(self.exchange(client, 1, (2,)), np.full(SMALL, 3))


class Compact:
    """The dtypes of slow links."""

    dtypes = ("i8_block", "i4_block")
    one_in_bf16, two_in_bf16 = 0x3F80, 0x4000

    def push(self, client, worker):
        tensors = {
            dtype: gradfold.quantize(np.ones(300, np.float32), dtype=dtype) for dtype in self.dtypes
        }
        tensors["bf16"] = np.full(300, self.one_in_bf16, np.uint16)
        client.push("compact", 0, worker, 0, tensors, final=True)

    def before(self, client):
        client.create_job("compact", [Node(d, (300,), d) for d in (*self.dtypes, "bf16")], 2)
        self.push(client, 0)

    def after(self, client):
        self.push(client, 1)
        sums = client.pull("compact", 0)
        expect(sums["bf16"], np.full(300, self.two_in_bf16))
        for dtype in self.dtypes:
            assert np.allclose(gradfold.dequantize(sums[dtype]), 2)


class Parts:
    """A job with parts, of which one is deleted. It has ended."""

    def before(self, client):
        client.ping()
        for number, name in enumerate(("helper", "main", "deleted")):
            client.create_job(
                Part("parts", name, number), [Node("w", (SMALL,))], 1, internal=name == "helper"
            )
        client.push_pull(Part("parts", "main", 1), 0, 0, 0, {"w": ramp(SMALL, 3)})
        client.delete_job(Part("parts", "deleted", 2))
        client.end_job("parts")

    def after(self, client):
        assert "parts" in client.jobs()
        expect(sorted(client.parts("parts")), ["helper", "main"])
        expect(client.describe("parts").part.name, "main")
        expect(client.pull(Part("parts", "main", 1))["w"], ramp(SMALL, 3))


class KeysInMemory:
    """Keys end with the server, so both halves find none."""

    def before(self, client):
        put, read = client._put, client._read
        assert client.create_job("keys", [], 1, durability="memory").created
        for key in ("kept", "deleted"):
            put("keys", key, key)
        put("keys", "deleted", None)
        put("keys", "kept", "", if_absent=True)
        assert read("keys") == {"kept": "kept"}

    after = before


class HeldWeights:
    """Weights and a table, which need format 11: a snapshot, later rounds, and an open round."""

    initial = {"dense": ramp(SMALL, 1, "f8"), "table": ramp(100 * SMALL, 1).reshape(100, SMALL)}

    def push(self, client, round, worker):
        rows = gradfold.Rows([round, 99, round], np.full((3, SMALL), 4 * worker, np.float32))
        tensors = {"dense": ramp(SMALL, 8 * worker, "f8"), "table": rows}
        return client.push("held", round, worker, 7, tensors, final=True, weight=1 + 2 * worker)

    def expect_version(self, client, version):
        table = self.initial["table"].copy()
        table[1 : version + 1] += 6
        table[99] += 3 * version
        weights = client.pull("held", version)
        expect(weights.round, version)
        expect(weights["dense"], ramp(SMALL, 1 + 6 * version))
        expect(weights["table"], table)
        expect(client.pull("held", version, rows={"table": [99, 1]})["table"], table[[99, 1]])

    def create(self, client):
        nodes = Node("dense", (SMALL,), "f64"), Node("table", (100, SMALL), rows=4)
        return client.create_job("held", nodes, 2, reduction="mean", initial=self.initial)

    def before(self, client):
        assert self.create(client).created
        for round in range(1, 4):
            assert not any(self.push(client, round, worker).duplicate for worker in (0, 1))
            self.expect_version(client, round)
        self.push(client, 4, 1)

    def after(self, client):
        job = self.create(client)
        expect((job.created, job.version), (False, 3))
        self.expect_version(client, 3)
        assert self.push(client, 4, 1).duplicate
        assert not self.push(client, 4, 0).duplicate
        self.expect_version(client, 4)


class Optimizers:
    """Momentum, a table with raw ids and first values, and a push's rate, which need format 12."""

    ids = (-7, 10**18)

    def create(self, client):
        adagrad = gradfold.optim.Adagrad(lr=5, eps=2**-100)
        ones = gradfold.Uniform(1, 1 + 2**-40)  # rounds to 1
        table = Node("table", (None, 2), rows=4, capacity=9, optimizer=adagrad, init=ones)
        nodes, sgd = (Node("dense", (SMALL,)), table), gradfold.optim.SGD(lr=1, momentum=0.5)
        return client.create_job(
            "trained", nodes, 2, initial={"dense": ramp(SMALL, 1)}, optimizer=sgd
        )

    def push(self, client, round, worker):
        rows = gradfold.Rows(self.ids[:round], np.full((round, 2), 2 + round, np.float32))
        tensors = {"dense": ramp(SMALL, 4 * worker), "table": rows}
        return client.push("trained", round, worker, 7, tensors, final=True, lr=round)

    def before(self, client):
        assert self.create(client).created
        for round, worker in (1, 0), (1, 1), (2, 1):
            self.push(client, round, worker)

    def after(self, client):
        assert not self.create(client).created
        assert self.push(client, 2, 1).duplicate and not self.push(client, 2, 0).duplicate
        weights = client.pull("trained", 2, rows={"table": [*self.ids, 5]})
        expect(weights["dense"], ramp(SMALL, 1 - 1 * 2 - 2 * 3))
        expect(weights["table"][:, 0], [1 - 5 - 5 * 4 / 5, 1 - 5, 1])


CASES = {
    case.__name__: case
    for case in (
        Rounds,
        LargeRounds,
        SharedRounds,
        Rules,
        Weights,
        Carry,
        Compact,
        Parts,
        KeysInMemory,
        HeldWeights,
        Optimizers,
    )
}


def main(half, address, *names):
    shared = "--no-shared-memory" not in names
    for name in [name for name in names if not name.startswith("--")] or CASES:
        with gradfold.connect(
            address, name=name, shared_memory=shared, connect_timeout=60, call_timeout=120
        ) as client:
            getattr(CASES[name](), half)(client)


if __name__ == "__main__":
    main(*sys.argv[1:])
