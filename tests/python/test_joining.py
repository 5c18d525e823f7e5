"""Machines that join a training with DiLoCo later than others, or with another checkpoint."""

import threading
import time

import pytest

torch = pytest.importorskip("torch")

from loops import build, draw, loss_of, run_workers  # noqa: E402
from server import SCALE  # noqa: E402

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402

torch.set_num_threads(1)
EVERY = 4


def start(address, job, lr=0.1, grace=0.1, **options):
    model = build(lambda: torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Linear(5, 3)))
    model[0].weight.requires_grad_(False)
    inner = torch.optim.SGD(model.parameters(), lr=lr)
    schedule = torch.optim.lr_scheduler.LinearLR(inner, 0.1, 1, 100)
    outer = gt.DiLoCo(inner, model, address, job=job, sync_every=EVERY, overlap=False, wire="f32",
                      grace=grace, timeout=30 * SCALE, stateful=[schedule], **options)
    return model, inner, schedule, outer


def test_a_new_machine_goes_on_where_the_others_are(address, name, monkeypatch):
    """It joins in the middle of a round. Before, the others have changed a frozen weight, as it
    happens when an adapter is merged. After its first round, its schedule is theirs, too."""
    monkeypatch.setattr(gt._fragment, "_JOIN_SECONDS", 60 * SCALE)
    merge, late, rounds = 1, draw.randint(2, 6), 10
    place = EVERY * late + draw.randrange(EVERY)
    ready, joined = threading.Barrier(3, timeout=60 * SCALE), threading.Event()

    def work(number):
        if number == 2:
            ready.wait()
        model, inner, schedule, outer = start(address, name, rounds=rounds, min_workers=2,
                                              grace=60 * SCALE)
        seen, steps = {}, 0
        with outer:
            if number == 2:
                joined.set()
                assert outer.round == late and schedule.last_epoch == EVERY * late
            while not outer.done:
                seen.setdefault(outer.round, schedule.last_epoch)
                if number < 2 and steps == EVERY * merge:
                    model[0].weight.data += 1
                if number < 2 and steps == place:
                    ready.wait()
                    joined.wait(60 * SCALE)
                loss_of(model, steps, number).backward()
                inner.step()
                inner.zero_grad()
                schedule.step()
                steps += 1
        return {**model.state_dict(), "epoch": torch.tensor(schedule.last_epoch)}, seen

    (first, seen), *others = run_workers(3, work)
    for state, their in others:
        assert all(torch.equal(first[key], state[key]) for key in first)
        assert all(seen[number] == epoch for number, epoch in their.items() if number != late)


def train(address, job, rounds, saved=None, lr=0.1, begun=None, **options):
    """Returns the state of DiLoCo after so many rounds."""
    model, inner, _, outer = start(address, job, lr, rounds=rounds, outer_momentum=0, **options)
    if saved:
        outer.load_state_dict(saved)
    with outer:
        if begun:
            begun.set()
        while not outer.done:
            loss_of(model, 0, 0).backward()
            inner.step()
            inner.zero_grad()
    return outer.state_dict()


@pytest.mark.parametrize("other", ["older", "none"])
def test_the_newest_checkpoint_counts_whoever_starts_first(address, name, other):
    """Without learning, the weights at the end are those of the checkpoint that was used."""
    count = draw.randint(1, 5)
    older = train(address, f"{name}-a", count)
    newer = train(address, f"{name}-b", count + draw.randint(1, 3), older)
    order, begun = draw.sample([older if other == "older" else None, newer], 2), threading.Event()

    def work(number):
        if number:
            begun.wait(60 * SCALE)
        return train(address, name, 10, order[number], lr=0.0, begun=begun, min_workers=2)

    [(_, _, _, expected, _)] = newer["fragments"]
    for state in run_workers(2, work):
        [(_, _, _, weights, _)] = state["fragments"]
        assert (weights == expected).all(), f"the newer one first: {order[0] is newer}"
        assert state["origins"] == newer["origins"]


def test_others_can_push_before_the_worker_with_the_checkpoint_has_joined(address, name,
                                                                          monkeypatch):
    saved, begun = train(address, f"{name}-a", 1), threading.Event()
    replace = gt._fragment.Fragment._replace
    monkeypatch.setattr(gt._fragment.Fragment, "_replace",
                        lambda *arguments: replace(*arguments) or time.sleep(0.5))

    def work(number):
        assert number == 0 or begun.wait(60 * SCALE)
        return train(address, name, 2, saved if number else None, begun=begun, min_workers=2)

    assert [state["origins"] for state in run_workers(2, work)] == [saved["origins"]] * 2


def test_a_checkpoint_that_would_have_no_effect_is_refused(address, name):
    """The others have begun without it, and have made a round."""
    saved = train(address, f"{name}-a", draw.randint(1, 5))
    train(address, name, draw.randint(1, 9))
    with pytest.raises(gradfold.AlreadyExists, match="with a checkpoint of round .* began without"):
        train(address, name, 10, saved)
