# Tests lib/kv.c, requests/kv.c.
"""The key-value store, which the client has for the backend."""

import random

import pytest

import gradfold


def test_keys_behave_as_a_dict_in_the_order_of_the_puts(client, name):
    client.create_job(name, [], 1, durability="memory")
    draw, model = random.Random(1), {}
    keys = ["a", "aä", "ab", "b", "k" * 1024]
    for step in range(500):
        key, if_absent = draw.choice(keys), draw.random() < 0.4
        value = draw.choice([None, "", str(step), "ä" * 512])
        client._put(name, key, value, if_absent=if_absent)
        if not (if_absent and key in model):
            model.pop(key, None)
            if value is not None:
                model[key] = value
        prefix = draw.choice(["", "c", *keys])
        expected = [item for item in model.items() if item[0].startswith(prefix)]
        assert list(client._read(name, prefix).items()) == expected, step


@pytest.mark.parametrize(
    "key, value, error",
    [
        ("a", "v" * 1025, gradfold.TooLarge),
        ("k" * 1025, "", gradfold.InvalidArgument),
        ("", "", gradfold.InvalidArgument),
        ("a\0b", "", ValueError),
        ("a", "a\0b", ValueError),
        ("a", b"bytes", TypeError),
    ],
    ids=["long value", "long key", "no key", "NUL in key", "NUL in value", "bytes"],
)
def test_a_refused_put_changes_nothing(client, name, key, value, error):
    client.create_job(name, [], 1, durability="memory")
    client._put(name, "a", "old")
    with pytest.raises(error):
        client._put(name, key, value)
    assert client._read(name) == {"a": "old"}


def test_a_durable_job_takes_no_key_that_a_restart_would_lose(client, name):
    client.create_job(name, [], 1)
    with pytest.raises(gradfold.InvalidArgument, match="durability `memory`"):
        client._put(name, "a", "")


def test_a_missing_job_is_not_an_empty_one(client, name):
    with pytest.raises(gradfold.NotFound):
        client._put(name, "a", "")
    with pytest.raises(gradfold.NotFound):
        client._read(name)


@pytest.mark.slow
@pytest.mark.ci
def test_a_full_store_can_be_read_and_a_deletion_makes_room(client, name):
    client.create_job(name, [], 1, durability="memory")
    value = "v" * 1024
    keys = [str(i).ljust(1024 - 128) for i in range(6144)]  # each key needs 128 further bytes
    for key in keys:
        client._put(name, key, value)
    with pytest.raises(gradfold.ResourceExhausted):
        client._put(name, "a", "")
    client._put(name, keys[-1], value)
    assert list(client._read(name)) == keys
    client._put(name, keys[0], None)
    client._put(name, "a", value)
