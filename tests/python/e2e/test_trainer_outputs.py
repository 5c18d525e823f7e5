# Tests outputs.py.
"""What the workers of a Trainer upload, lock and report. A file stands in for the hub."""

import concurrent.futures
import os
import subprocess
import sys
import types

import pytest
from test_elastic_trainer import NO_LIMIT, elastic_trainings, training  # noqa: F401

import gradfold.transformers

huggingface_hub = pytest.importorskip("huggingface_hub")
transformers = pytest.importorskip("transformers")
WORK = elastic_trainings.work


def work_with_hub(path, *arguments):
    def upload_folder(_, folder_path, commit_message, ignore_patterns, **__):
        names = os.listdir(folder_path)
        names = list(
            huggingface_hub.utils.filter_repo_objects(names, ignore_patterns=ignore_patterns)
        )
        assert "adapter_model.safetensors" in names and "gradfold" not in str(names)
        with open(path.parent / "hub", "a", encoding="utf-8") as hub:
            print(path.name, commit_message.split()[-1], file=hub)
        done = concurrent.futures.Future()
        done.set_result(None)
        return done

    huggingface_hub.constants.HF_HUB_OFFLINE = True
    huggingface_hub.HfApi.create_repo = lambda *_, **__: types.SimpleNamespace(repo_id="me/model")
    huggingface_hub.HfApi.upload_folder = upload_folder
    WORK(path, *arguments)


@pytest.mark.slow
def test_one_worker_uploads_and_a_further_start_uploads_again(training, name, monkeypatch):  # noqa: F811
    monkeypatch.setattr(elastic_trainings, "work", work_with_hub)
    many = training(name, push_to_hub=True, max_steps=5, save_steps=2, eval_strategy="no")
    shared = str(many.folder / "shared")
    many.go_to(1)
    many.start("A", directory=shared, save_strategy="no").go_to(1, "A")  # the reporter
    many.start("B", directory=shared).start("C")
    for step in range(1, 6):
        many.go_to(step, "ABC")
    many.go_to(NO_LIMIT)
    for worker in "ABC":
        many.result(worker)
    assert "run the same command again" in many.log("C")
    many.start("D").result("D")
    uploads = (many.folder / "hub").read_text().splitlines()
    assert uploads == ["B 2", "B 4", "B 5", "A save", "D save"]


class Interrupt(transformers.TrainerCallback):
    def on_step_begin(self, *_, **__):
        raise KeyboardInterrupt


@pytest.mark.slow
def test_a_retry_reports_and_a_finished_job_holds_no_lock(address, name, tmp_path, monkeypatch):
    elastic_trainings.torch.set_num_threads(1)
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    trainer = elastic_trainings.sft(str(tmp_path), max_steps=2, report_to=["tensorboard"])
    gradfold.transformers.make_elastic(trainer, name)
    trainer.add_callback(Interrupt)
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    trainer.remove_callback(Interrupt)
    trainer.train()
    trainer.save_model()
    assert list(tmp_path.glob("runs/*/events.*")) and (tmp_path / "checkpoint-2").is_dir()
    probe = "import fcntl; fcntl.lockf(open('_gradfold-lock', 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    subprocess.run([sys.executable, "-c", probe], cwd=tmp_path, check=True)
