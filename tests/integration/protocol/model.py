"""The rules of pushes, rounds and pulls as a simple model. Random requests are compared with it.

The model takes complete requests, one after the other, for jobs without a grace time. For them, the
protocol allows exactly one answer.
"""

import wire
from wire import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    DTYPE_MISMATCH,
    FUTURE_ROUND,
    INVALID_ARGUMENT,
    MALFORMED,
    NOT_FOUND,
    OK,
    SHAPE_MISMATCH,
    STALE_ROUND,
    UNKNOWN_NODE,
)

WIDENS = {
    (wire.F16, wire.F32),
    (wire.F16, wire.F64),
    (wire.BF16, wire.F32),
    (wire.BF16, wire.F64),
    (wire.F32, wire.F64),
    (wire.I32, wire.I64),
    (wire.I8_BLOCK, wire.F32),
    (wire.I8_BLOCK, wire.F64),
    (wire.I4_BLOCK, wire.F32),
    (wire.I4_BLOCK, wire.F64),
}


class Round:
    def __init__(self, nodes):
        # (worker, [(node, values)]) in the order in which the pushes were accepted
        self.pushes = []
        self.finals, self.keys, self.bytes = set(), {}, 0
        self.given = [0] * nodes

    def members(self, partial):
        """Returns the pushes that count. With a partial quorum, only pushes of final workers
        count."""
        return [push for push in self.pushes if not partial or push[0] in self.finals]


