# Tests _client/client.py, _client/job.py, _client/calls.py, _client/arrays.py, dtypes.py,
# sum_types.py, gradfold/errors.py, gradfold/__init__.py, lib/call.c, quantization.py.
"""Jobs, pushes, pulls and errors."""

import itertools
import math
import socket
import sys
import threading
import time
import types

import numpy as np
import pytest
from server import SCALE, wait_until
from test_tls import SecureServer
from test_tokens import id_of

import gradfold
from gradfold import Node

W = np.arange(6, dtype=np.float32).reshape(2, 3)


@pytest.fixture
def job(client, name):
    return client.create_job(name, {"weight": W, "bias": np.array(1.0)}, world_size=2)


def test_a_job_is_created_once_and_described(client, name):
    nodes = [
        Node("a", (2, 3)),
        Node("", (), "f64"),
        Node("c", (0, 4), np.int32),
        Node("d", [7], "bf16", requires_grad=False),
        Node("e", (1,), "bf16", expected=3),
    ]
    rules = {
        "grace": 0.25,
        "reduction": "mean",
        "accumulation": "in_order",
        "non_finite": "propagate",
        "retain_rounds": 5,
        "durability": "memory",
    }
    created = client.create_job(name, nodes, 3, **rules)
    assert created.created and not client.create_job(name, nodes, 3, **rules).created
    found = client.describe(name)
    assert found.nodes == tuple(nodes) == created.nodes
    assert [n.dtype for n in found.nodes] == ["f32", "f64", "i32", "bf16", "bf16"]
    assert {k: getattr(found, k) for k in rules} == rules
    assert (found.world_size, found.quorum, found.open_round) == (3, 3, 0)
    assert found.rounds[0].state == "open" and found.rounds[0].final_workers == ()
    assert name in client.jobs()
    with pytest.raises(gradfold.AlreadyExists, match="retain_rounds"):
        client.create_job(name, nodes, 3, **{**rules, "retain_rounds": 4})
    client.delete_job(name)
    assert name not in client.jobs()
    with pytest.raises(gradfold.NotFound):
        client.describe(name)
    with pytest.raises(gradfold.NotFound):
        client.delete_job(name)


@pytest.mark.parametrize("renew", ["describe", "create_job"])
def test_a_job_that_was_created_anew_is_not_taken_for_the_old_one(client, address, name, renew):
    old, new = {"head": W}, {"adapter": 2 * W, "head": 3 * W}
    old_job = client.create_job(name, old, 1)
    with gradfold.connect(address) as evaluator, gradfold.connect(address) as idler:
        idler.push(name, 0, 0, 1)
        client.push(old_job, 0, 0, 0, old, final=True)
        assert np.array_equal(evaluator.pull(name, into=["head"])["head"], W)
        client.delete_job(name)
        client.push(client.create_job(name, new, 1), 0, 0, 0, new, final=True)
        for stale_call in (
            lambda: evaluator.pull(name, into=["head"]),
            lambda: evaluator.push(name, 1, 0, 0, old),
            lambda: evaluator.push(name, 1, 0, 0, final=True),
            lambda: client.pull(old_job, into=["head"]),
            lambda: client.push(old_job, 1, 0, 0, old),
            lambda: client.push(old_job, 1, 0, 0, final=True),
            lambda: client._put(old_job, "key", "value"),
            lambda: client._read(old_job),
            lambda: client.close_round(old_job, 1),
            lambda: client.delete_job(old_job),
            lambda: idler.push(name, 1, 0, 0, old),
        ):
            with pytest.raises(gradfold.NotFound, match="another job was created with this name"):
                stale_call()
        job = (
            evaluator.describe(name) if renew == "describe" else evaluator.create_job(name, new, 1)
        )
        assert job.job_id not in (0, old_job.job_id)
        assert np.array_equal(evaluator.pull(name, into=["head"])["head"], 3 * W)


def test_a_job_that_has_ended_can_be_read(client, job):
    for worker in range(2):
        client.push(job, 0, worker, 0, {"weight": W}, final=True)
    client.end_job(job.name)
    assert (client.pull(job, 0, ["weight"])["weight"] == 2 * W).all()
    with pytest.raises(gradfold.NotFound):
        client.end_job("nobody-knows")


