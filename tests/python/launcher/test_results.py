"""The files of `gradfold run --hosts`, with the host's end in a thread and real directories."""

import contextlib
import dataclasses
import json
import os
import random
import shutil
import socket
import threading
import types
from pathlib import Path

import pytest

from gradfold._hosts import controller, environment, record, results
from gradfold._hosts import paths as absolute_paths
from gradfold._hosts.protocol import Channel
from gradfold._hosts.remote import RemoteServer
from gradfold._hosts.setup import RemoteClient, Setup
from gradfold._hosts.ssh import HostError


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def contents(directory):
    paths = [path for path in directory.rglob("*") if path.is_file()]
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


@contextlib.contextmanager
def connected(job):
    def serve():
        with far, far.makefile("rb") as reader, far.makefile("wb") as writer:
            server = RemoteServer(
                channel := Channel(reader, writer), Path.home() / "gradfold-runs" / job
            )
            with contextlib.suppress(EOFError):
                while True:
                    name, fields = channel.receive()
                    channel.send({"result": getattr(server, name)(**fields)})

    near, far = socket.socketpair()
    (thread := threading.Thread(target=serve)).start()
    with near, near.makefile("rb") as reader, near.makefile("wb") as writer:
        session = types.SimpleNamespace(output=reader, input=writer)
        yield RemoteClient(types.SimpleNamespace(name="gpu"), session)
    thread.join()


class Laptop:
    """Its project has only ignored files, except for those that start() sends."""

    def __init__(self, folder, monkeypatch):
        self.project, self._folder, self._monkeypatch = folder / "project", folder, monkeypatch
        self.project.mkdir()
        monkeypatch.chdir(self.project)
        monkeypatch.setenv("HOME", str(folder / "host"))
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        described = environment.describe(self.project, "python", self.project)
        monkeypatch.setattr(environment, "describe", lambda *_: described)
        monkeypatch.setattr(environment, "make_bundle", lambda path: path)
        monkeypatch.setattr(controller.project, "not_ignored", lambda _: [])

    def start(self, job, sent=()):
        """Returns the working directory on the host."""
        request = controller.Request(
            job, ["gpu"], [], [*sent], "1", 1, {}, None, None, *[False] * 3
        )
        self.run = controller._describe(request, record.Record.find(job))
        self.run.freeze()
        self.run.save()
        with connected(job) as agent:
            Setup.send_files(types.SimpleNamespace(record=self.run, host=agent.host), agent)
        return self._folder / "host/gradfold-runs" / job

    def fetch(self, has_finished=True, on_bytes=lambda _: None):
        with connected(self.run.name) as agent:
            agent.report_progress, agent.channel.on_bytes = lambda *_: None, on_bytes
            results.fetch(self.run, agent)
        self.run.is_complete = has_finished
        self.run.save()


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    return Laptop(tmp_path, monkeypatch)


@pytest.mark.parametrize("seed", range(12))
def test_no_content_that_the_run_has_not_written_is_lost(laptop, tmp_path, seed):
    generator, kept = random.Random(seed), set()
    paths = ["model", "out/model", "out/log", "out/best/model", "link/model"]
    write(tmp_path / "outside/model", b"outside")
    (laptop.project / "link").symlink_to(tmp_path / "outside")

    def act_as_user(_=None):
        if generator.random() < 0.4:
            choices = [*paths[:-1], *contents(laptop.project)]
            path = laptop.project / generator.choice(
                sorted(c for c in choices if "/." not in f"/{c}")
            )
            status = path.stat() if path.exists() else None
            kept.discard(status and path.read_bytes())
            write(path, data := generator.randbytes(16))
            kept.add(data)
            time_ns = status.st_mtime_ns if status else 0  # times tell nothing
            os.utime(path, ns=(time_ns, time_ns))

    for _ in range(4):
        job, written = generator.choice(["a", "b"]), {}
        for has_finished in [False] * generator.randrange(3) + [True]:
            act_as_user()
            directory = laptop.start(job, generator.sample(paths[:-1], 2))
            written = {path: generator.randbytes(16) for path in generator.sample(paths, 3)}
            for path, data in written.items():
                write(directory / path, data)
                os.utime(directory / path, ns=(generator.getrandbits(40),) * 2)
            act_as_user()
            laptop.fetch(has_finished)
            assert kept | set(written.values()) <= set(contents(laptop.project).values())
            assert contents(tmp_path / "outside") == {"model": b"outside"}
        kept.update(written.values())


def test_a_run_replaces_its_own_results_and_another_run_gets_a_whole_directory(laptop):
    for model, has_finished in ((b"early", False), (b"first", True), (b"second one", True)):
        directory = laptop.start("job")
        write(directory / "out/model", model)
        write(directory / "out/config", b"same")
        os.utime(directory / "out/config", (len(model) + has_finished,) * 2)
        laptop.fetch(has_finished)
    assert contents(laptop.project) == {
        "out/model": b"first",
        "out/config": b"same",
        "out.from-gpu/model": b"second one",
        "out.from-gpu/config": b"same",
    }


