# Tests _private_servers.py, server/private.c.
"""Without GRADFOLD_SERVER, each machine has a server that lives as long as its ranks."""

import contextlib
import functools
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import ranks
from network import Network, environment
from ranks import dist, torch
from server import wait_until
from test_mismatched_ranks import error_of

import gradfold
from gradfold._torch_utils import internals
from gradfold.distributed import _backend


def children():
    return [int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]


def is_running(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    return False


def own_server():
    topology = internals.backend_of(dist.group.WORLD).topology
    return topology.servers.of_machine[topology.machines[topology.me]]


def own_folder():
    return Path(own_server().client.address.removeprefix("unix:")).parent


def note_server(folder):
    for pid in children():
        (folder / f"server-{pid}").write_text(str(own_folder()))


def expect_ended(folder, count, is_tidy=True):
    notes = {int(note.name[7:]): Path(note.read_text()) for note in folder.glob("server-*")}
    assert len(notes) == count
    wait_until(lambda: not any(map(is_running, notes)), "the end of the servers", ranks.SECONDS)
    assert not (is_tidy and any(map(Path.exists, notes.values())))


def check_sum(group=None):
    """This size reaches the servers of all machines."""
    dist.all_reduce(tensor := torch.full([300_000], dist.get_rank() + 1.0), group=group)
    members = dist.get_process_group_ranks(group or dist.group.WORLD)
    assert tensor.unique().tolist() == [sum(members) + len(members)]


def inspect_server(folder, _):
    note_server(folder)
    for pid in children():
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGUSR1:
            os.kill(pid, number)
    lines = (own_folder() / "ports").read_text().splitlines()
    listening = [line.split()[1] for line in lines if not line.startswith("unix")]
    for address in listening:
        with pytest.raises(gradfold.Unauthenticated):
            gradfold.connect(address)
    assert own_folder().stat().st_mode & 0o77 == 0
    with pytest.raises(gradfold.PermissionDenied):
        own_server().client.create_job("another-job", [], 1)
    check_sum()
    return len(listening)


@pytest.mark.parametrize("machines, ports", [([3], 0), ([2, 1], 1)])
def test_a_server_needs_its_token_ignores_signals_and_ends_with_its_ranks(
    tmp_path, machines, ports
):
    foreign = {"GRADFOLD_INSECURE": "1", "GRADFOLDD_INSECURE": "1", "GRADFOLDD_ADMIN": "wrong"}
    assert (
        ranks.run(functools.partial(inspect_server, tmp_path), machines, None, **foreign)
        == [ports] * 3
    )
    expect_ended(tmp_path, len(machines))


def count_children(_):
    check_sum()
    return len(children())


def test_nothing_starts_with_a_named_server(address, name):
    assert ranks.run(count_children, [1, 1], address, name) == [0, 0]


def die(folder, victim, kills_server, rank):
    """A fork, like a worker of a DataLoader, keeps the sockets of a dead rank open."""
    note_server(folder)
    check_sum()
    (folder / f"ready{rank}").touch()
    if rank == victim:
        wait_until(lambda: len(list(folder.glob("ready*"))) == 3, "all ranks", ranks.SECONDS)
        if kills_server:
            os.kill(*children(), signal.SIGKILL)
        elif os.fork():
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            wait_until(lambda: len(list(folder.glob("failed*"))) == 2, "the errors", ranks.SECONDS)
            os._exit(0)
    error = error_of(check_sum)
    (folder / f"failed{rank}").touch()
    return error


@pytest.mark.parametrize(
    "machines, victim, kills_server, words",
    [
        ([3], 0, False, "rank 0 on host0 has died"),
        ([1, 2], 0, False, "rank 0 on host0 has died"),
        ([1, 2], 2, False, "rank 2 on host1 has died"),
        ([3], 0, True, "the server on host0 "),
        ([1, 2], 0, True, "the server on host0 "),
        ([1, 2], 1, True, "the server on host1 "),
    ],
)
def test_each_rank_names_a_dead_rank_or_server(tmp_path, machines, victim, kills_server, words):
    errors = ranks.run(functools.partial(die, tmp_path, victim, kills_server), machines, None)
    assert [words in error for error in errors if error] == [True] * (2 + kills_server), errors
    expect_ended(tmp_path, len(machines), is_tidy=not kills_server)


def outsider_dies(rank):
    pair = dist.new_group([0, 1])
    dist.barrier()
    if rank == 2:
        os._exit(0)
    if rank == 1:
        time.sleep(2.5)  # rank 0 asks the servers after a second
    check_sum(pair)
    return True


def test_a_subgroup_continues_after_a_death_outside_of_it():
    assert ranks.run(outsider_dies, [1, 2], None) == [True, True, None]


def await_deaths(*dead_ranks):
    client = own_server().client
    wait_until(lambda: client.ping().dead_ranks == dead_ranks, "the deaths", ranks.SECONDS)


def outsider_and_member_die(folder, rank):
    pair = dist.new_group([0, 1])
    dist.barrier()
    (folder / str(rank)).touch()
    wait_until(lambda: len(list(folder.iterdir())) == 3, "all ranks", ranks.SECONDS)
    if rank == 0:
        return error_of(lambda: check_sum(pair))
    if rank == 1:
        await_deaths(2)
    os._exit(0)


def test_a_death_outside_of_a_subgroup_hides_no_later_one_inside(tmp_path):
    errors = ranks.run(functools.partial(outsider_and_member_die, tmp_path), [1, 2], None)
    assert "rank 1 on host1 has died" in errors[0]


def leave_in_four_ways(folder, rank):
    """Only rank 4 does not destroy its group. It runs the function that ends a script."""
    if rank == 0:
        await_deaths(4)
        return error_of(dist.barrier)
    if rank > 1:
        ranks.await_file(folder / str(rank - 1))
    with contextlib.suppress(SystemExit, ValueError):
        try:
            if rank == 1:
                sys.last_exc = ValueError("an earlier error in a notebook")
            else:
                raise SystemExit(1) if rank == 2 else ValueError()
        finally:
            _backend._shutdown_all() if rank == 4 else dist.destroy_process_group()
    (folder / str(rank)).touch()
    return None


def test_a_rank_that_has_destroyed_its_group_is_not_dead(tmp_path):
    errors = ranks.run(functools.partial(leave_in_four_ways, tmp_path), [5], None)
    assert "rank 4 on host0 has died" in errors[0]


def all_die(folder, _):
    note_server(folder)
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL)