def test_names_and_ids_say_the_same(client, job):
    client.push(job.name, 0, 0, 0, {"weight": W, 1: np.array(3.0)}, final=True)
    into = {"bias": np.empty(()), 0: np.empty_like(W)}
    pushed, pulled = client.push_pull(job, 0, 1, 0, {0: W, "bias": np.array(4.0)}, into)
    assert not pushed.duplicate and pulled.state == "closed"
    assert np.array_equal(pulled[0], 2 * W) and pulled["bias"] == 7
    assert pulled.contributions == {"bias": 2, 0: 2}


def test_a_push_counts_once(client, job):
    first = client.push(job, 0, 1, 9, {"weight": W}, final=True, checksum=True)
    again = client.push(job, 0, 1, 9, {"weight": W}, final=True, checksum=True)
    assert (first.duplicate, again.duplicate) == (False, True)
    with pytest.raises(gradfold.Conflict):
        client.push(job, 0, 1, 9, {"bias": np.array(1.0)}, final=True)
    assert client.describe(job).rounds[0].final_workers == (1,)


def test_weights_count_in_sums_and_means(client, name):
    job = client.create_job(name, {"weight": W}, 2, reduction="mean")
    client.push(job, 0, 0, 1, {"weight": 1 * np.ones_like(W)}, weight=3, final=True)
    _, sums = client.push_pull(job, 0, 1, 1, {"weight": 5 * np.ones_like(W)}, weight=1)
    assert (sums["weight"] == 2).all()
    assert (sums.contributions, sums.weights) == ({"weight": 2}, {"weight": 4})
    for weight, words in ((0, "push no tensors"), (2**24 + 1, "must be 1 to")):
        with pytest.raises(ValueError, match=words):
            client.push(job, 1, 0, 1, {"weight": W}, weight=weight)


def test_a_job_says_how_much_memory_it_needs(client, name):
    left = client.ping().memory_left
    job = client.create_job(name, {"weight": W}, 8, round_bytes=1000)
    assert job.round_bytes == client.describe(name).round_bytes == 1000
    assert (left - client.ping().memory_left) >> 20 == 0


def test_what_rounding_takes_away_is_carried_on(client, name):
    job = client.create_job(name, {"weight": gradfold.quantize(W)}, 1, error_feedback=True)
    assert job.error_feedback and client.describe(name).error_feedback
    large, small, total = np.zeros_like(W), np.full_like(W, 1e-3), np.zeros_like(W)
    large.flat[0] = 1
    for round in range(50):
        client.push(job, round, 0, 0, {"weight": gradfold.quantize(large)})
        _, sums = client.push_pull(job, round, 0, 1, {"weight": gradfold.quantize(small)})
        total += gradfold.dequantize(sums["weight"])
    assert np.abs(total - 50 * (large + small)).max() < 1 / 127


def test_a_push_without_a_round_is_never_late(client, job):
    client.close_round(job, 0)
    assert client.push(job, None, 0, 7, {"weight": W}, final=True).round == 1
    client.close_round(job, 1)
    again = client.push(job, None, 0, 7, {"weight": W}, final=True)
    assert (again.round, again.duplicate) == (1, True)
    assert client.push(job, None, 0, 8, {"weight": W}, final=True).round == 2


@pytest.mark.parametrize("size", [1, 10**6])
@pytest.mark.parametrize("shared", [False, True])
def test_other_data_under_a_used_key_is_a_conflict(running, name, size, shared):
    with gradfold.connect(running.unix) as client:
        array = client.buffer(size) if shared else np.zeros(size, np.float32)
        job = client.create_job(name, {"a": array}, 2)
        client.push(job, 0, 0, 0, {"a": array})
        assert client.push(job, 0, 0, 0, {"a": array.copy()}).duplicate
        array[:] = 1
        with pytest.raises(gradfold.Conflict):
            client.push(job, 0, 0, 0, {"a": array})


def test_all_or_nothing_and_a_node_twice(client, name):
    job = client.create_job(name, {"a": W, "b": W}, 1)
    with pytest.raises(gradfold.ShapeMismatch, match=r"\[3, ?2\], expected \[2, ?3\] for 'b'"):
        client.push(job, 0, 0, 0, [("a", W), ("b", W.T.copy())])
    client.push(job, 0, 0, 1, [("a", W), ("a", W)], final=True)
    sums = client.pull(job, 0)
    assert np.array_equal(sums["a"], 2 * W) and not sums["b"].any()
    assert sums.contributions == {"a": 2, "b": 0}


