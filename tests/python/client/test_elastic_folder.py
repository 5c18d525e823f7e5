# Tests folder_reading.c, folder_writing.c, checkpoint_folder.c, storage/storage.c,
# _elastic/folder.py.
"""The checkpoint folder. Each `with machine()` is a new server, so all but the folder is lost.

Most tests run with a directory, and with its local:// URL, which fsspec serves like other stores.
test_elastic_bucket.py has S3's faults, and test_elastic_stores.py has the other protocols.
"""

import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import BUILD, checked_server, stop
from server import SCALE
from test_elastic import Worker, bits, expected
from test_elastic_leave import NEVER, leave_after

import gradfold
from gradfold._elastic.folder import absolute


@contextlib.contextmanager
def machine():
    with checked_server() as server, gradfold.connect(server.address) as client:
        yield client


@pytest.fixture(
    params=["", pytest.param("local://", marks=pytest.mark.slow)], ids=["directory", "URL"]
)
def folder(request, tmp_path, monkeypatch):
    """The directory of the job named "job", which does not exist yet."""
    if request.param:
        pytest.importorskip("fsspec")
    monkeypatch.setenv("GRADFOLD_PYTHON", sys.executable)
    (tmp_path / "bucket").mkdir()
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", f"{request.param}{tmp_path}/bucket")
    return tmp_path / "bucket" / "job"


def train_until(steps, job="job", **options):
    with machine() as client:
        return leave_after(Worker(client, job, checkpoint_every=NEVER, **options), steps)


def files(folder):
    return {int(path.name.split("-")[1]): path for path in sorted(folder.glob("*.safetensors"))}


def first_step():
    with machine() as client:
        return Worker(client, "job").state["count"]


def ctl(*arguments, python=sys.executable):
    variables = os.environ | {"GRADFOLD_PYTHON": python}
    command = [f"{BUILD}/bin/gradfoldctl", *arguments]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)


def test_jobs_that_share_a_folder_resume_where_their_last_worker_left(folder, caplog):
    train_until(7)
    train_until(5, "job.2")
    with machine() as client:
        workers = [Worker(client, job).run(9) for job in ("job", "job.2")]
    assert [(w.seen[0][0], bits(w.state)) for w in workers] == [(7, expected(9)), (5, expected(9))]
    assert "WARNING" not in caplog.text


def test_a_file_url_is_a_directory_and_needs_no_python(tmp_path, monkeypatch):
    url, file = f"file://{tmp_path}", f"file://{tmp_path}/model.safetensors"
    monkeypatch.setenv("GRADFOLD_PYTHON", "no-python")
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", url)
    train_until(3)
    with checked_server() as server, gradfold.connect(server.address) as client:
        assert Worker(client, "job").run(5).seen[0][0] == 3
        for command, *arguments in (
            ("export", "job", file),
            ("export", "--force", "job", file),
            ("import", "copy", file),
            ("delete", f"--checkpoint-dir={url}", "job"),
        ):
            done = ctl(command, f"--server={server.address}", *arguments, python="no-python")
            assert done.returncode == 0, done.stderr
        with pytest.raises(gradfold.InvalidArgument, match="names no bucket"):
            Worker(client, "job", checkpoint_dir="file://")
    assert not files(tmp_path / "job") and (tmp_path / "model.safetensors").exists()


@pytest.mark.parametrize(
    "given, resolved",
    [
        ("jobs", "/jobs"),
        ("file:///a/jobs", "/a/jobs"),
        ("s3://a", "s3://a"),
        ("file://", "file://"),
    ],
)
def test_only_a_directory_is_made_absolute(monkeypatch, given, resolved):
    monkeypatch.chdir("/")
    assert absolute(given) == resolved


def test_short_lives_without_a_warning_make_progress(folder):
    for life in range(3):
        with machine() as client:
            worker = Worker(client, "job", checkpoint_every=None)
            assert worker.state["count"] == max(files(folder), default=0) >= life
            before = files(folder)
            for _ in worker.each_step(worker.state["count"] + 1000):
                time.sleep(0.01)
                if files(folder) != before:
                    break
            else:
                pytest.fail("no file was written before the end")


@pytest.mark.parametrize("finishes", [False, True])
def test_a_job_that_has_ended_stays_ended(folder, finishes):
    with machine() as client:
        worker = Worker(client, "job").run(6)
        if finishes:
            worker.loop.finish()
    with machine() as client:
        late = Worker(client, "job").run(20 if finishes else 6)
        assert (late.seen, bits(late.state)) == ([], expected(6))
        assert gradfold.read_checkpoint(client, "job").step == 6


