"""Checks the theorems of model.py on the lists, arrays and tapes of a case."""

import graphs
import model
from arithmetic import ADDITION
from job import as_tensor
from model import Error
from wire import EXACT, IN_ORDER


def of_the_lists(case, current):
    """Checks addGradAll for each contribution of a round."""
    tape, add, checked = case.job.tape, ADDITION[case.spec.accumulation], 0
    grads = model.zeros(tape)
    for contributions, answer in current.lists:
        acc = grads
        for c in contributions:
            try:
                model.add_grad_all_size_preserved(tape, acc, c.node, as_tensor(c), add)
                acc = model.add_grad_all(tape, acc, c.node, as_tensor(c), add)
            except Error:
                break
            checked += 1
        if answer.code == 0:
            grads = acc
    assert grads == current.grads, "an error left something in the array"
    return checked


def of_the_array(case, current):
    """Checks the fold over consecutive nodes: adds the sums of the longest run of trained nodes
    again."""
    tape, add, run = case.job.tape, ADDITION[case.spec.accumulation], (0, 0)
    for start in range(len(tape)):
        stop = start
        while stop < len(tape) and tape[stop].requires_grad:
            stop += 1
        run = max(run, (stop - start, start))
    length, start = run
    contrib = [slot._replace(contributions=1) for slot in current.grads[start : start + length]]
    model.fold_is_pointwise_addition(tape, current.grads, start, contrib, add)
    return 1


def of_the_tape(graph, served, add):
    """Checks each step of the backward loop. served: the gradients of the job's model, which must
    be equal; None: not compared."""
    tape, acc = graphs.start(graph, add)
    for id in reversed(range(len(tape))):
        try:
            model.step_preserves_size(tape, acc, id, add)
            acc = model.backward_dense_from_step(tape, acc, id, add)
        except Error:
            return 0
    assert acc == graphs.dense(graph, add), "the loop, and step by step, differ"
    assert served is None or acc == served, "the loop, and what was served, differ"
    return len(tape)


def check(case):
    """Returns the number of checked instances. Raises AssertionError if a theorem does not hold."""
    checked = 0
    if not case.broken:
        for current in case.job.rounds:
            checked += of_the_lists(case, current) + of_the_array(case, current)
    if case.graph:
        checked += of_the_tape(case.graph, case.job.rounds[0].grads, ADDITION[EXACT])
        checked += of_the_tape(case.graph, None, ADDITION[IN_ORDER])
    return checked
