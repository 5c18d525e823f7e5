# Tests kv.c.
"""put() and read() of the client."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from proxy import Proxy
from server import SCALE, wait_until

import gradfold

LONG = 100 * SCALE


def test_keys_exist_from_create_keys_until_the_job_is_deleted(client, name):
    with pytest.raises(gradfold.NotFound):
        client.put(name, "a", b"")
    assert client.create_keys(name) and not client.create_keys(name)
    assert client.read(name)[1] == {}
    client.delete_job(name)
    with pytest.raises(gradfold.NotFound):
        client.read(name)


def test_values_conditions_and_deletions(client, name):
    client.create_keys(name)
    large = bytes(range(256)) * 15625
    a, ab = client.put(name, "ä", b"", if_version=0), client.put(name, "äb", bytearray(large))
    assert client.put(name, "ä", b"no", if_version=0) == 0
    assert client.read(name, "ä") == (ab, {"ä": (a, b""), "äb": (ab, large)})
    assert client.read(name, "ä", exact=True, values=False) == (ab, {"ä": (a, None)})
    assert client.put(name, "ä", None, exact=True, if_version=a) > ab
    assert list(client.read(name)[1]) == ["äb"]
    client.put(name, "", None)
    assert client.read(name)[1] == {}
    with pytest.raises(gradfold.TooLarge):
        client.put(name, "a", large + b"!")
    with pytest.raises(ValueError, match="NUL"):
        client.put(name, "a\0b", b"")
    with pytest.raises(TypeError):
        client.put(name, "a", 3)


@pytest.mark.slow
def test_the_wait_of_a_read_is_no_part_of_its_timeout(client, name):
    client.create_keys(name)
    version = client.put(name, "a", b"")
    found = client.read(name, "b", after_version=version, wait=1.1 * SCALE, timeout=SCALE)
    assert found == (version, {})


def test_a_put_whose_answer_is_lost_happens_once_and_a_read_waits_on(running, client, name):
    client.create_keys(name)
    with (
        Proxy(running.address) as proxy,
        ThreadPoolExecutor() as pool,
        gradfold.connect(proxy.address, shared_memory=False) as far,
    ):
        version, sent = client.put(name, "a", b""), proxy.bytes
        read = pool.submit(far.read, name, "later", after_version=version, wait=LONG)
        wait_until(lambda: proxy.bytes > sent, "the read")
        with running.paused():  # the server gets the put on both connections
            put = pool.submit(far.put, name, "lock", bytes(10_000), if_version=0)
            wait_until(lambda: proxy.bytes > 10_000, "the put")
            proxy.cut_all()
        assert put.result(LONG) == client.read(name)[1]["lock"][0]
        later = client.put(name, "later", b"")
        assert read.result(LONG)[1] == {"later": (later, b"")}


def test_threads_that_share_a_client_count_exactly(client, name):
    def add(_):
        while True:
            version, value = client.read(name, "n")[1].get("n", (0, b"0"))
            if client.put(name, "n", b"%d" % (int(value) + 1), if_version=version):
                return

    client.create_keys(name)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(100)))
    assert client.read(name)[1]["n"][1] == b"100"