class Job:
    def __init__(self, spec):
        self.spec = spec
        self.quorum = spec.quorum or spec.world_size
        self.open = 0
        self.rounds = {0: Round(len(spec.nodes))}
        self.retired_below = 0
        self.retired_finals = {}  # the last one of each worker: key, push, ignored, round

    def close(self):
        self.open += 1
        self.rounds[self.open] = Round(len(self.spec.nodes))
        self.retired_below = max(0, self.open - self.spec.retain_rounds)
        for number in [n for n in self.rounds if n < self.retired_below]:
            for key, (same, ignored) in self.rounds.pop(number).keys.items():
                if same[2]:
                    self.retired_finals[key[0]] = key, same, ignored, number

    # -- push ---------------------------------------------------------------------------------

    def push(self, message, body, values):
        """Returns (code, verdict, round, ignored). values: a list for each contribution."""
        body_size = len(body)
        if message.worker >= self.spec.world_size:
            return INVALID_ARGUMENT, 0, 0, 0
        if message.any_round and (message.has("round") or not message.final):
            return INVALID_ARGUMENT, 0, 0, 0
        if message.has("round"):
            self._make_way_for(message.round)
        key = message.worker, message.sequence
        number = message.round if message.has("round") else self.open
        last = self.retired_finals.get(message.worker) if message.any_round else None
        if last and last[0] == key:
            number = last[3]
        if message.any_round:
            number = max((n for n in self.rounds if key in self.rounds[n].keys), default=number)
        current = self.rounds.get(number)
        same = (
            message.contributions,
            body_size,
            message.final,
            message.has("body_checksum"),
            message.body_checksum,
            self._counted_bytes(message, body),
        )
        known = current.keys.get(key) if current else last and last[1:3]
        if known:
            before, ignored = known
            return (OK, wire.DUPLICATE, number, ignored) if before == same else (CONFLICT, 0, 0, 0)
        is_only_final = message.final and not message.contributions and not body
        if number < self.open and is_only_final and self._expects_all():
            if current is None or message.worker not in current.finals:
                return OK, wire.ACCEPTED, number, 0
        if number != self.open:
            return (STALE_ROUND if number < self.open else FUTURE_ROUND), 0, 0, 0
        if message.worker in current.finals:
            return INVALID_ARGUMENT, 0, 0, 0
        code, ignored, given = self._contributions(message.contributions, current, body_size)
        if code != OK:
            return code, 0, 0, 0
        current.given = given
        current.keys[key] = same, ignored
        current.bytes += body_size
        current.pushes.append(
            (
                message.worker,
                [
                    (c.node, v)
                    for c, v in zip(message.contributions, values)
                    if self.spec.nodes[c.node].requires_grad
                ],
            )
        )
        if message.final:
            current.finals.add(message.worker)
            if len(current.finals) >= self.quorum:
                self.close()
        return OK, wire.ACCEPTED, number, ignored

    def _expects_all(self):
        expected = [node.expected for node in self.spec.nodes if node.requires_grad]
        return expected and all(expected) and self.quorum == self.spec.world_size

    def _make_way_for(self, number):
        """A round whose sums are all complete closes when a worker begins the next one."""
        nodes, current = range(len(self.spec.nodes)), self.rounds[self.open]
        if number == self.open + 1 and self._expects_all():
            if all(self._complete(n, current) for n in nodes):
                self.close()

    def _counted_bytes(self, message, body):
        """Returns the tensors of nodes that require a gradient."""
        counted, at = b"", 0
        for c in message.contributions:
            end = at + wire.tensor_bytes(c.dtype, c.shape)
            if c.node < len(self.spec.nodes) and self.spec.nodes[c.node].requires_grad:
                counted += body[at:end]
            at = end
        return counted

    def _contributions(self, contributions, current, body_size):
        given, ignored = list(current.given), 0
        for c in contributions:
            if c.node >= len(self.spec.nodes):
                return UNKNOWN_NODE, 0, None
            node = self.spec.nodes[c.node]
            if not node.requires_grad:
                ignored += 1
                continue
            if c.shape != node.shape:
                return SHAPE_MISMATCH, 0, None
            if c.dtype != node.dtype and (c.dtype, node.dtype) not in WIDENS:
                return DTYPE_MISMATCH, 0, None
            if node.expected and given[c.node] >= node.expected:
                return INVALID_ARGUMENT, 0, None
            given[c.node] += 1
        want = sum(wire.tensor_bytes(c.dtype, c.shape) for c in contributions)
        return (OK, ignored, given) if want == body_size else (MALFORMED, 0, None)

    # -- close and pull -------------------------------------------------------------------------

    def close_round(self, number):
        if number > self.open:
            return FUTURE_ROUND
        if number < self.retired_below:
            return NOT_FOUND
        if number == self.open:
            self.close()
        return OK

    def pull(self, number, nodes):
        """Returns (code, round, [(contributions, columns)]) for a pull that does not wait."""
        if number is None:
            number = self.open - 1 if self.open else 0
        self._make_way_for(number)
        if number > self.open:
            return FUTURE_ROUND, 0, None
        if number < self.retired_below:
            return NOT_FOUND, 0, None
        if any(n >= len(self.spec.nodes) for n in nodes):
            return UNKNOWN_NODE, 0, None
        nodes = nodes or range(len(self.spec.nodes))
        current = self.rounds[number]
        if number == self.open and not all(self._complete(n, current) for n in nodes):
            return DEADLINE_EXCEEDED, 0, None
        graded = [n for n, node in enumerate(self.spec.nodes) if node.requires_grad]
        is_empty = graded and not any(self._sum(n, current)[0] for n in graded)
        if number < self.open and is_empty and self.spec.reduction == wire.MEAN:
            return wire.OUT_OF_RANGE, 0, None
        return OK, number, [self._sum(n, current) for n in nodes]

    def _complete(self, n, current):
        node = self.spec.nodes[n]
        return not node.requires_grad or 0 < node.expected <= current.given[n]

    def _sum(self, n, current):
        columns = [[] for _ in range(wire.elements(self.spec.nodes[n].shape))]
        count = 0
        for _, contributions in current.members(self.quorum < self.spec.world_size):
            for node, values in contributions:
                if node == n:
                    count += 1
                    for column, value in zip(columns, values):
                        column.append(value)
        return count, columns
