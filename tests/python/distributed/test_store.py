"""The Store on keys behaves as PyTorch's own, also when C++ calls it."""

import random
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from network import needs_launcher


@pytest.fixture
def make(client, name):
    """Makes stores with the same keys. Through a PrefixStore, all calls come from C++."""
    needs_launcher()
    import torch.distributed as dist

    from gradfold.distributed._store import Store

    client.create_keys(name)
    return lambda: dist.PrefixStore("prefix", Store(client, name, "start/1/"))


def test_random_calls_give_the_results_of_a_tcp_store(make):
    import torch.distributed as dist

    theirs = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    ours, chance, before = make(), random.Random(0), theirs.num_keys()
    for _ in range(400):
        key, other = chance.choices(["a", "ab", "a/b", "ä"], k=2)
        old, new = chance.choices(["", "1", "2"], k=2)
        counter = chance.choice(["n", "n1"])
        method, *arguments = chance.choice(
            [
                ("set", key, new),
                ("compare_set", key, old, new),
                ("delete_key", key),
                ("check", [key, other]),
                ("add", counter, chance.randint(-2, 2)),
                ("multi_set", [key, other], [old, new]),
                ("append", key, "1"),
                ("multi_get", [key]) if theirs.check([key]) else ("delete_key", counter),
            ]
        )
        assert getattr(ours, method)(*arguments) == getattr(theirs, method)(*arguments), (
            method,
            arguments,
        )
        assert ours.num_keys() == theirs.num_keys() - before


def test_no_addition_is_lost_and_get_waits(make):
    with ThreadPoolExecutor(5) as pool:
        waiting = pool.submit(make().clone().get, "later")
        counts = pool.map(
            lambda store: [store.add("n", 1) for _ in range(25)], [make() for _ in range(4)]
        )
        assert sorted(sum(counts, [])) == list(range(1, 101)) and not waiting.done()
        make().set("later", b"\0\xff")
        assert waiting.result() == b"\0\xff"


def test_torchrun_can_be_taken_out_of_a_wait(make, client, name):
    from gradfold.distributed._store import Store

    def meanwhile():
        raise GeneratorExit

    with pytest.raises(GeneratorExit):
        Store(client, name, "start/1/", meanwhile).multi_get(["absent"])


def test_a_timeout_names_the_key(make):
    import torch.distributed as dist

    with pytest.raises(dist.DistStoreError, match="no process has set the key 'prefix/absent'"):
        make().wait(["absent"], timedelta(seconds=0.5))
