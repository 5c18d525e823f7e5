"""Mirrors in threads, with a real server and real files. The oracle is one shared directory."""

import contextlib
import itertools
import os
import random
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import gradfold
from gradfold._mirror import transfer as machines_module
from gradfold._mirror.directory import SMALL_BYTES, Directory
from gradfold._mirror.manifest import Manifest
from gradfold._mirror.mirror import Mirror, PartlyShared
from gradfold._mirror.scan_points import ScanPoints
from gradfold._mirror.store import FileChanged, Store
from gradfold._mirror.transfer import MirrorError, Stopped, Transfer
from gradfold._util import records

LARGE = 2 * SMALL_BYTES
attempts = itertools.count()


class Attempt:
    """The mirrors of all machines. Machine i has the directory i/out, and the store i/store."""

    def __init__(self, address, folders, is_trainer=False, outputs=None):
        self.stop, self.fuse = threading.Event(), None  # fuse: collectives until the attempt ends
        name, count = f"attempt{next(attempts)}", len(folders)
        self._communicators = [
            gradfold.Communicator("mirror", name, rank, count, address=address)
            for rank in range(count)
        ]
        self.mirrors = []
        for rank, folder in enumerate(folders):
            machines = Transfer(self._communicators[rank], self.stop, lambda *_: None)
            machines._wait = self._with_fuse(machines._wait)
            output = outputs[rank] if outputs else folder / "out"
            directory = Directory(output, "checkpoint-*" if is_trainer else "*", folder)
            store = Store(folder / "store", is_trainer, lambda: None)
            self.mirrors.append(Mirror(directory, store, machines, covers_all_files=not is_trainer))

    def _with_fuse(self, wait):
        def wait_with_fuse(collective):
            wait(collective)
            if self.fuse is not None and next(self.fuse, None) is None:
                self.stop.set()
                raise Stopped

        return wait_with_fuse

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for communicator in self._communicators:
            communicator.abort()
            communicator.close()

    def each(self, function):
        with ThreadPoolExecutor(len(self.mirrors)) as pool:
            return list(pool.map(function, self.mirrors))

    def restore(self):
        self.each(Mirror.restore)

    def scan(self):
        return {mirror: mirror.scan() for mirror in self.mirrors}

    def commit(self, scans=None):
        scans = scans or self.scan()

        def commit(mirror):
            if manifest := mirror.propose(0, scans[mirror]):
                mirror.commit(manifest, scans[mirror])

        self.each(commit)


def contents(directory):
    return {
        str(path.relative_to(directory)): path.read_bytes() if path.is_file() else None
        for path in directory.rglob("*")
    }


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def set_aside(folder):
    paths = folder.glob("out.set-aside-*/**/*")
    return {path.name: path.read_bytes() for path in paths if path.is_file()}


@pytest.fixture
def two(tmp_path):
    return [tmp_path / "0", tmp_path / "1"]


def save(generator, outputs, shared, number, is_trainer):
    """Each machine writes a shard. Only the first one deletes, and has files that it overwrites."""
    for rank, output in enumerate(outputs):
        files = {f"checkpoint-{number}/shards/{rank}": generator.choice([0, 9, LARGE + rank])}
        if rank == 0 and not is_trainer:
            files |= {"ckpt.pt": LARGE, "latest": 4}
        for path, size in files.items():
            data = generator.randbytes(size)
            write(output / path, data)
            write(shared / path, data)
    for directory in (outputs[0], shared):
        shutil.rmtree(directory / f"checkpoint-{number - 2}", ignore_errors=True)


