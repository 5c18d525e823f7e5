"""Steps that one worker repeats, and trainings that go on from a checkpoint."""

import collections
import contextlib
import copy
import threading

import pytest

torch = pytest.importorskip("torch")

from conftest import die_with_the_tests  # noqa: E402
from loops import KINDS, build, data, draw, run_workers, train, train_alone  # noqa: E402
from server import Server, wait_until  # noqa: E402

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from gradfold.torch import _run  # noqa: E402
from gradfold.torch._state import pack  # noqa: E402

torch.set_num_threads(1)


def layers():
    return torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.BatchNorm1d(5), torch.nn.Tanh(),
                               torch.nn.Linear(5, 3))


def fail(_):
    raise MemoryError("no memory")


@pytest.mark.parametrize("accumulate", [1, 3])
def test_batches_that_one_worker_drops_do_not_count(address, name, accumulate):
    """The oracle is one process that uses only the other batches."""
    steps = 8

    def losses_of(model, step, number):
        for part in range(accumulate):
            x = data(10 * step + part, number)
            yield (model(x) - 0.5).square().mean() / accumulate

    def drop(model, number, way):
        """Drops a batch before, during or between its backward passes."""
        if way != "before":
            for _ in range(accumulate - 1):
                model(data(999, number)).sum().backward()
        if way == "during":  # the gradients of the last layer were sent
            middle = model[0](data(998, number))
            middle.register_hook(fail)
            with pytest.raises(MemoryError):
                model[3](model[1](middle)).sum().backward()

    def work(number):
        model = build(layers)
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
        seen = []
        drops = dict(zip(draw.sample(range(steps), 3), ("before", "during", "between")))
        with gt.DistributedOptimizer(inner, model, address, rank=number, world_size=2, job=name,
                                     accumulate=accumulate, bucket_bytes=1) as opt:
            for step in opt.steps(steps):
                seen.append(step)
                opt.zero_grad()
                if step in drops:
                    drop(model, number, drops.pop(step))
                    continue
                for loss in losses_of(model, step, number):
                    loss.backward()
                opt.step()
            assert opt.round == steps and seen[-1] == steps - 1
            assert len(seen) == steps + 3
        return model

    first, second = run_workers(2, work)
    for key, value in first.state_dict().items():
        assert torch.equal(value, second.state_dict()[key]), key
    alone = build(layers)
    inner = torch.optim.SGD(alone.parameters(), lr=0.1, momentum=0.5)
    for step in range(steps):
        inner.zero_grad()
        for number in range(2):
            for loss in losses_of(alone, step, number):
                (loss / 2).backward()
        inner.step()
    for a, b in zip(first.parameters(), alone.parameters()):
        assert torch.allclose(a, b, atol=1e-5)


@pytest.mark.parametrize("world_size", [2, 3])
def test_a_step_that_somebody_closes_is_repeated(address, name, client, world_size):
    """As by `gradfold close`, when only worker 0 has pushed. The oracle is an undisturbed job."""
    def close():
        wait_until(lambda: client.describe(name).rounds[-1].final_workers, "the push of worker 0")
        client.close_round(client.describe(name), 0)

    def wrap(model, number, job):
        return gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, address,
                                       rank=number, world_size=world_size, job=job)

    def work(number, job):
        model = build(layers)
        if job == name and number > 0:  # this worker fails, and is started again
            failed = wrap(model, number, job)
            others.wait()
            failed.close(complete=False)
        with wrap(model, number, job) as opt:
            for step in opt.steps(2):
                opt.zero_grad()
                model(data(step, number)).square().sum().backward()
                opt.step()
        return pack(model.state_dict()).tobytes()

    others = threading.Barrier(world_size - 1, close)
    assert run_workers(world_size, lambda number: work(number, name)) == \
        run_workers(world_size, lambda number: work(number, f"{name}-alone"))


def test_backward_passes_after_a_step_do_not_count(address, name):
    """Sophia does this for its Hessian, others for the gradients of a validation batch."""
    def work(number):
        model, seen = build(layers), []
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        with gt.DistributedOptimizer(inner, model, address, rank=number, world_size=2,
                                     job=name) as opt:
            for step in opt.steps(5):
                seen.append(step)
                for extra in (False, True):
                    model(data(step, number)).sum().backward()
                    if not extra:
                        opt.step()
                    opt.zero_grad()
        assert seen == list(range(5))

    run_workers(2, work)


def test_the_state_of_the_optimizer_can_be_cleared_or_replaced_in_a_step(address, name):
    """As it is done after a search for a learning rate. The oracle is the plain optimizer."""
    def work(job=""):
        model, seen = build(layers), []
        opt = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        begin = copy.deepcopy(opt.state_dict())
        if job:
            opt = gt.DistributedOptimizer(opt, model, address, rank=0, world_size=1, job=job)
        for step in opt.steps(9) if job else range(9):
            seen.append(step)
            opt.zero_grad()
            model(data(step, 0)).square().sum().backward()
            opt.step()
            if step == 2:
                opt.load_state_dict(begin)
            if step == 5:
                opt.__setstate__({"state": collections.defaultdict(dict)})
        assert seen == list(range(9))
        return model.state_dict()

    for found, right in zip(work(name).values(), work().values()):
        assert torch.equal(found, right)


