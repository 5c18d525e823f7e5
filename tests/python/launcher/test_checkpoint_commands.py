"""`gradfold checkpoints` and `gradfold export`, on the files of real training runs."""

import contextlib
import functools
import logging
import os
import re

import pytest
import ranks
import stores
from ranks import dist, torch
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from _gradfold_startup import messages
from gradfold._cli.checkpoints import checkpoints, export
from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.workers import Workers
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.identity import Identity
from gradfold._launcher.storage import checkpoint_directory
from gradfold._launcher.storage.checkpoint_directory import MachineDirectory


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Linear(700, 701), torch.nn.BatchNorm1d(701), torch.nn.Linear(701, 1)
    )


def train(rank, mode):
    stores.use(os.environ["GRADFOLD_JOB"])
    model = module = network()
    if mode == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(module)
    elif mode == "fsdp2":
        fully_shard(module)
    else:
        fully_shard(module, mesh=dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b")))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in gradfold.torch.steps(2, optimizer, torch.compile(model), every=9):
        model(torch.randn(4, 700) + rank).square().mean().backward()
        optimizer.step()
    state = module.state_dict()
    return {key: t.full_tensor() if hasattr(t, "full_tensor") else t for key, t in state.items()}


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode, machines, sources, sync_every",
    [("ddp", [1, 1], [1], ""), ("fsdp2", [1, 1, 1], [0, 2], ""), ("hybrid", [2, 2], [1], "2")],
)
def test_the_exported_file_has_the_trained_weights(
    far, name, tmp_path, mode, machines, sources, sync_every
):
    body = functools.partial(train, mode=mode)
    expected = ranks.run(body, machines, far.where, name, GRADFOLD_SYNC_EVERY=sync_every)[0]
    output = tmp_path / "model.pt"
    arguments = ["-o", str(output), *(str(stores.directory(name, i)) for i in sources)]
    if len(sources) > 1:
        with pytest.raises(LaunchError, match="cannot find a complete checkpoint"):
            export(arguments[:-1])
    export(arguments)
    assert b"gradfold" not in output.read_bytes()
    model = network()
    model.load_state_dict(torch.load(output, weights_only=True))
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


def language_model(kind):
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "vocab_size": 16}
    config = transformers.LlamaConfig(num_hidden_layers=1, tie_word_embeddings=True, **sizes)
    if kind == "classifier":
        config.pad_token_id = 0
        return transformers.LlamaForSequenceClassification(config)
    return transformers.LlamaForCausalLM(config)


def logits_of(model):
    return model.eval()(torch.arange(1, 5)[None]).logits


def train_language_model(rank, kind, base):
    import peft

    stores.use(os.environ["GRADFOLD_JOB"])
    model = language_model(kind)
    if kind == "frozen layers":
        model.save_pretrained(base)
        model = type(model).from_pretrained(base)
        model.model.layers.requires_grad_(False)
    elif kind != "whole":
        task = "SEQ_CLS" if kind == "classifier" else None  # which also trains the head
        config = peft.LoraConfig(r=2, target_modules=["q_proj"], task_type=task)
        model = peft.get_peft_model(model, config)
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    container = torch.nn.ModuleDict({"inner": model})  # as a LightningModule
    for _ in gradfold.torch.steps(2, model if kind == "adapter" else container, optimizer):
        logits_of(model).square().mean().backward()
        optimizer.step()
    return logits_of(model).detach()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["whole", "frozen layers", "adapter", "classifier"])
def test_from_pretrained_loads_the_exported_directory(far, name, tmp_path, kind):
    peft, transformers = map(pytest.importorskip, ("peft", "transformers"))
    body = functools.partial(train_language_model, kind=kind, base=tmp_path / "base")
    [expected] = ranks.run(body, [1], far.where, name)
    export(["-o", str(tmp_path / "model-0.5b"), str(stores.directory(name))])
    if kind in ("whole", "frozen layers"):
        model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model-0.5b")
        assert model.lm_head.weight is model.model.embed_tokens.weight
    else:
        model = peft.PeftModel.from_pretrained(language_model(kind), tmp_path / "model-0.5b")
    torch.testing.assert_close(logits_of(model), expected)


