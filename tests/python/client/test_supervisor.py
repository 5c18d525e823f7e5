# Tests _cli/supervisor.py.
"""The rules of `gradfold worker` as a table. No process runs, and no clock."""

import logging
import signal

import pytest

from _gradfold_startup.report import Kind
from gradfold._cli.supervisor import (
    Answer,
    Closed,
    Kill,
    Leave,
    Log,
    Lookup,
    LookUpResult,
    Message,
    SignalAll,
    Start,
    StoreReceipts,
    Supervisor,
    Tick,
)

SIGNAL = Message(0, Kind.SIGNAL)
SUCCESS = StoreReceipts(())


def tells(worker, kind, value=None):
    return Message(worker, kind, value, connection=-1)


def asks(worker, kind, value=None):
    """The answer goes to the connection with the worker's number."""
    return Message(worker, kind, value, connection=worker)


def exits(worker, status=0):
    return tells(worker, Kind.EXITED, status)


def enters_loop(worker, own_id=7, visible_id=None):
    lives = Message(worker, Kind.LIVES, own_id, 100 + worker, visible_id or 1000 + worker)
    return [(lives,), (tells(worker, Kind.ENTER, own_id),)]


STARTED = [(tells(0, Kind.JOINED), Start(1), Start(2))]
TRAINED = [
    *STARTED,
    *((tells(worker, Kind.LOOP),) for worker in range(3)),
    *((tells(worker, Kind.LOOP_RESULT, True),) for worker in range(3)),
]
REPORTED = [*TRAINED, (tells(1, Kind.REPORTER, True),)]

