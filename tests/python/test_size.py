# Tests _reservation.py.
"""Models that are large for their server, and trainings on a full server."""

import contextlib
import threading

import pytest
from conftest import die_with_the_tests, list_of
from server import SCALE, Server, wait_until

torch = pytest.importorskip("torch")

import gradfold.torch  # noqa: E402
from gradfold.torch import _reservation, _run, _store  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402
from gradfold.torch._rendezvous import Member, Rendezvous  # noqa: E402
from gradfold.torch._run import Run  # noqa: E402
from loops import KINDS, run_workers, train  # noqa: E402

MIB = 1 << 20


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    """The models here are 64 times smaller than real ones."""
    for module in (_store, _reservation):
        monkeypatch.setattr(module, "CHUNK", module.CHUNK // 64)


def model_of(elements, dtype=torch.float32):
    return torch.nn.ParameterList(torch.zeros(elements // 12, dtype=dtype) for _ in range(12))


def sum_of(model, *_):
    return sum(p.sum() for p in model)


def take_all_memory(server, job="other"):
    """Another job reserves whatever is free, to the last byte."""
    size = 0
    with gradfold.connect(list_of([server])) as client:
        for bit in reversed(range(32)):
            with contextlib.suppress(gradfold.ResourceExhausted):
                client.create_job(job, [], 1, reserve_bytes=size + (1 << bit))
                size += 1 << bit


def join(server, name, rank, optimizer=torch.optim.Adam, **options):
    """Returns a model of 4 MiB and its optimizer, as one of two workers."""
    model = model_of(MIB)
    return model, gradfold.torch.DistributedOptimizer(
        optimizer(model.parameters(), lr=0.5), model, list_of([server]), job=name, rank=rank,
        world_size=2, timeout=30 * SCALE, **options)


def step_until(model, opt, steps):
    while opt.round < steps:
        opt.zero_grad()
        sum_of(model).backward()
        opt.step()


def amsgrad(parameters, lr):
    """Its state is four times the model, and needs more memory than a run of two workers."""
    return torch.optim.Adam(parameters, lr=lr, amsgrad=True)


@pytest.mark.parametrize("kind", KINDS)
def test_the_refusal_names_the_option_before_the_first_step(name, kind):
    model, steps = torch.nn.Linear(6, 300_000), []
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with Server("--max-body-bytes", "5000000", preexec=die_with_the_tests) as server:
        with pytest.raises(gradfold.TooLarge, match="start gradfoldd with --max-body-bytes"):
            train(kind, list_of([server]), name, 0, 1, model, inner, 2, before=steps.append)
    assert not steps


@pytest.mark.parametrize("shared_memory", [False, True])
@pytest.mark.parametrize("elements, dtype, at_a_time, in_a_row", [
    (375_000_000, torch.bfloat16, 1, 1), (124_000_000, torch.float32, 1, 10),
    (124_000_000, torch.float32, 2, 1)])
def test_trainings_fit_a_machine_with_6_gib(name, elements, dtype, at_a_time, in_a_row,
                                            shared_memory):
    """The models and the server are divided by 64. The smaller model is that of GPT-2."""
    everybody = threading.Barrier(2 * at_a_time, timeout=60 * SCALE)

    def work(number):
        model = model_of(elements // 64, dtype)
        train("DistributedOptimizer", list_of([server]), f"{name}-{turn}-{number // 2}", number % 2,
              2, model, torch.optim.AdamW(model.parameters()), 3, sum_of,
              after=lambda _: everybody.wait(), shared_memory=shared_memory)
        return model[0][0].item()

    with Server("--memory", "86MiB", unix=True, preexec=die_with_the_tests) as server:
        for turn in range(in_a_row):
            [weight] = set(run_workers(2 * at_a_time, work))
            assert weight < 0


@pytest.mark.parametrize("shared_memory", [False, True])
@pytest.mark.parametrize("optimizer", [torch.optim.SGD, amsgrad])
def test_a_worker_is_started_again_on_a_full_server(name, caplog, monkeypatch, optimizer,
                                                    shared_memory):
    """The other job also takes what is free between two runs."""
    has_taken = threading.Event()

    def share_state(run, agreement, *arguments, real=Run._share_state):
        if agreement.step > 0:
            take_all_memory(server)
        return real(run, agreement, *arguments)

    def work(rank):
        model, opt = join(server, name, rank, optimizer, shared_memory=shared_memory)
        step_until(model, opt, 2)
        if rank == 1:
            opt.close(complete=False)
            take_all_memory(server)
            has_taken.set()
            model, opt = join(server, name, rank, optimizer, shared_memory=shared_memory)
        assert has_taken.wait(30 * SCALE)
        with opt:
            step_until(model, opt, 5)
        return model[0]

    monkeypatch.setattr(Run, "_share_state", share_state)
    with Server("--memory", "32MiB", unix=True, preexec=die_with_the_tests) as server:
        assert torch.equal(*run_workers(2, work))
    assert "may lack" not in caplog.text


def test_a_training_keeps_its_memory_when_the_server_is_restarted(name, tmp_path):
    """The other job takes all that it can before the workers notice the restart."""
    options = ("--memory", "32MiB", "--state-dir", str(tmp_path / "state"))

    def begin(rank):
        model, opt = join(first, name, rank)
        step_until(model, opt, 2)
        return model, opt

    def go_on(rank):
        model, opt = workers[rank]
        with opt:
            step_until(model, opt, 4)
        return model[0]

    with Server(*options, preexec=die_with_the_tests) as first:
        workers = run_workers(2, begin)
    with Server(*options, listen=(list_of([first]),), preexec=die_with_the_tests) as second:
        take_all_memory(second)
        assert torch.equal(*run_workers(2, go_on))


@pytest.mark.parametrize("workers", [1, 8, 64, 1024])
def test_the_small_parts_of_a_training_fit_their_reservation(client, name, workers):
    rendezvous, parts = Rendezvous(client, name, 0, workers, 0), Parts(name)
    _reservation.Reservation(client, parts.reservation).require(workers * _run._MEMBER_BYTES)
    left = client.ping().memory_left
    rendezvous.poll(Member(False, 0, 0, 0))  # creates the part
    for rank in range(2 * workers):  # each worker was started twice
        client.put(parts.rendezvous, f"run/member/{2**62 + rank}", bytes(80))
    client.put(parts.rendezvous, "run/agreement", bytes(32 + 8 * workers))
    for number in range(4):  # the two barriers of this run, and those of the run before
        client.create_job(parts.left[number], [gradfold.Node("", (), "i64")], workers,
                          retain_rounds=1, helper=True, durability="memory")
    assert len(client.parts(name)) == 6 and client.ping().memory_left == left


def test_a_training_that_does_not_fit_is_refused_in_all_workers(name):
    def work(rank):
        with pytest.raises(gradfold.ResourceExhausted, match="bytes"):
            join(server, name, rank)

    with Server("--memory", "16MiB", preexec=die_with_the_tests) as server:
        run_workers(2, work)


def test_a_state_that_does_not_fit_is_foretold_and_refused_in_all_workers(name, caplog):
    """Only the worker that sends the state knows its size."""
    def work(rank):
        model, opt = join(server, name, rank)
        step_until(model, opt, 1)
        opt.state[model[0]]["large"] = torch.zeros(6 * MIB)
        step_until(model, opt, 2)
        if rank == 1:
            opt.close(complete=False)
        with pytest.raises(gradfold.ResourceExhausted):
            join(server, name, 1) if rank == 1 else step_until(model, opt, 3)
        opt.close(complete=False)

    with Server("--memory", "28MiB", preexec=die_with_the_tests) as server:
        run_workers(2, work)
    assert caplog.text.count("may lack the memory to start a worker") == 1


@pytest.mark.parametrize("kind", ["ElasticOptimizer", "DiLoCo"])
@pytest.mark.parametrize("memory, fits", [("96MiB", True), ("64MiB", False)])
def test_states_are_stored_on_a_full_server_if_they_were_reserved(name, caplog, kind, memory, fits):
    model = model_of(MIB)

    def after(step):
        if step == 1:
            take_all_memory(server)
        if step == 9 and fits:
            wait_until(lambda: "cannot store" in caplog.text or any(
                number >= 4 and part.open_round
                for number, part in Parts(name).states.describe(client)), "later states")

    with Server("--memory", memory, preexec=die_with_the_tests) as server, \
            gradfold.connect(list_of([server])) as client:
        train(kind, list_of([server]), name, 0, 1, model, torch.optim.Adam(model.parameters()), 10,
              sum_of, after=after, state_every=2)
    assert ("may lack the memory to store" in caplog.text) != fits
    assert ("cannot store" in caplog.text) != fits


def test_a_version_that_a_killed_process_has_left_makes_room_for_the_next(name):
    parts, data = Parts(name), [torch.zeros(4 * MIB, dtype=torch.uint8).numpy()]
    with Server("--memory", "32MiB", preexec=die_with_the_tests) as server, \
            gradfold.connect(list_of([server])) as client:
        _reservation.Reservation(client, parts.reservation).require(
            2 * _reservation.version_bytes(4 * MIB))
        take_all_memory(server)
        store = _store.Store(client, parts.states)
        store.write(0, data)
        store._send(1, [(_store.CHUNK, 0)] * (4 * MIB // _store.CHUNK), [])
        store.store(2, data)
        store.finish()
        assert store.read()[0] == 2


@pytest.mark.parametrize("nodes, elements, dtype, workers", [
    (1, 1 << 24, "f32", 2), (1, 1 << 24, "bf16", 64), (3000, 1, "f32", 1), (3000, 100, "f64", 64),
    (128, 1000, "f32", 32), (3000, 1000, "bf16", 8), (1000, 1, "f32", 1024),
    (1, 60_000, "f32", 256)])
def test_the_server_needs_no_more_for_a_run_than_was_reserved(client, name, nodes, elements, dtype,
                                                              workers):
    run = [gradfold.Node(f"{i:0200}", (elements,), dtype, expected=workers) for i in range(nodes)]
    _reservation.Reservation(client, Parts(name).reservation).require(
        _reservation.run_bytes(run, workers))
    left = client.ping().memory_left
    client.create_job(Parts(name).runs[1], run, workers, retain_rounds=1, durability="memory")
    assert client.ping().memory_left == left
    client.delete_job(name)
