# Tests _watchdog.py, _shapes.py, _callbacks.py.
"""Ranks that make different calls, that are missing, or whose server is restarted."""

import datetime
import functools
import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
import ranks
from harness import checked_server, restart
from proxy import Proxy
from ranks import dist, torch
from server import parse_address, wait_until

import gradfold
from gradfold.distributed import _watchdog


def error_of(call, *arguments, **keywords):
    with pytest.raises(dist.DistBackendError) as raised:
        call(*arguments, **keywords)
    return str(raised.value)


def page_of(server, name):
    """What the dashboard gets about the job."""
    jobs = json.loads(server.http("/v1/jobs"))["jobs"]
    return next((job for job in jobs if job["name"] == name), {})


def different_calls(rank):
    """Each mistake has a group of its own. Rank 2 is alone on its machine."""
    one = torch.ones(4)
    errors = [
        error_of(
            dist.all_reduce, one.half() if rank == 2 else one.bfloat16(), group=dist.new_group()
        ),
        error_of(dist.all_reduce, one[:3] if rank == 1 else one, group=dist.new_group()),
        error_of(dist.broadcast, one, rank // 2, group=dist.new_group()),
        error_of(
            dist.all_to_all,
            list(torch.ones(3, 4)),
            [one[: 4 - rank // 2]] * 3,
            group=dist.new_group(),
        ),
        error_of(dist.barrier) if rank == 0 else error_of(dist.all_reduce, one),
    ]
    assert error_of(dist.barrier) == errors[-1]
    return errors


def test_different_calls_are_named_on_all_ranks(far, name):
    begin = "the ranks make different calls in collective 1: "
    assert ranks.run(different_calls, [2, 1], far.where, name) == 3 * [
        [
            f"{begin}all_reduce(bfloat16[4], SUM) by rank 0 on host0, rank 1 on host0; "
            "all_reduce(float16[4], SUM) by rank 2 on host1",
            f"{begin}all_reduce(float32[4], SUM) by rank 0 on host0, rank 2 on host1; "
            "all_reduce(float32[3], SUM) by rank 1 on host0",
            f"{begin}broadcast(float32[4], root 0) by rank 0 on host0, rank 1 on host0; "
            "broadcast(float32[4], root 1) by rank 2 on host1",
            "cannot finish all_to_all(float32): rank 2 on host1 sends 12 bytes to rank 0 on host0, "
            "which expects 16",
            f"{begin}barrier() by rank 0 on host0; all_reduce(float32[4], SUM) by rank 1 on host0, "
            "rank 2 on host1",
        ]
    ]
    assert page_of(far, name)["notice"].startswith(f"{begin}all_reduce(bfloat16[4], SUM) by rank 0")


def collectives_with(tensor):
    """Each takes a group of three. The tensors of one rank fit together."""

    def rows():
        return [tensor.clone() for _ in range(3)]

    def at_root():
        return rows() if dist.get_rank() == 0 else None

    whole, flat = torch.cat(rows()), torch.zeros(tensor.numel())
    return [
        lambda group: dist.all_reduce(tensor, group=group),
        lambda group: dist.all_reduce(tensor, dist.ReduceOp.MAX, group),
        lambda group: dist.reduce(tensor, 0, group=group),
        lambda group: dist.broadcast(tensor, 0, group),
        lambda group: dist.all_gather(rows(), tensor, group),
        lambda group: dist.all_gather_into_tensor(whole.flatten(), tensor, group),
        lambda group: dist.all_gather_into_tensor(whole, flat, group),
        lambda group: dist.gather(tensor, at_root(), 0, group),
        lambda group: dist.scatter(tensor, at_root(), 0, group),
        lambda group: dist.reduce_scatter(tensor, rows(), group=group),
        lambda group: dist.reduce_scatter_tensor(flat, whole, group=group),
        lambda group: dist.all_to_all(rows(), rows(), group),
        lambda group: dist.all_to_all_single(whole.clone(), whole, group=group),
    ]


def different_shapes(rank):
    """Rank 2 is alone on its machine."""
    errors = [
        error_of(call, dist.new_group())
        for call in collectives_with(torch.ones((3, 2) if rank == 2 else (2, 3)))
    ]
    assert all("[3, 2]" in error or "another shape" in error for error in errors), errors
    for shapes in ([(6,), (2, 3), (3, 2)], [(2, 3), (3, 2), (6,)]):
        errors.append(error_of(dist.broadcast, torch.ones(shapes[rank]), 0, dist.new_group()))
    if rank == 0:
        dist.send(torch.ones(2, 3), 2)
    if rank == 2:
        assert "another shape than [3, 2]" in error_of(dist.recv, torch.ones(3, 2), 0)
    dist.barrier()
    return errors[0], errors[-2]


def test_equal_sizes_with_different_shapes_are_refused(far, name):
    begin = "the ranks make different calls in collective 1: "
    broadcast = "broadcast(float32[6], root 0)"
    assert ranks.run(different_shapes, [2, 1], far.where, name) == 3 * [
        (
            f"{begin}all_reduce(float32[2, 3], SUM) by rank 0 on host0, rank 1 on host0; "
            "all_reduce(float32[3, 2], SUM) by rank 2 on host1",
            f"{begin}{broadcast} by rank 0 on host0; {broadcast} with the shape [2, 3] by rank 1 "
            f"on host0; {broadcast} with the shape [3, 2] by rank 2 on host1",
        )
    ]


def fitting_shapes(rank):
    for call in collectives_with(torch.ones([(2, 3), (2, 1, 3), (2, 3, 1)][rank])):
        call(None)
    dist.all_reduce(one := torch.ones([(), (1,), (1, 1)][rank]))
    assert one.item() == 3
    for shapes in ([(6,), (2, 3), (2, 3)], [(2, 3), (6,), (6, 1)]):
        dist.broadcast(tensor := (torch.arange(6.0) + rank).view(shapes[rank]), 0)
        assert tensor.flatten().tolist() == list(range(6))
    whole = torch.zeros([(18,), (6, 3), (3, 2, 3)][rank])
    dist.all_gather_into_tensor(whole, torch.arange(6.0).view(2, 3) + 6 * rank)
    assert whole.flatten().tolist() == list(range(18))
    dist.reduce_scatter_tensor(part := torch.zeros(2, 3), whole)
    assert part.flatten().tolist() == [3 * (6 * rank + i) for i in range(6)]
    matrix = torch.zeros(2, 3)
    dist.all_gather(list(matrix.T), torch.full((2,), rank + 0.0))
    assert matrix.tolist() == [[0, 1, 2]] * 2
    dist.all_gather(list(matrix.T), matrix[:, rank].neg_())
    assert matrix.tolist() == [[0, -1, -2]] * 2
    dist.all_gather([torch.zeros(0)] * 3, torch.zeros(0))


def tensors_that_do_not_fit(rank):
    own, line = torch.ones(2, 3), torch.zeros(12)
    turned = [torch.ones(3, 2) for _ in range(3)]
    for call, *arguments in [
        (dist.all_gather, turned, own),
        (dist.all_gather_into_tensor, torch.zeros(2, 9), own),
        (dist.all_gather_into_tensor, torch.zeros(9, 2), own),
        (dist.reduce_scatter_tensor, own, torch.zeros(3, 3, 2)),
        (dist.reduce_scatter, own, turned),
        (dist.gather, own, turned, rank),
        (dist.scatter, own, turned, rank),
    ]:
        with pytest.raises(ValueError, match=r"does not fit .* of the shape \[2, 3\]"):
            call(*arguments)
    for outputs in (
        [line[:2]] * 3,
        [line[:2], line[4:6], line[:2]],
        [line[:2], line[1:3], line[6:8]],
        [line[0:6:4], line[1:6:4], line[4:9:4]],
    ):
        for call, *arguments in [
            (dist.all_gather, outputs, torch.ones(2)),
            (dist.gather, torch.ones(2), outputs, rank),
            (dist.all_to_all, outputs, list(torch.ones(3, 2))),
        ]:
            with pytest.raises(ValueError, match="two of its outputs share memory"):
                call(*arguments)
    fitting_shapes(rank)


def test_only_tensors_that_do_not_fit_or_that_overlap_are_refused(far, name):
    ranks.run(tensors_that_do_not_fit, [2, 1], far.where, name)


def attach_late(folder, way, rank):
    """Rank 0 attaches its callback to a pending future, and rank 1 to a complete one."""
    first, small, large = (torch.tensor(value) for value in (0.0, 1.0, 100.0))
    group = dist.new_group()
    if rank == 1:
        ranks.await_file(folder / way)
    work = dist.all_reduce(first, group=None if way == "other group" else group, async_op=True)
    future = work.get_future()
    if way == "chain":
        future = future.then(lambda _: None)
    if rank == 1:
        work.wait()
    works = []

    def callback(_):
        works.append(dist.all_reduce(small, group=group, async_op=True))

    if way == "other group":
        future.then(callback)
    works.append(dist.all_reduce(large, group=group, async_op=True))
    if way != "other group":
        getattr(future, "add_done_callback" if way == "add_done_callback" else "then")(callback)
    (folder / way).touch()
    work.wait()
    try:
        for other in works:
            other.wait()
    except dist.DistBackendError as error:
        return str(error)
    finally:
        dist.destroy_process_group(group)
    return small.item(), large.item()


def late_callbacks(folder, rank):
    ways = "then", "add_done_callback", "chain", "other group"
    return [attach_late(folder, way, rank) for way in ways]


def test_a_late_callback_gives_the_right_sum_or_an_error(far, name, tmp_path):
    first, second = ranks.run(functools.partial(late_callbacks, tmp_path), [1, 1], far.where, name)
    assert first[:3] == second[:3] == [(2, 200)] * 3
    assert "has overtaken it" in first[3] and "rank 0 on host0 has ended" in second[3]


def fewer_steps(early, rank):
    dist.barrier()
    return None if rank == early else error_of(dist.all_reduce, torch.ones(1))


@pytest.mark.parametrize(
    "early, named",
    [
        (2, ["rank 2 on host1"] * 2),
        (1, ["rank 1 on host0", "rank 0 or 1 on host0"]),
        (0, ["rank 0 on host0", "rank 0 or 1 on host0"]),
    ],
)
def test_a_rank_that_ends_early_is_named_without_a_timeout(far, name, early, named):
    errors = ranks.run(functools.partial(fewer_steps, early), [2, 1], far.where, name)
    for error, who in zip(filter(None, errors), named, strict=True):
        assert f"cannot finish collective 2, all_reduce(float32[1], SUM): {who} has ended" in error


def be_late(folder, late, rank):
    dist.barrier()
    if rank == late:
        for other in {0, 1, 2} - {late}:
            ranks.await_file(folder / str(other))
        return None
    error = error_of(dist.barrier, timeout=datetime.timedelta(seconds=2))
    (folder / str(rank)).touch()
    for other in {0, 1, 2} - {late}:
        ranks.await_file(folder / str(other))
    return error


@pytest.mark.parametrize(
    "late, named",
    [
        (2, ["rank 2 on host1"] * 2),
        (1, ["rank 1 on host0", "rank 0 or 1 on host0"]),
        (0, ["rank 0 on host0", "rank 0 or 1 on host0"]),
    ],
)
def test_a_missing_rank_is_named_at_the_timeout(far, name, tmp_path, late, named):
    errors = ranks.run(functools.partial(be_late, tmp_path, late), [2, 1], far.where, name)
    for error, who in zip(filter(None, errors), named, strict=True):
        assert re.fullmatch(
            rf"timed out: rank . on host. has waited \d+ s for {who} in "
            r"collective 2, barrier\(\)",
            error,
        )


def receive_again(folder, rank):
    if rank == 1:
        ranks.await_file(folder / "over")
        dist.send(torch.ones(1), 0)
        return ranks.await_file(folder / "got")
    old, new = torch.zeros(1), torch.zeros(1)
    assert "timed out" in error_of(dist.irecv(old, 1).wait, datetime.timedelta(seconds=0.1))
    work = dist.irecv(new, 1)
    (folder / "over").touch()
    work.wait()
    (folder / "got").touch()
    return old.item(), new.item()


def test_a_recv_that_has_timed_out_takes_no_message(far, name, tmp_path):
    got, _ = ranks.run(functools.partial(receive_again, tmp_path), [1, 1], far.where, name)
    assert got == (0, 1)


def hang_as_leader(rank):
    leader = torch.tensor(os.getpid())
    dist.broadcast(leader, 0)
    if rank == 0:
        dist.barrier(async_op=True)
        time.sleep(0.2)
        return os.kill(os.getpid(), signal.SIGSTOP)
    wait_until(lambda: "(stopped)" in Path(f"/proc/{leader}/status").read_text(), "the stop")
    error = error_of(dist.barrier, timeout=datetime.timedelta(seconds=1))
    os.kill(leader.item(), signal.SIGCONT)
    return error


def test_a_leader_that_hangs_within_a_collective_is_named(far, name):
    _, error = ranks.run(hang_as_leader, [2], far.where, name)
    assert re.match(r"timed out: rank 1 on host0 has waited \d+ s for rank 0 on host0", error)


def come_late(folder, rank):
    _watchdog.FIRST_REPORT = 0.1 if rank == 0 else 1e6
    dist.barrier()
    if rank == 1:
        ranks.await_file(folder / "seen")
    dist.all_reduce(torch.ones(1))
    return ranks.said


def test_the_dashboard_and_a_warning_name_a_straggler_until_it_comes(far, name, tmp_path):
    late = r"rank 0 on host0 has waited \d+ s for rank 1 on host1 in collective 2, all_reduce\("

    def look():
        job = page_of(far, name)
        if re.match(late, job.get("notice", "")) and job.get("missing_workers") == [1]:
            (tmp_path / "seen").touch()
        time.sleep(0.05)

    said, _ = ranks.run(
        functools.partial(come_late, tmp_path), [1, 1], far.where, name, meanwhile=look
    )
    assert re.search(late, said[-1]) and "notice" not in page_of(far, name)


def never_come(rank):
    return None if rank == 1 else error_of(ranks.join, "gradfold", seconds=1)


def test_a_rank_that_never_comes_is_named(far, name):
    error, _ = ranks.run(never_come, [1, 1], far.where, name, backend=None)
    assert error.endswith("s for rank 1 in the creation of a process group")


def lose_a_server(folder, is_first, rank):
    """Rank 2 comes after the restart. No rank ends before all have their error."""
    if not is_first:
        dist.all_reduce(torch.ones(100_000))
    (folder / f"ready{rank}").touch()
    if rank == 2:
        ranks.await_file(folder / "restarted")
    error = error_of(dist.all_reduce, torch.ones(100_000))
    (folder / f"failed{rank}").touch()
    for other in range(3):
        ranks.await_file(folder / f"failed{other}")
    return error


@pytest.mark.parametrize("lost, is_first", [("main", True), ("main", False), ("shard", False)])
def test_a_restarted_server_is_named_on_all_ranks(tmp_path, lost, is_first):
    with checked_server() as main, checked_server() as shard:
        both = f"{main.address},{shard.address}"
        with gradfold.connect(both) as client, gradfold.connect(shard.address) as second:
            client.create_job(gradfold.Part("job", "probe"), [], 1, internal=True)
            if "job" in second.jobs():
                main, shard = shard, main  # the name of the job decides
            client.delete_job("job")
        server = main if lost == "main" else shard

        def restart_when_asked():
            if len(list(tmp_path.glob("ready*"))) == 3 and not (tmp_path / "restarted").exists():
                restart(server)
                if is_first:
                    ranks.await_file(tmp_path / "failed0")
                (tmp_path / "restarted").touch()
            time.sleep(0.02)

        errors = ranks.run(
            functools.partial(lose_a_server, tmp_path, is_first),
            [2, 1],
            both,
            meanwhile=restart_when_asked,
        )
        for error in errors:
            assert f"the server {server.address} has lost the data" in error
        with gradfold.connect(shard.address) as client:
            assert not client.jobs()


def end_before_the_other(folder, rank):
    dist.all_reduce(torch.ones(1000))
    (folder / f"ready{rank}").touch()
    ranks.await_file(folder / "go")
    total = torch.full((1000,), rank + 1.0)
    dist.all_reduce(total)
    if rank == 1:
        assert "rank 0 on host0 has ended" in error_of(dist.recv, torch.ones(1), 0)
    dist.destroy_process_group()
    (folder / f"ended{rank}").touch()
    return total.unique().tolist()


def test_a_slow_rank_gets_its_last_result_after_the_other_has_ended(tmp_path):
    with checked_server() as server, Proxy(parse_address(server.address)) as proxy:

        def disturb():
            if (tmp_path / "go").exists():
                return time.sleep(0.05)
            for rank in range(2):
                ranks.await_file(tmp_path / f"ready{rank}")
            proxy.is_deaf = True
            (tmp_path / "go").touch()
            ranks.await_file(tmp_path / "ended0")
            proxy.is_deaf = False
            proxy.cut_all()

        results = ranks.run(
            functools.partial(end_before_the_other, tmp_path),
            [1, 1],
            [server.address, proxy.address],
            meanwhile=disturb,
        )
    assert results == [[3.0]] * 2