def test_a_file_that_the_user_writes_during_the_fetch_stays(laptop):
    write(laptop.start("job") / "model", b"result")
    laptop.fetch(on_bytes=lambda _: write(laptop.project / "model", b"mine"))
    assert contents(laptop.project) == {"model": b"mine", "model.from-gpu": b"result"}


def test_a_start_keeps_a_result_on_the_host_that_was_not_fetched(laptop):
    write(laptop.start("job") / "model", b"result")
    write(laptop.project / "model", b"mine")
    assert contents(laptop.start("job", ["model"])) == {
        "model": b"mine",
        "model.earlier": b"result",
    }


def test_a_fetched_checkpoint_stays_when_the_script_drops_it(laptop):
    directory = laptop.start("job")
    write(directory / "out/checkpoint-10/model", b"10")
    laptop.fetch(has_finished=False)
    shutil.rmtree(directory / "out/checkpoint-10")
    write(directory / "out/checkpoint-20/model", b"20")
    laptop.fetch()
    assert sorted(os.listdir(laptop.project / "out")) == ["checkpoint-10", "checkpoint-20"]


def test_a_link_comes_only_if_it_stays_within_the_project(laptop, tmp_path):
    for step in (10, 20):
        directory = laptop.start("job")
        write(directory / f"out/checkpoint-{step}/model", b"%d" % step)
        for name, target in (("last", f"checkpoint-{step}"), ("data", "../.."), ("tmp", tmp_path)):
            (directory / "out" / name).unlink(missing_ok=True)
            (directory / "out" / name).symlink_to(target)
        laptop.fetch(has_finished=False)
    assert sorted(os.listdir(laptop.project / "out")) == ["checkpoint-10", "checkpoint-20", "last"]
    assert (laptop.project / "out/last/model").read_bytes() == b"20"


def test_results_that_do_not_fit_stay_on_the_host(laptop, monkeypatch):
    write(laptop.start("job") / "model", bytes(1000))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(total=9999, free=999))
    with pytest.raises(results.NoRoom, match="They stay in gpu:gradfold-runs/job"):
        laptop.fetch()
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: types.SimpleNamespace(total=9999, free=9000)
    )
    laptop.fetch()
    assert contents(laptop.project) == {"model": bytes(1000)}


def test_a_configuration_is_relocated_and_an_output_outside_is_named(laptop, tmp_path):
    text = "output: {}/out\nother: '{}-old/x'\nlogs: [{}/logs]\nurl: https://host/a\n"
    write(laptop.project / "a.yaml", text.format(laptop.project, laptop.project, tmp_path).encode())
    directory = laptop.start("job", ["a.yaml"])
    assert (directory / "a.yaml").read_text() == text.format(".", laptop.project, tmp_path)
    assert absolute_paths.relocated(f"--out={laptop.project}", laptop.run.spellings) == "--out=."
    for name, seconds in (("new", 2**32), ("old", 0)):
        write(tmp_path / "logs" / name, bytes(300_000))
        os.utime(tmp_path / "logs" / name, (seconds, seconds))
    with connected("job") as agent:
        (line,) = results.describe_rest(laptop.run, agent, is_fetched=False)
    assert line.startswith(f"0.3 MB of new files stay in gpu:{tmp_path}/logs,")


def test_the_project_is_found_behind_a_link_and_a_tilde(laptop, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(laptop.project)
    monkeypatch.setenv("PWD", str(tmp_path / "link"))
    monkeypatch.setenv("HOME", str(tmp_path))
    text = f"{tmp_path}/link/out ~/project/out ~/projects"
    laptop.start("job")
    monkeypatch.setenv("PWD", "")  # another shell attaches
    assert "" not in absolute_paths.spellings_of(str(laptop.project))
    run = dataclasses.replace(record.Record.find("job"), variables={"OUT": text})
    assert absolute_paths.relocated(text, run.spellings) == "./out ./out ~/projects"
    setup, out = Setup(run, "localhost"), f"{tmp_path}/gradfold-runs/job/out"
    assert setup.host.run(setup._script('echo "$OUT"')).strip() == f"{out} {out} ~/projects"


def test_only_the_record_of_a_complete_run_expires(laptop):
    for job, has_finished in (("stopped", False), ("complete", True)):
        laptop.start(job)
        laptop.fetch(has_finished)
        os.utime(laptop.run.frozen.with_name("run.json"), (0, 0))
    record.prepare_root()
    assert [run.name for run in record.Record.all()] == ["stopped"]


def test_a_record_of_0_12_is_read_and_an_older_one_is_refused(laptop):
    laptop.start("job")
    path = record.root() / "runs/job/run.json"
    fields = json.loads(path.read_text())
    path.write_text(json.dumps(fields | {"origins": {}}))
    assert record.Record.find("job").name == "job"
    older = json.dumps(fields | {"has_fetched": False})
    path.write_text(older)
    with pytest.raises(HostError, match="a different release of gradfold wrote it"):
        record.Record.find("job")
    assert record.Record.all() == [] and path.read_text() == older