@pytest.mark.parametrize("n_sleepers", [1, 2])
@pytest.mark.parametrize("finishes_at", [None, 3, 8], ids=lambda step: f"finish at {step}")
def test_running_workers_load_the_result_of_others(folder, finishes_at, n_sleepers):
    """The sleepers' arithmetic differs, as on another GPU, so their own result would differ."""
    has_woken, has_fallen_asleep = threading.Event(), threading.Barrier(n_sleepers + 1)
    # A sleeper that starts late or falls behind would make the other save a checkpoint for it. The
    # folder would then be past step 3 before the desktop starts.
    lockstep = threading.Barrier(n_sleepers, timeout=30 * SCALE)

    def sleep_in_step_5(client):
        worker = Worker(client, "job", checkpoint_every=NEVER, check_determinism=False)
        lockstep.wait()
        for step in worker.each_step(10):
            if step < 5:
                lockstep.wait()
            if step == 5:
                has_fallen_asleep.wait()
                has_woken.wait()
                worker.state["w"] += 1
        return bits(worker.state)

    with machine() as laptop, ThreadPoolExecutor() as pool:
        sleepers = [pool.submit(sleep_in_step_5, laptop) for _ in range(n_sleepers)]
        try:
            has_fallen_asleep.wait(30 * SCALE)
            with machine() as desktop:
                other = Worker(desktop, "job").run(finishes_at or 10)
                if finishes_at:
                    other.loop.finish()
        finally:
            has_woken.set()
        assert [sleeper.result() for sleeper in sleepers] == [bits(other.state)] * n_sleepers
    assert bits(other.state) == expected(finishes_at or 10)


def test_a_running_worker_replaces_a_damaged_result(folder, caplog):
    with machine() as laptop:
        sleeper = Worker(laptop, "job", checkpoint_every=NEVER)
        for step in sleeper.each_step(10):
            if step == 5:
                with machine() as desktop:
                    Worker(desktop, "job").run(10)
                content = files(folder)[10].read_bytes()
                files(folder)[10].write_bytes(content[:-20] + b"?" + content[-19:])
    assert bits(sleeper.state) == expected(10) and "is skipped" in caplog.text
    assert first_step() == 10


def test_a_result_is_copied_to_a_folder_that_lacks_it(folder):
    with machine() as client:
        Worker(client, "job", checkpoint_dir="").run(6)
        assert not folder.exists()
        Worker(client, "job", checkpoint_dir=folder.parent).run(6)
    assert first_step() == 6


def test_a_file_that_is_ahead_of_the_server_is_loaded(folder):
    with machine() as client:
        leave_after(Worker(client, "job"), 5)
        train_until(9)
        late = Worker(client, "job").run(11)
    assert (late.seen[0][0], bits(late.state)) == (9, expected(11))


@pytest.mark.parametrize(
    "damage",
    [lambda data: b"", lambda data: data[:-20], lambda data: data[:-20] + b"?" + data[-19:]],
)
def test_a_damaged_file_is_skipped_and_written_again(folder, caplog, damage):
    train_until(7)
    newest = files(folder)[7]
    newest.write_bytes(damage(newest.read_bytes()))
    assert train_until(7).seen[0][0] == 1 and f"{newest}' is skipped" in caplog.text
    assert first_step() == 7 and newest.exists()


@pytest.mark.parametrize("fault", [lambda path: path.parent.rmdir(), lambda path: path.touch()])
def test_an_unreadable_folder_begins_no_training(folder, fault):
    fault(folder)
    with machine() as client:
        with pytest.raises(
            gradfold.InvalidArgument, match=f"checkpoint folder '.*{folder.parent}'"
        ):
            Worker(client, "job")
        with pytest.raises(gradfold.NotFound):
            gradfold.read_checkpoint(client, "job")


def test_without_a_whole_file_only_a_first_step_is_given_up(folder):
    train_until(7)
    for path in files(folder).values():
        path.write_bytes(b"")
    with pytest.raises(gradfold.InvalidArgument, match="no checkpoint in .* is whole"):
        first_step()
    files(folder)[7].unlink()
    assert first_step() == 0


def test_workers_without_a_common_server_are_warned(folder, caplog):
    with machine() as first, machine() as second:
        for worker in Worker(first, "job"), Worker(second, "job"):
            worker.run(3)
    assert "a second training writes to" in caplog.text