@pytest.mark.parametrize("seed", range(6))
def test_any_machine_may_lose_its_disk_at_any_moment(address, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(machines_module, "_ROUND_BYTES", LARGE // 2)
    generator, is_trainer = random.Random(seed), seed % 2 == 1
    folders, shared = [tmp_path / str(rank) for rank in range(2 + seed % 3)], tmp_path / "shared"
    allowed, numbers = [{}], itertools.count()
    for _ in range(6):
        outputs = [folder / "out" for folder in folders]
        with Attempt(address, folders, is_trainer) as attempt:
            attempt.restore()
            assert contents(outputs[0]) in allowed
            assert all(contents(output) == contents(outputs[0]) for output in outputs)
            allowed = [contents(outputs[0])]
            shutil.rmtree(shared, ignore_errors=True)
            if outputs[0].exists():
                shutil.copytree(outputs[0], shared)
            attempt.fuse = iter(range(generator.randrange(40 * len(folders))))
            with contextlib.suppress(Stopped):
                while True:
                    save(generator, outputs, shared, next(numbers), is_trainer)
                    allowed.append(contents(shared))
                    attempt.commit()
                    del allowed[:-1]
        write(generator.choice(outputs) / "checkpoint-99/torn", b"half")
        shutil.rmtree(generator.choice(folders))
        generator.shuffle(folders)


@pytest.mark.parametrize("count", [1, 2])
def test_what_is_written_while_the_job_is_stopped_stays_and_a_torn_save_does_not(
    address, two, count, caplog
):
    folders, last = two[:count], two[count - 1] / "out"
    with Attempt(address, folders) as attempt:
        attempt.restore()
        write(last / "own.pt", b"whole")
        write(last / "other/model.pt", b"epoch 1")
        attempt.commit()
        write(last / "own.pt", b"torn")
        write(last / "unsynced.pt", b"lost in a power failure")
        os.utime(last / "unsynced.pt", (1, 1))
        attempt.each(Mirror.note_end_of_workers)
    write(last / "unsynced.pt", b"")
    os.utime(last / "unsynced.pt", (1, 1))
    write(last / "other/model.pt", b"epoch 100")
    write(last / "notes", b"new")
    wanted = {"own.pt": b"whole", "other": None, "other/model.pt": b"epoch 100", "notes": b"new"}
    for _ in range(2):  # the second start follows a killed launcher
        with Attempt(address, folders) as attempt:
            attempt.restore()
            assert [contents(folder / "out") for folder in folders] == [wanted] * count
            write(last / "own.pt", b"torn")
    assert set_aside(last.parent) == {"own.pt": b"torn", "unsynced.pt": b"", "model.pt": b"epoch 1"}
    assert caplog.text.count("keeps 2 files that changed") == count


def test_later_files_that_cannot_be_copied_are_set_aside(address, two, monkeypatch, caplog):
    with Attempt(address, two) as attempt:
        attempt.restore()
        write(two[0] / "out/last.pt", b"own")
        attempt.commit()
        attempt.each(Mirror.note_end_of_workers)
    write(two[1] / "out/last.pt", b"foreign")

    def take(_store, file, *_):
        raise FileChanged(file.path)

    monkeypatch.setattr(Store, "take", take)
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert [contents(folder / "out") for folder in two] == [{"last.pt": b"own"}] * 2
    assert b"foreign" in {path.read_bytes() for path in two[1].glob("out.set-aside-*/last.pt")}
    assert "so it is set aside" in caplog.text


def change_in_place(path, data):
    """Keeps the size and the time, as a damaged block does."""
    status = path.stat()
    with open(path, "r+b") as file:
        file.write(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize("seed", range(8))
def test_no_content_that_the_run_has_not_written_is_lost(address, two, tmp_path, seed):
    generator, is_trainer, foreign = random.Random(seed), seed % 2 == 1, set()
    paths = [f"checkpoint-{number}/{name}" for number in range(2) for name in "ab"]

    def is_foreign(path):
        return path.is_file() and path.read_bytes() in foreign

    def act_as_user():
        path, data = (
            generator.choice(two) / "out" / generator.choice(paths),
            generator.randbytes(16),
        )
        if not is_foreign(path):
            foreign.add(data)
            (change_in_place if path.exists() else write)(path, data)

    def act_as_script():
        path = generator.choice(two) / "out" / generator.choice(paths)
        if is_foreign(path):  # what the script itself destroys is not the mirror's fault
            return
        if generator.random() < 0.6:
            write(path, generator.randbytes(16))
        elif path.parent.exists() and not any(map(is_foreign, path.parent.iterdir())):
            shutil.rmtree(path.parent)

    for _ in range(4):
        act_as_user()
        act_as_user()
        with Attempt(address, two, is_trainer) as attempt:
            attempt.restore()
            for _ in range(generator.randrange(4)):
                act_as_script()
                act_as_script()
                attempt.commit()
            if generator.random() < 0.3:
                attempt.each(Mirror.complete_directories)
        visible = [path for path in tmp_path.glob("*/out*/**/*") if path.is_file()]
        assert foreign <= {path.read_bytes() for path in visible}


@pytest.mark.parametrize("damaged", ["0/out/ckpt.pt", "0/store/blobs/*"])
def test_a_damaged_file_is_replaced_by_a_good_copy(address, two, tmp_path, damaged):
    with Attempt(address, two) as attempt:
        attempt.restore()
        write(two[0] / "out/ckpt.pt", b"1" * LARGE)
        attempt.commit()
    change_in_place(next(tmp_path.glob(damaged)), b"0")
    shutil.rmtree(two[1])
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert [contents(folder / "out") for folder in two] == [{"ckpt.pt": b"1" * LARGE}] * 2


@pytest.mark.parametrize("loss", ["vanished", "replaced", "emptied"])
def test_a_lost_disk_is_no_deletion(address, two, caplog, loss):
    with Attempt(address, two) as attempt:
        attempt.restore()
        for rank, folder in enumerate(two):
            write(folder / f"out/step-1/{rank}", b"shard")
        attempt.commit()
        (two[1] / ("out/step-1" if loss == "emptied" else "out")).rename(two[1] / "lost")
        if loss == "replaced":
            write(two[1] / "out/log", b"on the disk below the mount point")
        write(two[0] / "out/progress", b"")
        attempt.commit()
        attempt.commit()
    assert "have vanished" in caplog.text
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert contents(two[1] / "out/step-1") == {"0": b"shard", "1": b"shard"}


def test_nothing_is_set_aside_for_a_script_that_has_never_paused(address, two):
    for _ in range(2):
        with Attempt(address, two) as attempt:
            attempt.restore()
            for rank, folder in enumerate(two):
                write(folder / "out/state", bytes([rank]))
            assert all(attempt.each(Mirror.has_changed))
        assert not any(map(set_aside, two))


def test_a_file_that_changes_after_the_scan_voids_the_manifest_but_a_log_may_grow(address, two):
    with Attempt(address, two) as attempt:
        attempt.restore()
        for name in ("ckpt.pt", "log"):
            write(two[0] / "out" / name, b"1" * LARGE)
        scans = attempt.scan()
        with open(two[0] / "out/log", "ab") as log:
            log.write(b"a later line")
        attempt.commit(scans)

        write(two[0] / "out/ckpt.pt", b"2" * LARGE)
        scans = attempt.scan()
        write(two[0] / "out/ckpt.pt", b"3" * (LARGE + 1))
        with pytest.raises(MirrorError, match="ckpt.pt' has changed before it was copied"):
            attempt.commit(scans)
    shutil.rmtree(two[0])
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert contents(two[0] / "out") == {"ckpt.pt": b"1" * LARGE, "log": b"1" * LARGE}


@pytest.mark.parametrize("ends", [False, True])
def test_a_restored_file_that_is_outdated_is_replaced(address, two, ends):
    for content in (b"first", b"second"):
        with Attempt(address, two) as attempt:
            attempt.restore()
            write(two[0] / "out/ckpt.pt", content)
            attempt.commit()
            if ends:
                attempt.each(Mirror.complete_directories)
    if not ends:
        with Attempt(address, two) as attempt:
            attempt.restore()
    assert contents(two[1] / "out") == {"ckpt.pt": b"second"} and not set_aside(two[1])


def test_files_that_the_run_has_not_written_are_set_aside(address, two):
    write(two[0] / "out/old/a", b"first")
    write(two[1] / "out/old/a", b"second")
    with Attempt(address, two) as attempt:
        attempt.restore()
        assert contents(two[1] / "out") == {"old": None, "old/a": b"first"}
        assert set_aside(two[1]) == {"a": b"second"}
        shutil.rmtree(two[1] / "out/old")
        write(two[1] / "out/new", b"")
        attempt.commit()
        assert contents(two[0] / "out") == {} and set_aside(two[0]) == {"a": b"first"}
    write(two[0] / "out/notes", b"mine")
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert contents(two[0] / "out") == {"new": b""} and set_aside(two[0])["notes"] == b"mine"


def test_the_checkpoints_of_an_earlier_run_stay_where_they_are(address, two):
    write(two[0] / "out/checkpoint-500/model", b"earlier")
    os.utime(two[0] / "out/checkpoint-500/model", (1, 1))
    for _ in range(2):
        with Attempt(address, two, is_trainer=True) as attempt:
            attempt.restore()
            write(two[0] / "out/README.md", b"no checkpoint")
            write(two[0] / "out/checkpoint-4/model", b"new")
            attempt.commit()
    assert (two[0] / "out/checkpoint-500/model").exists()
    assert os.listdir(two[1] / "out") == ["checkpoint-4"]


def test_links_are_neither_read_nor_written_through(address, two, tmp_path, caplog):
    write(tmp_path / "elsewhere/private", b"private")
    with Attempt(address, two) as attempt:
        attempt.restore()
        write(two[0] / "out/data/private", b"public")
        (two[0] / "out/link").symlink_to(tmp_path / "elsewhere")
        (two[1] / "out/data").symlink_to(tmp_path / "elsewhere")
        attempt.commit()
        attempt.each(Mirror.complete_directories)
    assert contents(two[1] / "out") == {"data": None, "data/private": b"public"}
    assert contents(tmp_path / "elsewhere") == {"private": b"private"}
    assert "links are not mirrored" in caplog.text


@pytest.mark.parametrize("path", ["../a", "/a", "a/../../b", "", "a//b"])
def test_a_manifest_with_a_path_that_leaves_the_directory_is_refused(path):
    file = f'{{"path":"{path}","blob":"{16 * "0"}","size":0,"modified_ns":0,"mode":0,"machine":0}}'
    for fields in (f'{{"files":[{file}]}}', f'{{"directories":["{path}"]}}'):
        with pytest.raises(ValueError, match="leaves the mirrored directory"):
            records.decode(Manifest, fields.encode())


def test_a_shared_directory_is_left_alone(address, two, tmp_path):
    write(tmp_path / "shared/torn", b"half")
    with Attempt(address, two, outputs=[tmp_path / "shared"] * 2) as attempt:
        attempt.restore()
        assert all(mirror.is_shared for mirror in attempt.mirrors)
    assert contents(tmp_path / "shared") == {"torn": b"half"} and not two[0].exists()
    outputs = [tmp_path / "shared", tmp_path / "shared", tmp_path / "own"]
    with Attempt(address, [*two, tmp_path / "2"], outputs=outputs) as attempt:
        with pytest.raises(PartlyShared):
            attempt.restore()


def test_a_full_disk_leaves_the_manifest_before(address, two, monkeypatch):
    with Attempt(address, two) as attempt:
        attempt.restore()
        write(two[0] / "out/a", b"1" * LARGE)
        attempt.commit()
        write(two[0] / "out/a", b"2" * LARGE)
        store = attempt.mirrors[1]._store
        with monkeypatch.context() as patch:
            patch.setattr(store, "_blobs", two[1] / "missing")  # so each write fails
            with pytest.raises(MirrorError):
                attempt.commit()
    shutil.rmtree(two[0])
    with Attempt(address, two) as attempt:
        attempt.restore()
    assert contents(two[0] / "out") == {"a": b"1" * LARGE}


def test_two_lost_disks_are_an_error_and_no_start_from_scratch(address, two, tmp_path):
    folders = [*two, tmp_path / "2"]
    with Attempt(address, folders) as attempt:
        attempt.restore()
        write(two[0] / "out/a", b"1")
        attempt.commit()
    for folder in two:
        shutil.rmtree(folder)
    with Attempt(address, folders) as attempt, pytest.raises(MirrorError, match="on none of these"):
        attempt.restore()


def test_machines_with_slow_and_fast_scans_have_a_recent_common_scan_point():
    costs, steps, step_seconds = [0.001, 0.3], 100_000, 0.05
    machines, held_seconds = [ScanPoints() for _ in costs], 0.0
    for step in range(1, steps):
        for scan_points, seconds in zip(machines, costs):
            if step >= scan_points.next_step:
                scan_points.add(step, None, step * step_seconds, seconds)
                held_seconds += seconds
        if step % 997 == 0:
            assert step - max(machines[0].scans.keys() & machines[1].scans.keys()) <= 4096
    assert held_seconds < 0.025 * steps * step_seconds
