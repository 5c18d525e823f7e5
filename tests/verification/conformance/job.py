"""A job as in docs/reference/protocol.md, based on model.py: keys, rounds and final
workers.

The model takes one request after the other and returns an Answer. Its rounds close at once. A real
server needs some time, so served.py waits.
"""

from collections import namedtuple

import model
import wire
from arithmetic import ADDITION, OUT, elements, finite, read_out
from model import Error, Tensor
from wire import OK
from xxhash import xxh3_64_intdigest

NodeSpec = namedtuple("NodeSpec", "dtype shape requires_grad expected", defaults=[True, 0])
Spec = namedtuple(
    "Spec",
    "nodes world_size quorum reduction accumulation non_finite",
    defaults=[1, 0, wire.SUM, wire.EXACT, wire.REJECT],
)
Contribution = namedtuple("Contribution", "node dtype shape data")
# round: None if the request names no round. checksum: None, or a number. extra: bytes behind the
# tensors.
Push = namedtuple(
    "Push",
    "contributions round worker sequence final checksum extra",
    defaults=[0, 0, 0, False, None, b""],
)
Close = namedtuple("Close", "round")
Pull = namedtuple("Pull", "round nodes", defaults=[()])  # nodes: empty means all nodes

# kind: the kind of the answer, for statistics. node, shapes: what the error message must name.
# states: allowed states of a pulled round. gradients: (node, contributions, bytes).
Answer = namedtuple(
    "Answer",
    "kind code round ignored states gradients node shapes",
    defaults=[OK, None, None, (), (), None, ()],
)


class Refused(Exception):
    """The job refuses a request. node, shapes: what the error message must name."""

    def __init__(self, code, what, node=None, shapes=()):
        super().__init__(code, what)
        name = wire.CODES[code]
        kind = f"{name}: {what}" if what else name
        self.answer = Answer(kind, code, node=node, shapes=shapes)


def body(push):
    return b"".join(c.data for c in push.contributions) + push.extra


def as_tensor(c):
    """Returns the elements of a contribution. An unknown dtype has none."""
    known = c.dtype in model.DTYPES
    return Tensor(c.dtype, c.shape, elements(c.dtype, c.data) if known else ())


class Round:
    def __init__(self, tape):
        self.grads = model.zeros(tape)
        self.given = (0,) * len(tape)  # number of accepted contributions
        self.keys, self.finals = {}, set()
        self.waiting = {}  # with a partial quorum: accepted lists of workers that are not final yet
        self.lists = []  # all lists in the order in which they were added: (contributions, Answer)


