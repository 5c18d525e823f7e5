"""Where checkpoints are kept, and what is left of them after a loss."""

import errno
import functools
import os
import random
import shutil

import pytest
import ranks
import stores
from ranks import torch

import gradfold.torch
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.storage import archive, host_memory, placement, replication
from gradfold._checkpoint.storage.distributed_store import (
    CheckpointStorage,
    HashedState,
    IncompleteCheckpoint,
)
from gradfold._checkpoint.storage.local_store import ArchiveSet, LocalStore
from gradfold._checkpoint.storage.manifest import Manifest, RankBlobs, total_size
from gradfold._launcher.storage import disk

LARGE = 400_000  # elements; ranks that differ in so many are sharded


def random_manifest(rng):
    def blobs(owner):
        sizes = rng.choice([[0, 9], [9, 5_000_000]])
        return [f"{owner}.{i}-{rng.choice(sizes)}" for i in range(rng.randrange(4))]

    common, entries = blobs("all"), []
    for machine in range(rng.randint(1, 5)):
        replica, of_machine = blobs(f"replica{machine}"), blobs(f"machine{machine}")
        for _ in range(rng.randint(1, 3)):
            state = common + of_machine + blobs(f"rank{len(entries)}")
            entries.append(RankBlobs(machine, state, replica + blobs(f"shard{len(entries)}")))
    return Manifest("id", 0, 0, 1, 1, False, entries)


def test_every_placement_survives_the_loss_of_any_machine():
    for seed in range(500):
        manifest = random_manifest(random.Random(seed))
        plan, entries = placement.plan_save(manifest), manifest.ranks
        has = [{*entry.state, *entry.replica} for entry in entries]
        assert all(has[source] >= set(names) for (source, _), names in plan.transfers.items())
        for (_, target), names in plan.transfers.items():
            assert not any(name.startswith(("all", "replica", "shard")) for name in names), seed
            has[target].update(names)
        assert all(held >= set(names) for held, names in zip(has, plan.writes)), seed
        for machine in {entry.machine for entry in entries}:
            here, elsewhere = [], []
            for entry, names in zip(entries, plan.writes):
                (here if entry.machine == machine else elsewhere).extend(names)
            assert len(here) == len(set(here)) and set(here) >= manifest.replica_of(machine), seed
            survivors = elsewhere if entries[-1].machine > 0 else here
            assert all(set(survivors) >= set(entry.state) for entry in entries), seed


def state_of(kind, rank, step):
    """Returns the state and the replica. Two tensors are equal, and one is empty."""
    machine = int(os.environ["GROUP_RANK"])
    own = torch.arange(LARGE if kind == "sharded" else 5) + 0.5 * rank + step
    weights = torch.arange(LARGE) * 0.25 + step
    state = {"own": own, "weights": weights, "twin": weights.clone(), "empty": torch.empty(0)}
    return state, {"machine": torch.full([LARGE], machine)} if kind == "diloco" else {}


def attempt(rank, kind, saves=(), before=lambda rank, store: None):
    """Resumes, checks the state, and saves. Returns the resumed step, and what else happened."""
    replication.ROUND_BYTES = 1_000_000
    store = stores.use(os.environ["GRADFOLD_JOB"])
    before(rank, store)
    storage = CheckpointStorage(Ranks(), store, loop=0)
    try:
        storage.restore()
    except IncompleteCheckpoint as error:
        return None, str(error)
    step, state, note = 0, None, None
    if storage.manifest:
        step = storage.manifest.step
        state, replica = storage.load()
        note = int(replica["machine"][0]) if replica else None
        state["twin"] += 1
    storage.release()
    for saved_step in saves:
        try:
            storage.save(saved_step, False, HashedState(*state_of(kind, rank, saved_step)))
        except RankError as error:
            note = str(error)
    if state:  # neither a save nor a write to an equal tensor has changed it
        expected, _ = state_of(kind, rank, step)
        assert all(state[key].equal(expected[key]) for key in ("own", "weights", "empty"))
    return step, note


@pytest.fixture
def run(far, name):
    def run_attempt(kind, machines=(2, 1, 1), **arguments):
        return ranks.run(
            functools.partial(attempt, kind=kind, **arguments), machines, far.where, name
        )

    return run_attempt


