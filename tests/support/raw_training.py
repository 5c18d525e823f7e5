"""An elastic job whose workers are plain connections, so that a test decides each message."""

import itertools

import wire
from case import push_message, tensor
from wire import F32, F64, I32, OK, new
from xxhash import xxh3_64_intdigest


def succeed(reply):
    assert reply.code == OK, reply
    return reply


class RawTraining:
    """Creates an elastic job with one gradient, a loss, and the checkpoint of step 0."""

    def __init__(self, server, job, microbatches=4, planned_steps=1000):
        self.server, self.job = server, job
        self.microbatches, self.planned_steps = microbatches, planned_steps
        self.step = self.placement = 0
        self.connections = []
        self.numbers = itertools.count(1)
        creator = self.connect()
        training = new("ElasticSpec", microbatches=microbatches)
        self.create(creator, part="checkpoint", internal=True, world_size=1, elastic_spec=training)
        self.save(creator, wire.WANT_BEGIN)
        placement = self.claim(creator, wire.WANT_RESUME).result.placement
        self.placement = placement.id
        self.create(
            creator,
            nodes=[wire.node(F32, [1]), wire.node(F64, [], loss=True, auxiliary=True)],
            chunks=[2],
            world_size=microbatches,
            reduction=wire.MEAN,
            retain_rounds=17,
            placement=placement,
        )
        creator.close()

    def create(self, worker, **fields):
        spec = new("JobSpec", name=self.job, elastic=True, **fields)
        succeed(worker.call("create_job", spec=spec))

    def connect(self):
        self.connections.append(self.server.connect())
        return self.connections[-1]

    def close(self):
        for connection in self.connections:
            connection.close()

    def claim(self, worker, want=wire.WANT_NOTHING, presence_ms=60_000, **fields):
        """Returns the reply to a claim about the open step."""
        message = new(
            "Claim",
            job=self.job,
            step=self.step,
            want=want,
            lineage=self.placement if self.step else 0,
            placement=self.placement,
            presence_ms=presence_ms,
            checkpoint_every=16,
            cache_bytes=64 << 20,
            planned_steps=self.planned_steps,
            **fields,
        )
        return succeed(worker.call("claim", message))

    def compute(self, microbatch, **fields):
        """Connects a worker that reports that it computes a micro-batch, and returns it."""
        worker = self.connect()
        share = new("Assignment", first=microbatch, microbatches=1)
        self.claim(worker, assignments=[share], computing=microbatch, **fields)
        return worker

    def save(self, worker, want=wire.WANT_RESULT, **fields):
        """Saves a checkpoint of the open step, with one piece."""
        contribution, data = tensor(0, [next(self.numbers)], I32)
        piece = new("Blob", hash=xxh3_64_intdigest(data), check=1, bytes=len(data))
        self.claim(worker, want, state_hash=1, wait_ms=10_000, **fields)
        succeed(worker.call("save", job=self.job, step=self.step, hash=1, blobs=[piece]))
        message, body = push_message(
            self.job, [(contribution, data)], sequence=0, part="checkpoint", blob=piece
        )
        succeed(worker.call("push", message, body))
        self.claim(worker, want, state_hash=1, wait_ms=10_000, **fields)

    def push(self, worker, first, microbatches, loss=None, gradient=0.0, skipped=0):
        """Pushes a share of the open step, and returns the reply. loss: that of each micro-batch"""
        weight = microbatches - skipped
        terms = [tensor(0, [gradient])]
        if loss is not None:
            terms.append(tensor(1, [loss * weight], F64, shape=[]))
        partial_sum = new(
            "PartialSum",
            microbatches=microbatches,
            weight=weight,
            loss_weight=0 if loss is None else weight,
            skipped=skipped,
        )
        message, body = push_message(
            self.job, terms, sequence=0, round=self.step, worker=first, partial_sum=partial_sum
        )
        return worker.call("push", message, body)

    def train(self, steps, **fields):
        """Does at most 16 steps, each with one push. fields: of push()"""
        worker = self.connect()
        for _ in range(steps):
            succeed(self.push(worker, 0, self.microbatches, **fields))
            succeed(worker.call("pull", job=self.job, round=self.step, wait_ms=10_000))
            self.step += 1
        worker.close()