class bfloat(np.void):
    """NumPy names its dtype "bfloat16", like that of JAX."""

    __module__ = "ml_dtypes"


BFLOAT16 = np.dtype((bfloat, 2))


def test_uint16_is_added_only_to_a_node_of_bfloat16(client, name):
    counts = np.uint16([0x3F80, 0x4000])
    with pytest.raises(TypeError, match="node 'counts': gradfold cannot add uint16"):
        client.create_job(name, {"counts": counts}, 1)
    job = client.create_job(name, [Node("floats", (2,)), Node("bits", (2,), "bf16")], 1)
    client.push(job, 0, 0, 0, {"floats": counts.view(BFLOAT16)})
    for key in ("floats", 0):
        with pytest.raises(TypeError, match="node 'floats': gradfold cannot add uint16"):
            client.push(name, 0, 0, 1, {key: counts})
    client.push(job, 0, 0, 1, {"bits": counts}, final=True)
    sums = client.pull(job, 0, {"floats": np.empty(2, np.float32), "bits": np.empty_like(counts)})
    assert sums["floats"].tolist() == [1, 2] and np.array_equal(sums["bits"], counts)


@pytest.mark.parametrize("where", ["nodes", "push"])
def test_a_program_with_a_bfloat16_gets_no_integers(client, name, where, monkeypatch):
    monkeypatch.setitem(sys.modules, "ml_dtypes", types.SimpleNamespace(bfloat16=BFLOAT16))
    bits, bfloat16 = np.uint16([0x3F80, 0x4000]), BFLOAT16
    client.create_job(name, [Node("w", (2,), bfloat16 if where == "nodes" else "bf16")], 1)
    client.push(name, 0, 0, 0, {"w": bits.view(bfloat16) if where == "push" else bits}, final=True)
    with client.pull_view(name, 0) as shown:
        for sums in (shown["w"], client.pull(name, 0)["w"]):
            assert sums.dtype.name == "bfloat16" and sums.tobytes() == bits.tobytes()
    assert client.buffer(2, bfloat16).dtype.name == "bfloat16"


def test_each_dtype_and_those_that_widen(client, name):
    values = {
        "f32": np.float32([1.5, -2]),
        "f64": np.float64([1e300, 3]),
        "f16": np.float16([0.5, 2]),
        "bf16": np.uint16([0x3F80, 0x4000]),
        "i32": np.int32([-5, 7]),
        "i64": np.int64([2**40, 1]),
    }
    job = client.create_job(name, [Node(dtype, (2,), dtype) for dtype in values], 1)
    client.push(job, 0, 0, 0, values)
    client.push(
        job,
        0,
        0,
        1,
        {"f32": values["bf16"].view(BFLOAT16), "f64": values["f32"], "i64": values["i32"]},
        final=True,
    )
    sums = client.pull(job, 0)
    assert sums["f32"].tolist() == [2.5, 0] and sums["f64"].tolist() == [1e300, 1]
    assert sums["i64"].tolist() == [2**40 - 5, 8]
    assert sums["bf16"].tobytes() == values["bf16"].tobytes()
    assert np.array_equal(sums["f16"], values["f16"])
    with pytest.raises(gradfold.DtypeMismatch):
        client.push(job, 1, 0, 0, {"f32": values["f64"]})