class Job:
    def __init__(self, spec):
        self.spec = spec
        self.tape = tuple(model.Node(n.dtype, n.shape, n.requires_grad) for n in spec.nodes)
        self.add = ADDITION[spec.accumulation]
        self.quorum = spec.quorum or spec.world_size
        self.partial = self.quorum < spec.world_size
        self.expects_all = {n.expected > 0 for n in spec.nodes if n.requires_grad} == {True}
        self.open = 0
        self.rounds = [Round(self.tape)]

    def ask(self, request):
        act = {Push: self.push, Close: self.close, Pull: self.pull}[type(request)]
        try:
            return act(request)
        except Refused as refused:
            return refused.answer

    # -- push: the checks have the order of docs/reference/protocol.md ------------------------

    def push(self, push):
        if push.worker >= self.spec.world_size:
            raise Refused(wire.INVALID_ARGUMENT, "no such worker")
        self.make_way_for(push.round)
        number = self.open if push.round is None else push.round
        key, print_ = (push.worker, push.sequence), self.print_of(push)
        if number <= self.open and key in self.rounds[number].keys:
            before, ignored = self.rounds[number].keys[key]
            if before != print_:
                raise Refused(wire.CONFLICT, "")
            return Answer("DUPLICATE", round=number, ignored=ignored)
        if number < self.open and self.is_needless_final(push):
            return Answer("ACCEPTED", round=number, ignored=0)
        if number != self.open:
            raise Refused(wire.STALE_ROUND if number < self.open else wire.FUTURE_ROUND, "")
        current = self.rounds[number]
        if push.worker in current.finals:
            raise Refused(wire.INVALID_ARGUMENT, "the worker is final")
        tensors = [(c.node, as_tensor(c)) for c in push.contributions]
        grads, given = self.fold(current, push, tensors)
        self.check_body(push, tensors, current)
        ignored = sum(not self.tape[id].requires_grad for id, _ in tensors)
        current.keys[key] = print_, ignored
        current.given = given
        answer = Answer("ACCEPTED", round=number, ignored=ignored)
        if self.partial:
            current.waiting.setdefault(push.worker, []).append((push, tensors, answer))
        else:
            current.grads = grads
            current.lists.append((push.contributions, answer))
        if push.final:
            self.final(current, push.worker)
        return answer

    def is_needless_final(self, push):
        is_empty = not push.contributions and not push.extra
        is_new = push.worker not in self.rounds[push.round].finals
        return self.expects_all and push.final and is_empty and is_new

    def print_of(self, push):
        """Returns what a repeated push must have in common with the first one."""
        said = [(c.node, c.dtype, c.shape, c.data) for c in push.contributions]
        return said, len(body(push)), push.final, push.checksum

    def fold(self, current, push, tensors):
        """Adds contributions with foldlM and addGradAll, and counts them."""

        def step(state, contribution):
            grads, given = state
            id, g = contribution
            grads = model.add_grad_all(self.tape, grads, id, g, self.add)
            if not self.tape[id].requires_grad:
                return grads, given
            if 0 < self.spec.nodes[id].expected <= given[id]:
                raise Refused(wire.INVALID_ARGUMENT, "has its expected contributions", id)
            return grads, given[:id] + (given[id] + 1,) + given[id + 1 :]

        try:
            return model.foldlm(step, (current.grads, current.given), tensors)
        except Error as error:
            what = "unknown dtype" if error.code == wire.INVALID_ARGUMENT else ""
            refused = Refused(error.code, what, error.node, error.shapes)
            current.lists.append((push.contributions, refused.answer))
            raise refused from None

    def check_body(self, push, tensors, current):
        data = body(push)
        if sum(wire.ITEM_BYTES[g.dtype] * model.size(g.shape) for _, g in tensors) != len(data):
            raise Refused(wire.MALFORMED, "")
        if push.checksum is not None and push.checksum != xxh3_64_intdigest(data):
            raise Refused(wire.CHECKSUM_MISMATCH, "")
        if self.spec.non_finite == wire.PROPAGATE:
            return
        for id, g in tensors:
            if self.tape[id].requires_grad and not all(map(finite, g.elements)):
                refused = Refused(wire.NON_FINITE, "", id)
                current.lists.append((push.contributions, refused.answer))
                raise refused

    # -- rounds -------------------------------------------------------------------------------

    def final(self, current, worker):
        """With a partial quorum, the pushes of a worker are added when it is final."""
        for push, tensors, answer in current.waiting.pop(worker, ()):
            current.grads = model.fold_contributions(self.tape, current.grads, tensors, self.add)
            current.lists.append((push.contributions, answer))
        current.finals.add(worker)
        if len(current.finals) >= self.quorum:
            self.next_round()

    def make_way_for(self, number):
        """A round with all its expected contributions closes when a request names the next one."""
        is_complete = all(self.complete(self.rounds[-1], id) for id in range(len(self.tape)))
        if number == self.open + 1 and self.expects_all and is_complete:
            self.next_round()

    def next_round(self):
        self.open += 1
        self.rounds.append(Round(self.tape))

    def close(self, close):
        if close.round > self.open:
            raise Refused(wire.FUTURE_ROUND, "")
        if close.round == self.open:
            self.next_round()
        return Answer("round closed")

    # -- pull ---------------------------------------------------------------------------------

    def pull(self, pull):
        self.make_way_for(pull.round)
        if pull.round > self.open:
            raise Refused(wire.FUTURE_ROUND, "")
        nodes = pull.nodes or range(len(self.tape))
        for id in nodes:
            if id >= len(self.tape):
                raise Refused(wire.UNKNOWN_NODE, "of a pull", id)
        current, is_open = self.rounds[pull.round], pull.round == self.open
        complete = all(self.complete(current, id) for id in nodes)
        if is_open and not complete:
            raise Refused(wire.DEADLINE_EXCEEDED, "")
        if not is_open and self.is_mean_of_nothing(current):
            raise Refused(wire.OUT_OF_RANGE, "a mean of nothing")
        gradients = []
        for id in nodes:
            data = read_out(current.grads[id], self.spec.reduction)
            if data is OUT or self.has_overflowed(current.grads[id].dtype, data):
                raise Refused(wire.OUT_OF_RANGE, "", id)
            gradients.append((id, current.grads[id].contributions, data))
        if is_open:
            kind, states = "pulled early", (wire.OPEN,)
        else:  # in a round that is closing, only complete nodes can be pulled
            kind, states = "pulled", (wire.CLOSED,) + (wire.OPEN,) * complete
        return Answer(kind, round=pull.round, states=states, gradients=tuple(gradients))

    def is_mean_of_nothing(self, current):
        has_sums = any(node.requires_grad for node in self.tape)
        is_empty = not any(slot.contributions for slot in current.grads)
        return self.spec.reduction == wire.MEAN and has_sums and is_empty

    def has_overflowed(self, dtype, data):
        is_finite = all(map(finite, elements(dtype, data)))
        return not is_finite and self.spec.non_finite != wire.PROPAGATE

    def complete(self, current, id):
        return (
            not self.tape[id].requires_grad
            or 0 < self.spec.nodes[id].expected <= (current.given[id])
        )