def test_no_server_outlives_killed_ranks(tmp_path):
    assert ranks.run(functools.partial(all_die, tmp_path), [1, 1], None) == [None, None]
    expect_ended(tmp_path, 2)


def first_rank_leaves(folder, rank):
    pair = dist.new_group([1, 2])
    if rank == 0:
        dist.destroy_process_group()
        (folder / "left").touch()
        return None
    ranks.await_file(folder / "left")
    time.sleep(0.2)  # ten times the interval in which a server looks for its ranks
    message = torch.tensor([rank])
    (dist.send if rank == 1 else dist.recv)(message, 3 - rank)
    check_sum(pair)
    return message.item()


@pytest.mark.parametrize("machines", [[3], [1, 1, 1]])
def test_the_others_continue_after_the_first_rank_has_left(tmp_path, machines):
    assert ranks.run(functools.partial(first_rank_leaves, tmp_path), machines, None) == [None, 1, 1]


def init_twice(folder, _):
    """A thread that ends creates each group, and the second finds the keys of the first."""
    del os.environ["GROUP_RANK"]
    store = dist.FileStore(str(folder / "store"))
    place = {"store": store, "rank": int(os.environ["RANK"]), "world_size": 2}
    for _ in range(2):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(dist.init_process_group, "gradfold", **place).result()
        check_sum()
        note_server(folder)
        servers = children()
        dist.destroy_process_group()
        wait_until(lambda: not any(map(is_running, servers)), "the server's end")


def test_a_second_default_group_gets_a_new_server(tmp_path):
    ranks.run(functools.partial(init_twice, tmp_path), [2], None, backend=None)
    expect_ended(tmp_path, 2)


def subgroup_of_gloo(_):
    check_sum(dist.new_group(backend="gradfold"))
    return len(children())


def test_a_subgroup_starts_servers_if_the_default_group_has_none():
    assert ranks.run(subgroup_of_gloo, [1, 1], None, backend="gloo") == [1, 1]


def with_a_variable(name, value, rank):
    if rank == 1:
        os.environ[name] = value
    return error_of(ranks.join, "gradfold")


@pytest.mark.parametrize(
    "name, value, words",
    [
        ("GRADFOLD_SERVER", "127.0.0.1:1", "is set for some ranks, but not on host0"),
        ("GRADFOLD_PORT", "http", "cannot use GRADFOLD_PORT 'http'"),
        ("GLOO_SOCKET_IFNAME", "absent0", "cannot use GLOO_SOCKET_IFNAME=absent0"),
    ],
)
def test_a_wrong_variable_of_one_machine_is_named_on_all(name, value, words):
    for error in ranks.run(
        functools.partial(with_a_variable, name, value), [1, 1], None, backend=None
    ):
        assert words in error


PROGRAM = """
import subprocess, torch, torch.distributed as dist
dist.init_process_group("gradfold")
dist.all_reduce(tensor := torch.ones(300_000))
print(tensor.unique(), subprocess.getoutput("ss -Hltn"))
dist.barrier()
"""


@pytest.mark.slow
def test_machines_find_the_address_that_works_and_use_a_fixed_port(tmp_path):
    """The first machine knows itself as loopback, and its first address is the second's, too."""
    with Network(tmp_path, machines=2, start_server=False) as network:
        network.connect_machines()
        for rank, machine in enumerate(network.machines):
            machine.shell("ip link add side0 type veth; ip address add 10.8.0.1/24 dev side0")
            machine.shell("ip link set side0 up; ip route add 192.0.2.0/24 dev side0")
            variables = {
                "RANK": str(rank),
                "WORLD_SIZE": "2",
                "MASTER_PORT": "29500",
                "GRADFOLD_PORT": "7500",
                "MASTER_ADDR": network.machines[0].address if rank else "127.0.0.1",
            }
            command = [*machine.enter, sys.executable, "-c", PROGRAM]
            machine.execute(command, machine.folder, environment(machine.folder) | variables)
        for machine in network.machines:
            assert machine.status() == 0, machine.output()
            assert "tensor([2.])" in machine.output()
            assert f"{machine.address}:7500" in machine.output()