def test_the_name_of_the_output_chooses_the_format(far, name, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    expected = ranks.run(functools.partial(train, mode="ddp"), [1, 1], far.where, name)[0]
    for output, file in ("a.safetensors", "a.safetensors"), ("b.pt/", "b.pt/model.safetensors"):
        export(["-o", f"{tmp_path}/{output}", str(stores.directory(name))])
        torch.testing.assert_close(safetensors.load_file(tmp_path / file), expected, rtol=0, atol=0)
    with pytest.raises(LaunchError, match="a.safetensors' exists"):
        export(["-o", f"{tmp_path}/a.safetensors", str(stores.directory(name))])
    with pytest.raises(LaunchError, match=".gguf is not supported"):
        export(["-o", f"{tmp_path}/c.gguf", str(stores.directory(name))])


def test_a_job_is_listed_and_deleted_unless_it_runs(far, name, capsys):
    ranks.run(functools.partial(train, mode="ddp"), [1, 1], far.where, name)
    job = stores.directory(name).parent
    root = ["--checkpoint-dir", str(job.parent)]
    with contextlib.closing(MachineDirectory(stores.directory(name, 1))):
        with pytest.raises(LaunchError, match="cannot delete a running job"):
            checkpoints([*root, "--delete", name])
    checkpoints(root)
    assert re.search(rf"\n{name} +2 +unfinished +3\d\.\d MB ", capsys.readouterr().out)
    checkpoints([*root, "--delete", name])
    assert not job.exists()
    with pytest.raises(LaunchError, match="cannot find job"):
        checkpoints([*root, name])


def stopped_job(job, size_bytes, *arguments):
    with contextlib.closing(checkpoint_directory.claim(job, True)) as directory:
        directory.record.identity = Identity("train.py", list(arguments), "/project")
        directory.save(directory.record)
    file = directory.path / "generation1-loop0/mirror/blobs/1"
    file.parent.mkdir(parents=True)
    file.touch()
    os.truncate(file, size_bytes)


def test_the_list_and_the_notice_count_all_jobs(tmp_path, monkeypatch, capsys, caplog):
    monkeypatch.setattr(checkpoint_directory, "state_home", lambda: tmp_path)
    monkeypatch.delenv("GRADFOLD_CHECKPOINT_DIR", raising=False)
    caplog.set_level(logging.INFO, "gradfold")
    home, volume = checkpoint_directory.default_root(), tmp_path / "volume"
    stopped_job(home / "first", 600_000_000, "--lr", "0.1")
    stopped_job(home / "first.previous", 100_000_000)
    stopped_job(volume / "second", 500_000_000, "--name", "a b")
    for root in (volume, volume, home, tmp_path / "deleted"):
        checkpoint_directory.remember_root(root)
    checkpoints([])
    listed = capsys.readouterr().out
    assert re.search(r"\nfirst .* 600.0 MB .* /project +train.py --lr 0.1\n", listed)
    assert re.search(rf"--checkpoint-dir {volume}:\n.*\nsecond .* --name 'a b'\n", listed)
    assert listed.endswith("Total: 1,200.0 MB\n")

    checkpoint_directory.report_other_jobs(volume / "second")
    assert " GB" not in caplog.text
    checkpoint_directory.report_other_jobs(volume / "third")
    assert "3 other jobs take 1.2 GB" in caplog.text
    checkpoints(["--delete", "first"])
    assert "set aside stay: first.previous" in caplog.text


@pytest.mark.parametrize(
    "continues_from_final, failed_loop, kept",
    [(True, None, []), (False, None, ["1-before"]), (True, 0, ["0-before"])],
)
def test_a_finished_job_keeps_only_what_a_resume_needs(continues_from_final, failed_loop, kept):
    files = {"other run": messages.Checkpoint("other", 7, 0, 1, 1, False)}
    workers = Workers("host")
    for loop in range(2):
        files[f"{loop}-before"] = messages.Checkpoint(f"before{loop}", 1, loop, 4, 4, False)
        files[f"{loop}-final"] = messages.Checkpoint(f"final{loop}", 1, loop, 5, 5, True)
        workers.handle("0", messages.LoopBegun(loop, 0, continues_from_final), 0)
        if loop == failed_loop:  # this machine has its shard, but another machine has none
            workers.handle("0", messages.SaveFailed("no space", loop, 5, True), 0)
    assert not Workers("host").loops_that_need_one_checkpoint  # a command that only evaluates
    deletions = Checkpoints(None, dict(files)).finish(1, workers.loops_that_need_one_checkpoint)
    deleted = {path for deletion in deletions for path in deletion.files}
    assert files.keys() - deleted == {"other run", "0-final", "1-final", *kept}