class Divided(torch.optim.SGD):
    """Keeps a momentum only for its own part of the parameters, as some versions of Muon do."""

    def step(self, closure=None):
        super().step()
        for parameter in self.param_groups[0]["params"][self.number::2]:
            del self.state[parameter]


def test_an_optimizer_that_divides_its_state_is_refused(address, name):
    """Worker 0 counts as right. It ends after the step in which worker 1 finds the difference."""
    refused = pytest.raises(RuntimeError, match="must keep its whole state on each worker")

    def work(number):
        model = build(lambda: torch.nn.Linear(6, 3))
        inner = Divided(model.parameters(), lr=0.1, momentum=0.9)
        inner.number = number
        with gt.DistributedOptimizer(inner, model, address, rank=number, world_size=2,
                                     job=name) as opt:
            with refused if number == 1 else contextlib.nullcontext():
                for step in opt.steps(2):
                    model(data(step, number)).sum().backward()
                    opt.step()
                    opt.zero_grad()

    run_workers(2, work)


def test_a_worker_that_misses_an_unfreezing_is_refused(address, name):
    """As a restarted one does that begins after the step in which the program unfreezes a layer."""
    refused = pytest.raises(RuntimeError, match="what is frozen differs")

    def work(number):
        model = build(layers)
        with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, address,
                                     rank=number, world_size=2, job=name) as opt:
            model[0].requires_grad_(False)
            with refused if number == 1 else contextlib.nullcontext():
                for step in opt.steps(3):
                    if step == 2 and number == 0:
                        model[0].requires_grad_(True)
                    model(data(step, number)).sum().backward()
                    opt.step()
                    opt.zero_grad()

    run_workers(2, work)


@pytest.mark.skipif(not hasattr(torch.amp, "GradScaler"), reason="PyTorch scales only on GPUs")
def test_a_process_without_micro_batches_can_use_a_scaler(address, name):
    def work(number):
        model = build(lambda: torch.nn.Linear(6, 3))
        inner, scaler = torch.optim.SGD(model.parameters(), lr=0.1), torch.amp.GradScaler("cpu")
        with gt.ElasticOptimizer(inner, model, address, job=name, micro_batches=1,
                                 stateful=[scaler]) as opt:
            for step in opt.steps(4):
                for j in opt.mine():
                    scaler.scale(model(data(step, j)).square().sum()).backward()
                scaler.step(opt)
                scaler.update()
        return model

    first, second = run_workers(2, work)
    assert torch.equal(first.weight, second.weight)


def test_an_option_that_was_changed_in_vain_is_told(address, name, caplog):
    """The state of the training replaces what the program sets after it has loaded a checkpoint."""
    def play(total, lr, saved=None):
        model = build(layers)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        if saved:
            inner.load_state_dict(saved)
            inner.param_groups[0]["lr"] = lr
        opt = gt.ElasticOptimizer(inner, model, address, job=name, micro_batches=1)
        for step in opt.steps(total):
            for j in opt.mine():
                model(data(step, j)).sum().backward()
            opt.step()
            if step == 2:
                break
        opt.close(complete=False)
        return opt.state_dict()

    saved = play(5, 0.1)
    for lr, words in ((0.1, False), (0.01, True)):
        caplog.clear()
        assert play(4 + words, lr, saved)["param_groups"][0]["lr"] == 0.1
        assert any("lr is 0.1, as in the training that goes on" in text
                   for text in caplog.messages) == words


class Student(torch.nn.Module):
    """Learns from a teacher that follows, in the forward pass or when the program says so."""

    def __init__(self):
        super().__init__()
        self.student, self.teacher = torch.nn.Linear(6, 3), torch.nn.Linear(6, 3)
        self.teacher.requires_grad_(False)
        self.follows_in_forward = False

    def follow(self):
        for slow, fast in zip(self.teacher.parameters(), self.student.parameters()):
            slow.data = 0.9 * slow.data + 0.1 * fast.data

    def forward(self, x):
        if self.follows_in_forward:
            self.follow()
        return self.student(x) - 0.5 * self.teacher(x)


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("kind, moment", [
    ("DistributedOptimizer", "begin"), ("DistributedOptimizer", "forward"),
    ("DistributedOptimizer", "end"), ("ElasticOptimizer", "begin"), ("ElasticOptimizer", "end")])