# Each row is an event, and then its actions. A text stands for a warning or an error that has it.
# The last entry is whether the command has a result, or None if it still runs.
TABLE = {
    "the others start when the first worker has joined, and only once": [
        (asks(0, Kind.TRAIN), Answer(0, True)),
        (tells(0, Kind.LOOP),),
        *STARTED,
        (tells(0, Kind.JOINED),),
        None,
    ],
    "no other worker starts if the first one ends before its loop": [
        (exits(0, 3), "A has ended with status 3", "were not started"),
        False,
    ],
    "a worker that fails in its loop is not restarted": [
        *STARTED,
        (exits(0, -9), "A was killed by signal 9"),
        (Tick(1, is_oom_recent=True),),
        (exits(1, 137), "out of memory"),
        None,
    ],
    "each start of a script in one worker gets the next number": [
        *STARTED,
        (asks(0, Kind.START, "a"), Answer(0, 0)),
        (asks(1, Kind.START, "a"), Answer(1, 0)),
        (asks(0, Kind.START, "b"), Answer(0, 0)),
        (asks(0, Kind.START, "a"), Answer(0, 1)),
        None,
    ],
    "a GPU has one worker": [
        *STARTED,
        (asks(0, Kind.GPU, "0"), Answer(0, True)),
        (asks(0, Kind.GPU, "0"), Answer(0, True)),
        (asks(1, Kind.GPU, "1"), Answer(1, True)),
        (asks(2, Kind.GPU, "0"), Answer(2, False)),
        (exits(2), "chooses its own GPU"),
        None,
    ],
    "a second training of a Trainer fails, even if the script hides that": [
        (asks(0, Kind.TRAIN), Answer(0, True)),
        (tells(0, Kind.FINISHED), Start(1), Start(2)),
        (asks(0, Kind.TRAIN), Answer(0, False)),
        (exits(0), "a second time"),
        None,
    ],
    "the servers tell whether a program in C has the result": [
        *STARTED,
        (exits(0), LookUpResult(0)),
        (Lookup(0, None), "without joining"),
        (exits(1), LookUpResult(1)),
        (Lookup(1, False), "has left before the end"),
        (exits(2), LookUpResult(2)),
        (Lookup(2, True), SUCCESS),
        True,
    ],
    "only a success stores receipts": [
        *TRAINED,
        (tells(0, Kind.RECEIPT, "lost"),),
        (tells(1, Kind.RECEIPT, "kept"),),
        (exits(0, 1), "status 1"),
        (exits(1), StoreReceipts(("kept",))),
        None,
    ],
    "the reporter gets the turn although it comes last, and its success ends the others": [
        *REPORTED,
        (asks(0, Kind.TURN),),
        (asks(1, Kind.TURN), Answer(1, False)),
        (exits(1), SUCCESS, Kill(0)),
        (asks(2, Kind.TURN), Kill(2)),
        (exits(0, -9), Answer(0, None)),
        (Closed(2),),
        (exits(2, -9),),
        True,
    ],
    "another worker replaces a reporter that fails in its turn": [
        *REPORTED,
        (asks(2, Kind.TURN),),
        (asks(1, Kind.TURN), Answer(1, False)),
        (exits(1, 1), "status 1", Answer(2, True)),
        None,
    ],
    "a reporter that dies before its turn keeps nobody waiting": [
        *REPORTED,
        (asks(2, Kind.TURN),),
        (exits(1, -9), "signal 9", Answer(2, False)),
        None,
    ],
    "a worker that learns late that it has reported still uploads": [
        *TRAINED,
        (asks(0, Kind.TURN), Answer(0, False)),
        (tells(1, Kind.REPORTER, True),),
        (asks(1, Kind.TURN),),
        (exits(0), SUCCESS, Answer(1, False)),
        None,
    ],
    "all processes of a worker get its turn": [
        *REPORTED,
        (asks(2, Kind.TURN),),
        (Message(2, Kind.TURN, connection=3),),
        (exits(1, -9), "signal 9", Answer(2, False), Answer(3, False)),
        None,
    ],
    "a process that has died while it waited gets no turn": [
        *TRAINED,
        (asks(0, Kind.TURN), Answer(0, False)),
        (asks(1, Kind.TURN),),
        (asks(2, Kind.TURN),),
        (Closed(1),),
        (exits(0, 1), "status 1", Answer(2, False)),
        None,
    ],
    "the reporter of a later training keeps nobody out of that training": [
        *REPORTED,
        (asks(0, Kind.TURN),),
        (asks(1, Kind.TURN), Answer(1, False)),
        (tells(1, Kind.END_TURN), Answer(0, False)),
        (tells(1, Kind.REPORTER, True),),
        (asks(2, Kind.TURN),),
        (tells(0, Kind.END_TURN), Answer(2, False)),
        None,
    ],
    "loops get SIGTERM first, and keep their loaders until they have left": [
        *STARTED,
        *enters_loop(0),
        *enters_loop(1),
        *enters_loop(2),
        (tells(2, Kind.LEAVE, 7),),
        (SIGNAL, Leave(frozenset({1000, 1001}))),
        (asks(0, Kind.IS_IN_LOOP, 7), Answer(0, True)),
        (tells(0, Kind.LEAVE, 7),),
        (asks(0, Kind.IS_IN_LOOP, 7), Answer(0, False)),
        (Closed(100),),
        (Closed(101), SignalAll(signal.SIGTERM)),
        *((exits(worker, 143),) for worker in range(3)),
        False,
    ],
    "after a signal, no worker starts": [
        (SIGNAL, Leave(frozenset()), SignalAll(signal.SIGTERM)),
        (tells(0, Kind.JOINED),),
        (exits(0),),
        False,
    ],
    "a second signal kills all": [
        *enters_loop(0),
        (SIGNAL, Leave(frozenset({1000}))),
        (SIGNAL, SignalAll(signal.SIGKILL)),
        False,
    ],
    "a signal in the last step leaves no worker waiting for its turn": [
        *REPORTED,
        *enters_loop(0),
        (SIGNAL, Leave(frozenset({1000}))),
        (asks(0, Kind.TURN),),
        (asks(1, Kind.TURN), Answer(1, False)),
        (exits(1), SUCCESS, Kill(0)),
        None,
    ],
    "the command's signal may come after that of a loop's shell script": [
        *enters_loop(0),
        (exits(0, -15), "signal 15", "were not started"),
        (Tick(1),),
        (SIGNAL, Leave(frozenset({1000}))),
        (Tick(40),),
        (Closed(100), SignalAll(signal.SIGTERM)),
        False,
    ],
    "the command waits only briefly for that signal": [
        (Tick(10),),
        (exits(0, 143), "status 143", "were not started"),
        (Tick(11),),
        (Tick(12),),
        False,
    ],
    "a first worker without a job is named once": [
        (Tick(49),),
        (Tick(50), "must not wait for them"),
        (Tick(500),),
        None,
    ],
    "a worker that lacks the job's result for long is named once": [
        *TRAINED,
        *enters_loop(2),
        (tells(2, Kind.LOOP_RESULT, False),),
        (Tick(100, True),),
        (Tick(110, False),),
        (Tick(120, True),),
        (Tick(140, True), "C (process 1002) is still in its training loop"),
        (Tick(999, True),),
        None,
    ],
    "a stranger's question gets no answer but None": [(asks(9, Kind.TURN), Answer(9, None)), None],
}


@pytest.mark.parametrize("rows", TABLE.values(), ids=TABLE)
def test_the_supervisor(rows):
    supervisor = Supervisor("job", ["A", "B", "C"])
    assert [action for action in supervisor.start() if not isinstance(action, Log)] == [Start(0)]
    *steps, outcome = rows
    for event, *expected in steps:
        assert not supervisor.is_done, event
        actions = [
            action
            for action in supervisor.take(event)
            if not isinstance(action, Log) or action.level > logging.INFO
        ]
        assert len(actions) == len(expected), (event, actions)
        for action, wanted in zip(actions, expected):
            assert wanted in action.text if isinstance(wanted, str) else action == wanted, event
    assert (supervisor.has_result if supervisor.is_done else None) == outcome