def scales_of(array):
    block = {"i8_block": 2048, "i4_block": 128}[array.dtype]
    return array.memory[: 4 * -(-array.size // block)].view(np.float32)


def codes_of(array):
    packed = array.memory[scales_of(array).nbytes :].view(np.int8)
    if array.dtype == "i8_block":
        return packed
    return np.stack([packed << 4 >> 4, packed >> 4], axis=1).ravel()[: array.size]


@pytest.mark.parametrize(
    "dtype, block, nbytes, steps",
    [("i8_block", 2048, 4503 + 4 * 3, 253), ("i4_block", 128, 2252 + 4 * 36, 13.9)],
)
def test_blocks_take_fewer_bytes(client, name, dtype, block, nbytes, steps):
    rng = np.random.default_rng(5)
    arrays = [rng.standard_normal((3, 1501)).astype(np.float32) * 10.0**k for k in range(3)]
    quantized = [gradfold.quantize(array, dtype=dtype) for array in arrays]
    assert quantized[0].nbytes == nbytes
    for array, small in zip(arrays, quantized):
        assert np.abs(small - array).max() <= np.abs(array).max() / steps
    job = client.create_job(
        name,
        [Node("a", (3, 1501), dtype), Node("b", (3, 1501)), Node("c", (), dtype)],
        1,
        retain_rounds=3,
    )
    for number in range(2):
        for k, small in enumerate(quantized):
            client.push(job, number, 0, k, {"a": small, "b": small}, final=k == 2)
    into = {"a": gradfold.Quantized((3, 1501), dtype=dtype)}
    sums = client.pull(job, 0)
    client.pull(job, 1, into)
    exact = sum(
        np.repeat(np.float64(scales_of(small)), block)[:4503] * codes_of(small)
        for small in quantized
    )
    assert np.array_equal(sums["b"].reshape(-1), exact.astype(np.float32))
    assert bytes(sums["a"].memory) == bytes(gradfold.quantize(sums["b"], dtype=dtype).memory)
    assert bytes(into["a"].memory) == bytes(sums["a"].memory)
    with client.pull_view(job, 0) as view:
        assert np.array_equal(view["a"], gradfold.dequantize(sums["a"]))
        assert codes_of(view["c"]) == [0]
    with pytest.raises(gradfold.DtypeMismatch):
        client.push(job, 2, 0, 0, {"a": arrays[0]})
    with pytest.raises(gradfold.NonFinite):
        client.push(job, 2, 0, 0, {"a": gradfold.quantize(arrays[0] * np.inf, dtype=dtype)})


def test_quantize_rounds_to_nearest_even_and_keeps_zeros():
    small = gradfold.quantize(np.float32([127, 0.5, 1.5, -2.5, 0, -127]))
    assert codes_of(small).tolist() == [127, 0, 2, -2, 0, -127] and scales_of(small) == [1]
    assert not np.any(gradfold.quantize(np.zeros((2, 2)))) and gradfold.quantize([]).nbytes == 0
    assert gradfold.quantize(np.float32(3)).shape == ()
    tiny = gradfold.quantize(np.float32([190, -190, 1]) * np.float32(2**-149))
    assert codes_of(tiny).tolist() == [127, -127, 1]
    half = gradfold.quantize(np.float32([7, 0.5, 1.5, -2.5, -7]), dtype="i4_block")
    assert (
        codes_of(half).tolist() == [7, 0, 2, -2, -7] and bytes(half.memory[4:]) == b"\x07\xe2\x09"
    )
    assert gradfold.dequantize(gradfold.quantize([], dtype="i4_block")).size == 0
    with pytest.raises(ValueError, match="dtype"):
        gradfold.quantize(np.zeros(5), half, "i8_block")


def test_sums_are_written_in_place_or_refused(client, job):
    into = np.zeros((2, 2, 3), np.float32)
    client.push(job, 0, 0, 0, {"weight": W[::1]}, final=True)
    client.push(job, 0, 1, 0, {"weight": np.broadcast_to(W, (1, 2, 3))[0]}, final=True)
    client.pull(job, 0, {"weight": into[1]})
    assert np.array_equal(into, [0 * W, 2 * W])
    with pytest.raises(ValueError, match="not C-contiguous"):
        client.pull(job, 0, {"weight": np.empty((3, 2), np.float32).T})
    into.flags.writeable = False
    with pytest.raises(ValueError, match="read-only"):
        client.pull(job, 0, {"weight": into[0]})
    with pytest.raises(TypeError, match="expected a numpy.ndarray, not float"):
        client.pull(job, 0, {"weight": 1.0})
    for other in ("c8", ">f4", "u4", "S3"):
        with pytest.raises(TypeError, match="does not support dtype"):
            client.push(job, 1, 0, 0, {"weight": np.zeros((2, 3), other)})


def test_numbers_that_do_not_fit_are_not_cut_off(client, job, name):
    for arguments in ((-1, 0, 0), (2**64, 0, 0), (0, -1, 0), (0, 2**32, 0), (0, 0, -1)):
        with pytest.raises(ValueError, match="must be 0 to 2"):
            client.push(job, *arguments, {"weight": W})
    with pytest.raises(ValueError):
        client.push(job, 0, 0, 0, {-1: W})
    for rules in ({"quorum": -1}, {"retain_rounds": 2**32}, {"grace": -1}, {"reduction": "max"}):
        with pytest.raises(ValueError):
            client.create_job(f"{name}-2", job.nodes, 2, **rules)
    with pytest.raises(ValueError):
        client.create_job(f"{name}-2", [Node("a", (1,), expected=2**32)], 2)
    with pytest.raises(ValueError, match="negative"):
        Node("a", (-1,))


def test_errors_have_classes_codes_and_the_servers_words(client, job):
    cases = [
        (
            gradfold.NonFinite,
            "node 0: element 4 is NaN",
            0,
            {"weight": np.where(W == 4, np.nan, W)},
        ),
        (gradfold.UnknownNode, "node 7", 0, {7: W}),
        (gradfold.UnknownNode, "no node named 'wieght'", 0, {"wieght": W}),
        (gradfold.FutureRound, "round 1 has not begun", 1, {"weight": W}),
    ]
    for kind, words, number, tensors in cases:
        with pytest.raises(kind, match=words) as caught:
            client.push(job, number, 0, 0, tensors)
        assert isinstance(caught.value, gradfold.Error)
    assert caught.value.code == 11 and caught.value.retryable
    with pytest.raises(gradfold.InvalidArgument) as caught:
        client.push(job, 0, 2, 0)
    assert isinstance(caught.value, ValueError) and not caught.value.retryable
    with pytest.raises(gradfold.BufferMismatch, match=r"node 'weight': .* \(2, 3\), .* \(7,\)"):
        client.push(job, 0, 0, 0, final=True)
        client.push(job, 0, 1, 0, final=True)
        client.pull(job, 0, {"weight": np.empty(7, np.float32)})


def test_a_round_is_closed_by_hand_and_retired(client, job):
    with pytest.raises(gradfold.DeadlineExceeded) as caught:
        client.pull(job, 0, wait=False)
    assert isinstance(caught.value, TimeoutError)
    with pytest.raises(gradfold.DeadlineExceeded):
        client.pull(job, 0, ["weight"], timeout=0.05)
    client.push(job, 0, 0, 0, {"weight": W})
    assert client.close_round(job, 0) in ("closing", "closed")
    assert client.pull(job).round == 0
    assert client.pull(job, None, ["weight"], timeout=math.inf).contributions == {"weight": 1}
    for number in (1, 2, 3):
        client.close_round(job, number)
    client.pull(job, 3)  # waits until the round is closed
    with pytest.raises(gradfold.NotFound, match="round 0"):
        client.pull(job, 0)
    with pytest.raises(gradfold.FutureRound):
        client.close_round(job, 9)
    with pytest.raises(ValueError, match="no node is given"):
        client.pull(job, 3, [])


def test_ping_and_representation(client, address):
    assert client.ping().version == gradfold.__version__
    assert client.ping().max_body_bytes == 2 << 30
    assert repr(client) == f"<gradfold.Client {address}>"
    client.close()
    client.close()
    assert "closed" in repr(client)
    with pytest.raises(RuntimeError, match="closed"):
        client.ping()


def test_a_wrong_port_is_named_at_once(running):
    """Connects to the HTTP port, and to a port without a server."""
    started = time.monotonic()
    with pytest.raises(gradfold.Unreachable, match="Is this the server's port for workers?"):
        gradfold.connect("{}:{}".format(*running.admin))
    with pytest.raises(gradfold.Unreachable, match="127.0.0.1:1: Connection refused"):
        gradfold.connect("127.0.0.1:1")
    assert time.monotonic() - started < 4 * SCALE


def test_a_web_server_is_recognized():
    with socket.create_server(("127.0.0.1", 0)) as web:

        def answer():
            connection, _ = web.accept()
            with connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

        thread = threading.Thread(target=answer)
        thread.start()
        with pytest.raises(gradfold.ProtocolError, match="Is this the server's port for workers?"):
            gradfold.connect("127.0.0.1:%d" % web.getsockname()[1])
        thread.join()


def test_the_message_names_the_whole_timeout():
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(gradfold.Unreachable, match=r"no connection within ([2-9]\d\d|\d{4,}) ms"),
    ):
        gradfold.connect("127.0.0.1:%d" % silent.getsockname()[1], connect_timeout=0.2)


def test_connecting_to_nobody():
    with pytest.raises(gradfold.Unreachable) as caught:
        gradfold.connect("127.0.0.1:1", connect_timeout=0.05)
    assert isinstance(caught.value, ConnectionError)
    with pytest.raises(gradfold.InvalidArgument):
        gradfold.connect("nonsense:")


def test_threads_share_a_client(client, name):
    job = client.create_job(name, {"a": np.zeros(1000, np.float32)}, 4)

    def work(worker):
        array = np.full(1000, worker + 1, np.float32)
        for number in range(20):
            _, sums = client.push_pull(job, number, worker, 0, {"a": array})
            assert (sums["a"] == 10).all()
        done.append(worker)

    done = []
    threads = [threading.Thread(target=work, args=(worker,)) for worker in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(done) == [0, 1, 2, 3]


def test_the_token_decides_what_a_client_may_do():
    """Message 2 of a wrong job is the server's, also in Python."""
    with SecureServer() as server:
        token = gradfold.narrow(server.token(), role="worker", job="mine", hours=1, note="me")
        address = "%s:%d" % server.address
        with pytest.raises(gradfold.PermissionDenied, match="only for: worker of job mine"):
            gradfold.narrow(token, job="yours")
        with gradfold.connect(address, token=token) as client:
            client.create_job("mine", {"a": np.zeros(2, np.float32)}, 1)
            with pytest.raises(gradfold.PermissionDenied, match="is for job mine, not for 'yours'"):
                client.create_job("yours", {"a": np.zeros(2, np.float32)}, 1)
        with pytest.raises(gradfold.Unauthenticated, match="this server wants a token"):
            gradfold.connect(address)
        with pytest.raises(gradfold.InvalidArgument, match="was the token cut off?"):
            gradfold.connect(address, token=token[:-9])


def test_a_token_may_end_with_a_newline(monkeypatch):
    """It does if a program has read it from a file, or from `gradfoldctl token new`."""
    with SecureServer() as server:
        address, token = "%s:%d" % server.address, gradfold.narrow(server.token() + "\n", job="a")
        gradfold.connect(address, token=token + "\n").close()
        monkeypatch.setenv("GRADFOLD_TOKEN", token + "\r\n")
        gradfold.connect(address).close()


def test_training_continues_with_a_new_token_in_the_same_file(tmp_path, monkeypatch):
    """The old token is revoked while the client is connected."""
    file = tmp_path / "token"
    monkeypatch.setenv("GRADFOLD_TOKEN_FILE", str(file))
    with SecureServer() as server:
        old, new = (gradfold.narrow(server.token(), job="a", note=note) for note in ("old", "new"))
        file.write_text(old)
        with gradfold.connect("%s:%d" % server.address) as client:
            job = client.create_job("a", {"a": W}, 1)
            file.write_text(new)
            with open(f"{server.identity}/revoked", "a", encoding="ascii") as revoked:
                revoked.write(f"{id_of(old)}\n")
            rounds = itertools.count()

            def is_renewed():
                _, sums = client.push_pull(job, next(rounds), 0, 0, {"a": W})
                assert np.array_equal(sums["a"], W)
                return "admitted who=new" in server.log()

            wait_until(is_renewed, "the client uses the new token")


def test_a_server_cannot_direct_requests_to_another_job(client, name, monkeypatch):
    lib = gradfold._client.ffi.lib

    class WrongAnswers:
        gf_job_free = lib.gf_job_free

        def gf_job_describe(self, handle, _job, *rest):
            return lib.gf_job_describe(handle, f"other-{name}".encode(), *rest)

    client.create_job(f"other-{name}", [], 1)
    with monkeypatch.context() as patch:
        patch.setattr(gradfold._client.client, "lib", WrongAnswers())
        assert client.describe(name).name == name


def test_a_job_that_retains_no_rounds_is_refused(client, name):
    with pytest.raises(gradfold.errors.InvalidArgument, match="retain_rounds is 0"):
        client.create_job(name, [], 1, retain_rounds=0)


def test_a_wrong_shape_or_dtype_names_the_node(client, name):
    job = client.create_job(name, {"bias": np.zeros(2, np.float32)}, 1)
    with pytest.raises(gradfold.ShapeMismatch, match=r"shape \[3\], expected \[2\] for 'bias'"):
        client.push(job, 0, 0, 0, {"bias": np.zeros(3, np.float32)})
    with pytest.raises(gradfold.DtypeMismatch, match="dtype f64, expected f32 for 'bias'"):
        client.push(job, 0, 0, 0, {"bias": np.zeros(2, np.float64)})
