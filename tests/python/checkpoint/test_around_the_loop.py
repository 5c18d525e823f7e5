"""After a restart, callbacks, loggers and streams continue as in the same run.

The oracle is the library's own resume, or an undisturbed run. An epoch has 12 steps."""

import collections
import csv
import glob
import importlib.util
import os
import shutil
import sys

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import recorded  # noqa: E402
from machines import die, weights_of  # noqa: E402
from recorded import Model, with_accelerate, with_lightning, with_trainer  # noqa: E402
from starts import assert_same, start  # noqa: E402

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("transformers", "pytorch_lightning", "datasets"))),
    reason="needs the libraries of gradfold[dev]",
)


def killed(again, script, dies=17, every=5, **options):
    """Calls script(model, every), and kills rank 0 before one batch of the first attempt."""
    os.environ["IS_RESTARTED"] = "1" if again else ""
    sys.modules.setdefault("deepspeed", None)  # Accelerate would import it, which takes seconds
    os.environ |= {"WANDB_MODE": "offline", "WANDB_SILENT": "true", "WANDB_ERROR_REPORTING": "0"}
    model = Model(before_batch=lambda batch: batch == dies and not again and die())
    return script(model, every, **options), weights_of(model)


def is_restarted():
    return bool(os.environ["IS_RESTARTED"])


def notices(run):
    """The lines of gradfold that a restart does not always have."""
    usual = ("saved a checkpoint", "resumed from step", "skipping", "checkpoint replaces")
    lines = [line for line in run.said.splitlines() if line.startswith("gradfold: ")]
    return [line for line in lines if not any(words in line for words in usual)]


# -- What the hooks see when the training starts --------------------------------------------------


def view(step, model, optimizer):
    moments = [value.tolist() for state in optimizer.state.values() for value in state.values()]
    return step, weights_of(model), optimizer.param_groups[0]["lr"], moments


def hooks_of_trainer(model, every):
    import transformers

    import gradfold.transformers

    seen = []

    class Watch(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, optimizer, **_):
            seen.append(view(state.global_step, model, optimizer))

        on_epoch_begin = on_train_begin

    options = {"save_strategy": "steps", "save_steps": 5}
    trainer = recorded.make_trainer(model, callbacks=[Watch()], **options)
    gradfold.transformers.resume(trainer, every)
    trainer.train(resume_from_checkpoint=is_restarted())
    return seen


def hooks_of_lightning(model, every):
    import pytorch_lightning as lightning

    seen = []

    class Watch(lightning.Callback):
        batches = 0

        def on_fit_start(self, trainer, module):
            seen.append((self.batches, weights_of(model)))

        def on_train_start(self, trainer, module):
            seen.append(view(trainer.global_step, model, trainer.optimizers[0]))

        def on_train_batch_end(self, *_):
            self.batches += 1

        def state_dict(self):
            return {"batches": self.batches}

        def load_state_dict(self, state):
            self.batches = state["batches"]

    files = lightning.callbacks.ModelCheckpoint(".", "own", every_n_train_steps=5)
    path = "own.ckpt" if is_restarted() else None
    options = {"strategy": "auto", "enable_checkpointing": True}
    with_lightning(model, every, ckpt_path=path, callbacks=[Watch(), files], **options)
    return seen


@pytest.mark.parametrize("script", [hooks_of_trainer, hooks_of_lightning])
def test_hooks_see_the_state_that_the_own_resume_shows(address, name, script):
    # The own resume of transformers 5.6 fails with several ranks on CPUs.
    found, right = (start(address, job, 1, killed, script=script) for job in (name, None))
    np.testing.assert_equal(found.results[0][0], right.results[0][0])
    assert "resumed from step 15" in found.said and notices(found) == []


# -- Callbacks ------------------------------------------------------------------------------------


class Counting:
    """Has no state_dict(), and resets its attributes when the training starts."""

    def begin(self, *_, **__):
        self.steps, self._losses, self.total = 0, [], torch.zeros(1)

    def count(self, *_, **__):
        self.steps += 1
        self._losses.append(1 / self.steps)
        self.total += self.steps

    on_train_begin = on_train_start = begin
    on_step_end = on_train_batch_end = count