def files(job, machine):
    directory = stores.directory(job, machine)
    return sorted([*directory.glob("*/*.*"), *directory.glob("uncommitted/*/*")])


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize("kind", ["replicated", "sharded"])
def test_all_machines_can_be_lost_in_turn_without_a_new_checkpoint(run, name, kind):
    run(kind, saves=[1, 2])
    assert len(files(name, 1)) == (1 if kind == "sharded" else 0)
    for machine in range(3):
        shutil.rmtree(stores.directory(name, machine))
        assert run(kind, saves=[3] if machine == 2 else []) == [(2, None)] * 4


def test_with_diloco_only_a_new_machine_takes_the_replica_of_another(run, name):
    run("diloco", saves=[1])
    assert run("diloco") == [(1, 0), (1, 0), (1, 1), (1, 2)]
    shutil.rmtree(stores.directory(name, 0))
    assert run("diloco") == [(1, 1), (1, 1), (1, 1), (1, 2)]


def test_the_loss_of_two_neighbours_with_shards_is_an_error(run, name):
    run("sharded", saves=[1])
    for machine in (1, 2):
        shutil.rmtree(stores.directory(name, machine))
    assert all("on none of these machines" in message for _, message in run("sharded"))


def without_memory(rank, store):
    host_memory.spare_bytes = lambda: 0


def test_without_memory_files_serve_and_damage_is_repaired_or_named(run, name):
    run("replicated", (1, 1), saves=[1, 2], before=without_memory)
    [first], [second] = files(name, 0), files(name, 1)
    flip_a_bit(first)
    assert run("replicated", (1, 1), before=without_memory) == [(2, None)] * 2
    second.write_bytes(second.read_bytes()[:10])
    [repair] = set(files(name, 0)) - {first}
    repair.unlink()
    for step, message in run("replicated", (1, 1)):
        assert step is None and str(second) in message and str(first) in message


def no_space(*_):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def with_full_disk(rank, store):
    if rank == 2:
        archive.ArchiveWriter.write = no_space


def test_a_full_disk_is_named_and_harms_no_older_shard(run, name):
    run("sharded", saves=[1])
    before = [files(name, machine) for machine in range(3)]
    for _, message in run("sharded", saves=[2], before=with_full_disk):
        assert str(stores.directory(name, 1)) in message and "No space" in message
    assert [files(name, machine) for machine in range(3)] == before


def test_a_torn_snapshot_or_a_failed_copy_leaves_the_older_file(run, name, monkeypatch):
    store = LocalStore(stores.directory(name), snapshots=[stores.directory(name) / "snapshot0"])
    run("replicated", [1], saves=[1])
    write = stores.Launcher(store).write_snapshot
    assert write().files and not write().files
    older = files(name, 0)
    run("replicated", [1], saves=[2])
    monkeypatch.setattr(disk, "write_at", no_space)
    assert "No space" in write().error
    monkeypatch.undo()
    flip_a_bit(store.snapshots[0])
    assert not write().files
    with open(store.snapshots[0], "r+b") as file:
        archive.ArchiveWriter(file.fileno(), store.complete_snapshots()[0].manifest, [])
    assert not write().files and files(name, 0) == older
    assert run("replicated", [1]) == [(1, None)]


def test_the_copy_of_an_older_snapshot_spares_what_a_worker_has_written_meanwhile(run, name):
    store = LocalStore(stores.directory(name), snapshots=[stores.directory(name) / "snapshot0"])
    run("replicated", [1], saves=[1])
    older = store.snapshots[0].read_bytes()
    run("replicated", [1], saves=[2], before=without_memory_for_snapshots)
    [newer] = files(name, 0)
    unfinished = store.uncommitted_directory("1") / "next"
    unfinished.touch()
    store.snapshots[0].write_bytes(older)
    assert stores.Launcher(store).write_snapshot().files
    assert newer.exists() and unfinished.exists()


def without_launcher(rank, store):
    store.snapshots = []
    os.environ["GRADFOLD_LAUNCHER"] = "has-ended:token"


