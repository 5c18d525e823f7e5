"""Tests `gradfold run` and `gradfold export` with the checkpoints of each recorded release.

What is loaded must have the recorded bits. New steps may round differently on this CPU."""

import json
from pathlib import Path

import pytest
import xxhash
from harness import BUILD
from recording import HERE, RANKS, Build, unpack

torch = pytest.importorskip("torch")

RECORDINGS = sorted(Path(HERE, "recorded").glob("*.tar.gz"))
FILE_STATUS = 3  # of `gradfold help`

build = Build(BUILD)


@pytest.fixture(
    params=[
        RECORDINGS[0],
        *(pytest.param(path, marks=pytest.mark.exhaustive) for path in RECORDINGS[1:]),
    ],
    ids=lambda path: path.name,
)
def training(request, tmp_path):
    unpack(request.param, "training", tmp_path)
    return tmp_path


def state_in(directory, name, rank=0):
    return json.loads((directory / f"{name}-{rank}.json").read_text())


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_this_release_has_a_recording():
    from gradfold import __version__

    assert Path(HERE, "recorded", f"{__version__}.tar.gz") in RECORDINGS


@pytest.mark.slow
def test_an_interrupted_training_resumes(training):
    done = build.train(training, "interrupted")
    assert done.returncode == 0 and "resumed from step 4" in done.stderr, done.stderr
    for rank in range(RANKS):
        assert state_in(training, "saved", rank) == state_in(training / "expected", "saved", rank)
        final, expected = (state_in(d, "final", rank) for d in (training, training / "expected"))
        for key in ("weights", "moments"):
            torch.testing.assert_close(final.pop(key), expected.pop(key), rtol=1e-4, atol=1e-5)
        assert final == expected


@pytest.mark.parametrize("job, state", [("interrupted", "saved"), ("finished", "final")])
def test_the_weights_are_exported(training, job, state):
    done = build.gradfold(training, "export", job, "model.pt")
    assert done.returncode == 0, done.stderr
    weights = {name: value.tolist() for name, value in torch.load(training / "model.pt").items()}
    assert weights == state_in(training / "expected", state)["weights"]


def test_the_launcher_knows_that_a_job_has_finished_and_that_its_script_has_changed(training):
    with open(training / "train.py", "a", encoding="utf-8") as script:
        script.write("# changed\n")
    done = build.train(training, "finished")
    assert "it has finished; train.py has changed" in done.stderr, done.stderr


def with_later_number(data):
    return b"gradfold ckpt 9\n" + data[16:][::-1]


def with_unknown_index(_):
    index = b'{"chunks": []}'
    length = len(index).to_bytes(8, "little")
    return b"gradfold ckpt 1\n" + length + xxhash.xxh3_128_digest(index) + index


@pytest.mark.parametrize("change", [with_later_number, with_unknown_index])
def test_a_newer_checkpoint_is_refused_and_stays_as_it_is(training, change):
    """The readable files beside the newer one are older. They must not take its place."""
    old = next(training.glob("checkpoints/interrupted/*/*/*.ckpt"))
    newer = old.with_name("step6-newer.ckpt")
    newer.write_bytes(change(old.read_bytes()))
    before = files_in(training / "checkpoints")
    for done in (
        build.train(training, "interrupted"),
        build.train(training, "interrupted", "--fresh"),
        build.gradfold(training, "export", "interrupted", "-o", "model.pt"),
    ):
        assert done.returncode == FILE_STATUS, done.stderr
        assert f"{newer.name}': gradfold" in done.stderr and "release that wrote it" in done.stderr
    assert "newer format" in build.gradfold(training, "checkpoints", "interrupted").stdout
    assert files_in(training / "checkpoints") == before


def test_a_checkpoint_from_before_0_12_is_refused_and_stays_as_it_is(training):
    (record,) = training.glob("checkpoints/interrupted/*/machine.json")
    fields = json.loads(record.read_text())
    for added_in_0_12 in ("generation", "fresh_generation", "saved_steps"):
        del fields[added_in_0_12]
    record.write_text(json.dumps(fields))
    before = files_in(training / "checkpoints")
    for done in (
        build.train(training, "interrupted"),
        build.train(training, "interrupted", "--fresh"),
        build.gradfold(training, "export", "interrupted", "model.pt"),
    ):
        assert done.returncode == FILE_STATUS and "before 0.12" in done.stderr, done.stderr
    assert "older format" in build.gradfold(training, "checkpoints", "interrupted").stdout
    assert files_in(training / "checkpoints") == before
    assert build.gradfold(training, "checkpoints", "--delete", "interrupted").returncode == 0
