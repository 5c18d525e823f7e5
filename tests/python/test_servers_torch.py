# Tests _servers.py, _parts.py.
"""Trainings have the same weights with any number of servers."""

import queue
import threading

import pytest
from conftest import die_with_the_tests, list_of
from server import SCALE, Server

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from processes import sha_of  # noqa: E402

WORKERS = 2


def small_model():
    generator = torch.Generator().manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Tanh(), torch.nn.Linear(8, 6),
                                torch.nn.Tanh(), torch.nn.Linear(6, 2))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=generator) / 3)
    return model


def loss_of(model, step, part):
    generator = torch.Generator().manual_seed(100 * step + part)
    return (model(torch.randn(16, 6, generator=generator)) - 1).square().mean()


def train_distributed(address, job, rank, at_step):
    model = small_model()
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    with gt.DistributedOptimizer(inner, model, address, job=job, rank=rank,
                                 world_size=WORKERS) as opt:
        for step in opt.steps(12):
            opt.zero_grad()
            loss_of(model, step, rank).backward()
            opt.step()
            at_step(rank, step)
    return sha_of(model)


def train_elastic(address, job, rank, at_step):
    model = small_model()
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    with gt.ElasticOptimizer(inner, model, address, job=job, micro_batches=4) as opt:
        for step in opt.steps(12):
            for j in opt.mine():
                loss_of(model, step, j).backward()
            opt.step()
            at_step(rank, step)
    return sha_of(model)


def train_diloco(address, job, rank, at_step):
    model = small_model()
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    with gt.DiLoCo(inner, model, address, job=job, rounds=4, sync_every=3, fragments=4,
                   overlap=False, min_workers=WORKERS, grace=0.1) as outer:
        step = 0
        while not outer.done:
            inner.zero_grad()
            loss_of(model, step, rank).backward()
            inner.step()
            at_step(rank, step)
            step += 1
    return sha_of(model)


def train_all(train, address, job, at_step=lambda rank, step: None, wait=lambda: None):
    """Returns the hash of the weights of each worker. A worker is a thread. This thread calls
    `wait` once the workers have started."""
    hashes = [None] * WORKERS

    def run(rank):
        hashes[rank] = train(address, job, rank, at_step)

    threads = [threading.Thread(target=run, args=(rank,), daemon=True) for rank in range(WORKERS)]
    for thread in threads:
        thread.start()
    wait()
    for thread in threads:
        thread.join(100 * SCALE)
    return hashes


@pytest.mark.parametrize("train", [train_distributed, train_elastic, train_diloco])
def test_the_weights_do_not_depend_on_the_number_of_servers(servers, name, train):
    hashes = {sha for n in (1, 2, 4)
              for sha in train_all(train, list_of(servers[:n]), f"{name}-{n}")}
    assert len(hashes) == 1 and None not in hashes


@pytest.mark.parametrize("train", [train_distributed, train_elastic, train_diloco])
def test_a_killed_server_comes_back_with_its_jobs(servers, name, train, tmp_path):
    """Each server is killed once, and started again with its state directory."""

    def start(i, listen="127.0.0.1:0"):
        return Server("--state-dir", str(tmp_path / str(i)), listen=(listen,),
                      preexec=die_with_the_tests).start()

    running = [start(i) for i in range(3)]
    address = list_of(running)

    steps, restarted = queue.Queue(), threading.Event()

    def at_step(_, step):
        steps.put(step)
        assert step < 10 or restarted.wait(100 * SCALE)  # no worker ends before the last restart

    def restart_all():
        """The servers must be children of this thread: they are killed when it ends."""
        for i in range(3):
            while steps.get(timeout=100 * SCALE) < 3 + 2 * i:
                pass
            listen = "{}:{}".format(*running[i].address)
            running[i].kill()
            running[i].folder.cleanup()
            running[i] = start(i, listen)
        restarted.set()

    hashes = train_all(train, address, name, at_step, restart_all)
    for server in running:
        server.stop()
    assert set(hashes) == set(train_all(train, list_of(servers[:1]), name))


@pytest.mark.parametrize("train", [train_distributed, train_elastic, train_diloco])
def test_the_name_of_the_training_is_all_that_a_user_needs(servers, name, train):
    with gradfold.connect(list_of(servers[:3])) as client:
        before = client.jobs()
        train_all(train, list_of(servers[:3]), name)
        assert set(client.jobs()) == {*before, name}
        job = client.describe(name)
        assert job.nodes[0].name.endswith((".weight", ".bias")) and job.open_round > 0
        client.delete_job(name)
        assert client.jobs() == before


@pytest.mark.parametrize("wrong", [(1, 0, 2), (0, 1), (0,), (2,), (0, 1, 2, 3)])
def test_another_list_of_servers_is_an_error(servers, name, wrong):
    """A worker would train weights of its own, or a mixture."""

    def diloco(some):
        model = small_model()
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        return gt.DiLoCo(inner, model, list_of(some), job=name, fragments=4)

    with diloco(servers[:3]):
        with pytest.raises(gradfold.AlreadyExists, match="list of servers|use 3 servers"):
            diloco([servers[i] for i in wrong]).__enter__()


def test_a_server_that_is_down_is_named(servers, name, caplog):
    model = small_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    address = f"{list_of(servers[:1])},127.0.0.1:9"
    with pytest.raises(gradfold.Error, match="127.0.0.1:9"):
        gt.DiLoCo(inner, model, address, job=name, timeout=2).__enter__()
    assert "for an answer of the server" in caplog.text and "127.0.0.1:9" in caplog.text