def test_a_worker_that_outlives_its_launcher_commits_and_deletes_nothing(run, name):
    run("replicated", [1], saves=[1], before=without_memory_for_snapshots)
    before = files(name, 0)
    [(step, error)] = run("replicated", [1], saves=[2], before=without_launcher)
    assert step == 1 and "cannot reach the launcher" in error and files(name, 0) == before


def without_memory_for_snapshots(rank, store):
    store.snapshots = []


def on_shared_volume(rank, store, first_machine):
    store.is_shared, store.snapshots = True, []
    store.directory = stores.directory(store.job, first_machine + rank)


def test_two_halves_on_a_shared_volume_keep_their_files_and_more_work_wins(run, name):
    def half(first_machine, size, saves=()):
        before = functools.partial(on_shared_volume, first_machine=first_machine)
        return run("replicated", [1] * size, saves=saves, before=before)

    half(0, 2, saves=[4])
    pair = [files(name, machine)[0].parent for machine in (0, 1)]
    for path in pair:  # the lone machine must start before these files exist
        path.rename(path.with_name("hidden"))
    half(2, 1, saves=[6, 7])
    for path in pair:
        path.with_name("hidden").rename(path)
    assert half(5, 2, saves=[8]) == [(4, None)] * 2
    assert [len(files(name, machine)) for machine in (0, 1, 2, 5, 6)] == [1] * 5


def test_no_changed_byte_of_an_archive_gives_other_content(tmp_path):
    blobs = [torch.arange(size, dtype=torch.uint8) for size in (70, 0, 3)]
    names = replication.names_of(blobs)
    manifest = Manifest("id", 0, 0, 7, 7, False, [RankBlobs(0, names, [])])
    path = tmp_path / "archive"
    with open(path, "wb") as file:
        writer = archive.ArchiveWriter(file.fileno(), manifest, names)
        for name, blob in zip(names, blobs):
            writer.write(name, 0, blob.numpy())
        writer.finish()
    intact, noticed = path.read_bytes(), 0
    for at in range(len(intact)):
        for content in (intact[:at], intact[:at] + bytes([intact[at] ^ 4]) + intact[at + 1 :]):
            path.write_bytes(content)
            archives = ArchiveSet()
            archives.add(path)
            assert archives.manifests in ([], [manifest])
            for name, blob in zip(names, blobs):
                source = archives.find(manifest, name)
                assert (
                    bytes(source.load(name)) == bytes(blob.numpy()) if source else archives.damage
                )
            noticed += bool(archives.damage)
    assert noticed > len(intact) + total_size(names)


def test_a_limit_of_the_control_group_bounds_a_snapshot(tmp_path):
    for name, content in {
        "proc/meminfo": "MemAvailable:   100000000 kB\n",
        "proc/self/cgroup": "0::/slurm/step\n",
        "sys/fs/cgroup/slurm/step/memory.max": "max\n",
        "sys/fs/cgroup/slurm/memory.max": "16000000000\n",
        "sys/fs/cgroup/slurm/memory.current": "9000000000\n",
        "sys/fs/cgroup/slurm/memory.stat": "inactive_file 2000000000\nactive_file 1000000000\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    assert host_memory.spare_bytes(tmp_path) == 8_000_000_000


def diloco_until_step_9(rank):
    """Returns the weights in the forward pass of step 8, which follows a checkpoint."""
    stores.use(os.environ["GRADFOLD_JOB"])
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(300, 300))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in gradfold.torch.steps(99, model, optimizer, every=4):
        optimizer.zero_grad()
        model(torch.randn(300)).square().mean().backward()
        if step == 8:
            weight = model.module.weight
            return weight.sum().item(), optimizer.state[weight]["exp_avg"].sum().item()
        optimizer.step()


def test_with_diloco_each_machine_resumes_with_its_own_model_and_optimizer(far, name):
    def train(machines):
        return ranks.run(diloco_until_step_9, machines, far.where, name, GRADFOLD_SYNC_EVERY="30")

    first, _, second = train((2, 1))
    assert first != second
    leader_alone = [stores.directory(name) / "snapshot0"]
    store = LocalStore(stores.directory(name), snapshots=leader_alone)
    assert not stores.Launcher(store).write_snapshot().files
    assert train((2, 1, 1)) == [first, first, second, first]