def test_a_failed_write_warns_and_the_training_continues(folder, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        shutil.rmtree(folder.parent)
        assert bits(worker.run(9).state) == expected(9)
    assert f"step 9 to '{os.environ['GRADFOLD_CHECKPOINT_DIR']}/job'" in caplog.text
    assert "only the servers may have step 9" in caplog.text


@pytest.mark.slow
def test_an_empty_listing_of_the_jobs_directory_begins_no_training(folder):
    folder.mkdir()
    with pytest.raises(gradfold.InvalidArgument, match="exists, but shows no file"):
        first_step()
    assert not list(folder.iterdir())


def test_a_job_that_was_killed_before_its_first_file_begins_again(folder):
    assert first_step() == 0
    train_until(3)
    assert sorted(path.name[:5] for path in folder.iterdir()) == [".witn", "step-", "step-"]


def test_a_worker_that_leaves_writes_the_checkpoint_that_it_has_lost_against(folder):
    with machine() as client:
        options = {"checkpoint_every": 3, "check_determinism": False}
        loser = Worker(client, "job", **options)
        steps = loser.each_step(NEVER)
        list(itertools.islice(steps, 3))
        Worker(client, "job", checkpoint_dir="", **options).run(9, leave_after=3)
        loser.state["count"] += 100
        loser.loop.leave()
        assert not list(steps)
    assert first_step() == 3


def test_a_list_of_losses_may_gain_nans(folder):
    with machine() as client:
        worker = Worker(client, "job", checkpoint_every=1, check_determinism=False)
        for step in worker.each_step(NEVER):
            worker.state["losses"] = [float("nan")] * (step + 1)
            if step == 4:
                worker.loop.leave()
    assert first_step() == 5 and 1 in files(folder)


def test_other_settings_are_refused(folder):
    train_until(5, settings={"a": 1, "rate": 0.1})
    with pytest.raises(gradfold.AlreadyExists, match=r"settings 'rate=0.1', not 'rate=0.2'"):
        train_until(9, settings={"a": 1, "rate": 0.2})


def test_two_trainings_of_one_name_are_refused(folder, tmp_path):
    train_until(5)
    with machine() as client:
        Worker(client, "job", checkpoint_dir=tmp_path).run(9)
        with pytest.raises(gradfold.Conflict, match="on the servers.* with 5 steps"):
            Worker(client, "job")
    shutil.copytree(tmp_path / "job", folder, dirs_exist_ok=True)
    with pytest.raises(gradfold.Conflict, match="two trainings"):
        first_step()


def test_a_state_with_a_new_nan_gets_a_warning_and_no_file(folder, caplog):
    with machine() as client:
        worker = Worker(client, "job", checkpoint_every=1, check_determinism=False)
        with pytest.raises(gradfold.NonFinite):
            for _ in worker.each_step(9):
                worker.state["w"][0] = float("nan")
    assert not files(folder) and "step 1 gets no file" in caplog.text


def test_only_old_files_of_the_own_run_are_deleted(folder):
    train_until(4)
    strangers = [folder / "notes.txt", folder / f"{files(folder)[1].name}.copy"]
    strangers.append(folder / "step-00000002-00000000000000aa-00000000-99.safetensors")
    for path in strangers:
        path.touch()
    hours_ago = {1: 9, 4: 5, 5: 5, 6: 2}
    for steps in range(5, 12):
        for path in folder.glob("step-*"):
            modified = (400_000 - hours_ago.get(int(path.name.split("-")[1]), 2)) * 3600
            os.utime(path, (modified, modified))
        train_until(steps)
    for path in strangers:
        path.unlink()
    assert list(files(folder)) == [4, 6, 9, 10, 11]


def test_two_groups_that_share_a_folder_keep_their_newest_files(folder):
    train_until(2)
    with machine() as first, machine() as second:
        slow, fast = (Worker(client, "job", checkpoint_every=1) for client in (first, second))
        slow.run(5)
        for steps in range(10, 20):  # each end of a plan gets a file
            fast.run(steps)
    assert 5 in files(folder) and 19 in files(folder) and len(files(folder)) <= 8


def test_a_job_that_was_deleted_on_its_server_does_not_return(folder):
    with machine() as client:
        Worker(client, "job").run(6)
        client.delete_job("job")
        assert Worker(client, "job").state["count"] == 0
    assert first_step() == 0 and 6 in files(folder)


def test_delete_removes_the_files_and_reaches_a_server_that_was_away(folder):
    with machine() as away, checked_server() as empty:
        Worker(away, "job").run(6)
        options = (
            f"--server={empty.address}",
            f"--checkpoint-dir={os.environ['GRADFOLD_CHECKPOINT_DIR']}",
        )
        subprocess.run([f"{BUILD}/bin/gradfoldctl", "delete", *options, "job"], check=True)
        assert not files(folder) and Worker(away, "job").state["count"] == 0


@pytest.mark.slow
def test_a_worker_that_leaves_between_steps_needs_no_server(folder):
    with checked_server() as server, gradfold.connect(server.address) as client:
        worker = Worker(client, "job")
        for step in worker.each_step(NEVER):
            if step == 5:
                stop(server)
                worker.loop.leave()
    assert first_step() == 6