def plain_attributes(model, every, tool):
    import pytorch_lightning
    import transformers

    base = transformers.TrainerCallback if tool is with_trainer else pytorch_lightning.Callback
    callback = type("Own", (Counting, base), {})()
    tool(model, every, callbacks=[callback])
    return callback.steps, callback._losses, callback.total.item()


def early_stopping(model, every):
    """The metric never improves, so each evaluation counts."""
    import transformers

    import gradfold.transformers

    trainer = recorded.make_trainer(
        model,
        callbacks=[transformers.EarlyStoppingCallback(4)],
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=4,
        metric_for_best_model="loss",
        greater_is_better=True,
    )
    gradfold.transformers.resume(trainer, every)
    return trainer.train().global_step, len(trainer.state.log_history)


def averaged_weights(model, every):
    from pytorch_lightning.callbacks import WeightAveraging

    return with_lightning(model, every, callbacks=[WeightAveraging()])


def frozen_by_a_hook(model, every):
    import transformers

    class Freeze(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            model.unused.requires_grad_(False)

    model.unused = torch.nn.Parameter(torch.ones(3))
    return with_trainer(model, every, callbacks=[Freeze()], ddp_find_unused_parameters=True)


@pytest.mark.parametrize(
    "options",
    [
        {"script": plain_attributes, "tool": with_trainer},
        {"script": plain_attributes, "tool": with_lightning},
        {"script": early_stopping},
        {"script": averaged_weights},
        {"script": frozen_by_a_hook},
    ],
    ids=lambda options: "-".join(value.__name__ for value in options.values()),
)
def test_callbacks_end_as_in_an_undisturbed_run(address, name, options):
    run = start(address, name, 2, killed, **options)
    assert_same(run, start(address, None, 2, killed, dies=None, **options))
    early_end = ["gradfold: this training has ended after 20 of its 24 steps"]
    assert "resumed from step 15" in run.said
    assert notices(run) == (early_end if options["script"] is early_stopping else [])


class Plain:
    def __init__(self, **attributes):
        vars(self).update(attributes)


def restored(model, initial, **changed):
    """Returns a callback of a new process. initial: gives its attributes at the start"""
    from gradfold._checkpoint.state.callbacks import CallbackAttributes

    old, new = Plain(**initial()), Plain(**initial())
    saving, loading = (CallbackAttributes([callback], [], model) for callback in (old, new))
    vars(old).update(changed)
    loading.load(saving.state())
    loading.apply()
    return new


def test_restoring_a_callback_overwrites_no_weight_and_names_what_is_lost(caplog):
    model = torch.nn.Linear(1, 1, bias=False)
    weight, best = model.weight.item(), {"weight": torch.full((1, 1), 7.0)}
    new = restored(model, lambda: {"best": model.state_dict()}, best=best, losses=[0.0] * 20_000)
    assert new.best == best and model.weight.item() == weight
    assert "lacks the attribute losses" in caplog.text
    counts = collections.defaultdict(int, a=1)
    assert restored(model, lambda: {"counts": None}, counts=counts).counts is None
    assert "starts from scratch" in caplog.text


def opens_a_file_late(model, every):
    import transformers

    class Notes(transformers.TrainerCallback):
        is_open = False

        def on_step_end(self, *_, **__):
            if not self.is_open:
                self.file, self.is_open = open(os.devnull, "w"), True
            self.file.write("a step")

    return with_trainer(model, every, callbacks=[Notes()])


def test_a_callback_that_cannot_be_restored_starts_from_scratch_and_is_named(address, name):
    (line,) = notices(start(address, name, 1, killed, script=opens_a_file_late))
    assert "Notes starts from scratch" in line and "attribute file" in line


# -- Loggers and the best checkpoint --------------------------------------------------------------


def wandb_runs():
    """Offline, each process has its own directory, which ends with the ID of the run."""
    import wandb

    wandb.finish()
    wandb.teardown()
    return [path.rpartition("-")[2] for path in glob.glob("wandb/offline-run-*")]


def loggers_of_trainer(model, every):
    import transformers

    # The default name has the time in seconds, which may be equal in both attempts.
    transformers.integrations.integration_utils.default_logdir = lambda: f"runs/{os.getpid()}"
    with_trainer(model, every, report_to=["tensorboard", "wandb"])
    return os.listdir("out0/runs"), wandb_runs()


def loggers_of_lightning(model, every):
    from pytorch_lightning import loggers

    each = [loggers.TensorBoardLogger("."), loggers.WandbLogger()]
    with_lightning(model, every, logger=each, strategy="auto")
    return os.listdir("lightning_logs"), wandb_runs()


@pytest.mark.slow
@pytest.mark.parametrize("script", [loggers_of_trainer, loggers_of_lightning])
def test_loggers_continue_their_run(address, name, script):
    if not all(map(importlib.util.find_spec, ("tensorboard", "wandb"))):
        pytest.skip("needs tensorboard and wandb")
    run = start(address, name, 1, killed, script=script)
    directories, runs = run.results[0][0]
    assert len(directories) == 1 and len(set(runs)) == 1 and notices(run) == []


def best_of_lightning(model, every, best_step, loses_files=False):
    import pytorch_lightning as lightning

    class Score(lightning.Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.log("score", abs(trainer.global_step - best_step))

    if loses_files and is_restarted() and os.environ["RANK"] == "0":
        shutil.rmtree("lightning_logs")
    best = lightning.callbacks.ModelCheckpoint(monitor="score", every_n_train_steps=2)
    options = {"enable_checkpointing": True, "log_every_n_steps": 1}
    table = lightning.loggers.CSVLogger(".")
    with_lightning(model, every, callbacks=[Score(), best], logger=table, **options)
    torch.distributed.barrier()
    with open("lightning_logs/version_0/metrics.csv", encoding="utf-8") as file:
        rows = [(row["step"], row["score"]) for row in csv.DictReader(file)]
    files = glob.glob("lightning_logs/**/*.ckpt", recursive=True)
    return os.path.relpath(best.best_model_path), files, rows


@pytest.mark.slow
@pytest.mark.parametrize("best_step", [4, 16], ids=["before-the-checkpoint", "in-a-lost-step"])
def test_lightning_keeps_its_best_checkpoint_and_its_table(address, name, best_step):
    options = {"script": best_of_lightning, "best_step": best_step}
    run = start(address, name, 2, killed, **options)
    assert_same(run, start(address, None, 2, killed, dies=None, **options))
    assert notices(run) == []


def best_in_a_new_directory(model, every):
    import pytorch_lightning as lightning

    class Score(lightning.Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.log("score", abs(trainer.global_step - 4))

    os.environ["GRADFOLD_IS_RESUME_GIVEN"] = "1"
    best = lightning.callbacks.ModelCheckpoint(
        f"{os.getpid()}", None, "score", every_n_train_steps=2
    )
    options = {"enable_checkpointing": True, "strategy": "auto"}
    with_lightning(model, every, callbacks=[Score(), best], **options)
    return best.best_model_score.item()


def test_lightning_keeps_its_best_checkpoint_after_a_requeue(address, name):
    assert start(address, name, 1, killed, script=best_in_a_new_directory).results[0][0] == 0


def test_lightning_names_a_lost_best_checkpoint_and_chooses_one_that_exists(address, name):
    run = start(address, name, 2, killed, script=best_of_lightning, best_step=4, loses_files=True)
    best, files, _ = run.results[0][0]
    assert [best] == files and "step=16" in best
    (line,) = notices(run)
    assert "best checkpoint so far is not on this machine" in line


@pytest.mark.slow
def test_all_machines_end_with_the_best_model_of_the_trainer(address, name):
    options = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
    options |= {"script": with_trainer, "load_best_model_at_end": True, "greater_is_better": True}
    best = start(address, None, 2, killed, dies=None, **options).results[0]
    np.testing.assert_equal(start(address, name, 2, killed, **options).results, [best, best])


# -- Streams --------------------------------------------------------------------------------------


class Samples(torch.utils.data.IterableDataset):
    """Counts the samples that this process has read."""

    reads = first = 0

    def __iter__(self):
        first, self.first = self.first, 0
        for self.position in range(first + 1, recorded.SAMPLES + 1):
            self.reads += 1
            yield {"labels": self.position - 1}


class Stream(Samples):
    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.first = state["position"]


def of_datasets():
    import datasets

    return datasets.Dataset.from_list(recorded.samples()).to_iterable_dataset()


def shuffled():
    return of_datasets().shuffle(seed=0, buffer_size=8)


def on_a_stream(model, every, tool, kind, **options):
    data = kind()
    if tool is with_trainer:
        options["max_steps"] = 24 // options.get("accumulate", 1)
    if tool is with_lightning:
        options |= {"batch": 4, "strategy": "auto"}
    tool(model, every, data=data, **options)
    return getattr(data, "reads", None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "tool, kind, options, reads",  # reads: of rank 0 in the second attempt
    [
        (with_trainer, Stream, {"dies": 9}, 28 + 48),
        (with_trainer, Stream, {"accumulate": 2, "every": 2, "ignore_data_skip": True}, 32),
        (with_trainer, Samples, {}, 48),
        (with_trainer, shuffled, {}, None),
        (with_accelerate, Stream, {}, 36),
        (with_lightning, Stream, {}, 36 + 8),  # it reads a batch ahead for each new iterator
        (with_lightning, Samples, {}, 48 + 4),
        (with_lightning, of_datasets, {"dies": 9}, None),
    ],
)
def test_a_stream_continues_at_the_same_sample(address, name, tool, kind, options, reads):
    options = {"script": on_a_stream, "tool": tool, "kind": kind, **options}
    size = 1 if tool is with_lightning else 2  # Lightning gives each rank the whole stream
    run = start(address, name, size, killed, **options)
    right = start(address, None, size, killed, **options | {"dies": None})
    np.testing.assert_equal(run.results[0], (reads, right.results[0][1]))
    assert notices(run) == []
    assert ("skipping" in run.said) == (kind in (Samples, shuffled))


def positioned_by_a_hook(model, every):
    import pytorch_lightning as lightning

    data = Samples()

    class Data(lightning.LightningDataModule):
        def train_dataloader(self):
            data.first = 2 * self.trainer.global_step
            return recorded.loader(2, data)

    trainer, module = recorded.make_lightning(model, max_epochs=1)
    trainer.fit(module, Data())
    return trainer.global_step


def test_lightning_skips_nothing_if_the_script_has_positioned_its_stream(address, name):
    run = start(address, name, 2, killed, script=positioned_by_a_hook)
    assert_same(run, start(address, None, 2, killed, script=positioned_by_a_hook, dies=None))
    assert "skips no batches" in run.said


class Endless(Stream):
    """Goes on in the next epoch where the last one has left it."""

    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield {"labels": self.position % recorded.SAMPLES}

    def load_state_dict(self, state):
        self.position = state["position"]


class Masked(Samples):
    def __iter__(self):
        for sample in super().__iter__():
            yield sample | {"mask": np.random.default_rng().integers(0, 2, 64)}


def with_odd_data(model, every, kind):
    options = {"max_epochs": 5, "limit_train_batches": 5} if kind is Endless else {"max_epochs": 1}
    trainer, module = recorded.make_lightning(model, strategy="auto", **options)
    trainer.callbacks.append(importlib.import_module("gradfold.lightning").Resume(every))
    module.on_after_batch_transfer = lambda batch, _: {"labels": batch["labels"]}
    trainer.fit(module, recorded.loader(2, kind()))
    return trainer.global_step


@pytest.mark.parametrize("kind", [Endless, Masked])
def test_lightning_rewinds_neither_an_endless_stream_nor_one_with_random_masks(address, name, kind):
    options = {"script": with_odd_data, "kind": kind}
    run = start(address, name, 1, killed, **options)
    assert_same(run, start(address, None, 1, killed, dies=None, **options))
    assert "resumed from step" in run.said and notices(run) == []


def steps_on_a_shuffled_stream(model, every):
    import gradfold.torch

    data = shuffled()
    for _, sample in zip(gradfold.torch.steps(24, model, data, every=every), data):
        model(torch.tensor([sample["labels"]]))


def test_a_lost_shuffle_buffer_is_named(address, name):
    (line,) = notices(start(address, name, 1, killed, script=steps_on_a_shuffled_stream))
    assert "lacks its shuffle buffer" in line