def test_a_new_process_repeats_whole_steps(address, name, kind, moment):
    """At this moment of the loop, the program changes the learning rate and a teacher."""
    when = draw.randrange(3, 9)

    def play(job, stops):
        def work(number, stops=stops):
            model = build(Student)
            inner = torch.optim.SGD(model.student.parameters(), lr=0.1, momentum=0.5)
            schedule = torch.optim.lr_scheduler.StepLR(inner, 2, 0.8)
            model.follows_in_forward = moment == "forward"

            def change(place, step):
                if place == ("begin" if moment == "forward" else moment):
                    schedule.step()
                    if moment != "forward":
                        model.follow()
                if place == "begin" and step == when and number == 1 and stops:
                    raise InterruptedError

            try:
                train(kind, address, job, number, 2, model, inner, 12, stateful=[schedule],
                      before=lambda step: change("begin", step),
                      after=lambda step: change("end", step),
                      **{"state_every": 2} if kind == "ElasticOptimizer" else {})
            except InterruptedError:
                return work(number, stops=False)
            return pack([model.state_dict(), schedule.get_last_lr()]).tobytes()

        return run_workers(2, work)

    assert len({*play(name, stops=False), *play(f"{name}-stopped", stops=True)}) == 1, when


def test_two_optimizers_go_on_with_the_same_iteration(address, name, monkeypatch):
    """All workers stop after any step of any model. A state is stored as often as possible."""
    monkeypatch.setattr(_run, "_STORE_COST", 1e9)
    monkeypatch.setattr(gt._store, "_LINK_COST", 1e9)
    order, first = draw.sample([0, 1, 1], 3), draw.randrange(7, 18)  # one has two steps in each

    def play(job, stop):
        monkeypatch.setattr(_run, "_begun", set())  # as in a new process
        models, made = [build(layers, seed) for seed in range(2)], []
        both = [gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5),
                                        model, address, rank=0, world_size=1, job=f"{job}-{i}")
                for i, model in enumerate(models)]
        for step in both[0].steps(9):
            for part, i in enumerate(order):
                if len(made) < stop:
                    models[i](data(step, part)).square().mean().backward()
                    both[i].step()
                    both[i].zero_grad()
                    made.append(step)
                    both[0]._run._states.finish()
                    both[1]._run._states.finish()
            if len(made) == stop:
                break
        for opt in both:
            opt.close(complete=len(made) < stop)
        return made[0], pack([model.state_dict() for model in models]).tobytes()

    _, right = play(name, 99)
    for stop in range(first, first + 3):
        play(f"{name}-{stop}", stop)
        assert play(f"{name}-{stop}", 99) == ((stop - 1) // 3, right), (order, stop)


@pytest.mark.parametrize("fragments", [1, 3])
def test_diloco_goes_on_from_a_checkpoint_on_a_new_server(address, name, tmp_path, fragments):
    """Several fragments are exchanged in turn. Then a checkpoint lacks the local steps since the
    last exchange of each, so that only its own state can be compared."""
    path, every, first, last = str(tmp_path / "saved"), 3, draw.randint(1, 4), 7

    def play(where, job, begin, end):
        """Saves a checkpoint after the last step."""
        model = build(layers)[::3]  # without BatchNorm
        inner = torch.optim.Adam(model.parameters(), lr=0.01)
        saved = gt.load_checkpoint(path, model, inner) if begin else None
        outer = gt.DiLoCo(inner, model, where, job=job, sync_every=every, overlap=False,
                          wire="f32", grace=0.1, fragments=fragments)
        if saved:
            outer.load_state_dict(saved["outer"])
        with outer:
            assert outer.round == begin
            if saved:
                assert pack(outer.state_dict()).tobytes() == pack(saved["outer"]).tobytes()
            for step in range(every * begin, every * end):
                inner.zero_grad()
                (model(data(step, 0)) - 0.5).square().mean().backward()
                inner.step()
            gt.save_checkpoint(path, model, inner, outer=outer.state_dict())
            return pack(outer.state_dict()["fragments"]).tobytes()

    undisturbed = play(address, name, 0, last)
    play(address, f"{name}-a", 0, first)
    with Server(preexec=die_with_the_tests) as server:
        restarted = play("{}:{}".format(*server.address), f"{name}-b", first, last)
    assert fragments > 1 or restarted == undisturbed


@pytest.mark.parametrize("kind", KINDS)
def test_all_workers_stop_when_their_job_is_deleted(address, name, client, kind):
    both_train, deleted = threading.Event(), threading.Event()

    def work(number):
        model, seen = build(layers), []
        model[1] = torch.nn.Identity()

        def before(step):
            seen.append(step)
            if number == 1:
                both_train.set()
                assert step < 6 or deleted.wait(60)  # an elastic worker would run ahead
            elif step == 5:
                assert both_train.wait(60)
                client.delete_job(name)
                deleted.set()

        with pytest.raises(gradfold.NotFound, match=f"job '{name}'.* was deleted"):
            train(kind, address, name, number, 2, model,
                  torch.optim.SGD(model.parameters(), lr=0.1), 1000, before=before)
        return len(seen)

    assert max(run_workers(2, work)) < 12
    assert name not in client.jobs()


def test_only_the_first_worker_has_a_checkpoint_of_plain_pytorch(address, name):
    def work(number):
        model = build(layers)
        inner = torch.optim.Adam(model.parameters())
        train_alone(model, inner, 1, 3 * (number == 0))
        train("DistributedOptimizer", address, name, number, 2, model, inner, 2)
        return pack(model.state_dict()).tobytes()

    assert len(set(run_workers(2, work))) == 1
