"""Trainer and Lightning in scripts that do not mention gradfold, and their position in the data."""

import collections
import functools
import importlib.util
import os
import re
import signal
import time

import pytest

torch = pytest.importorskip("torch")

import recorded  # noqa: E402
import stores  # noqa: E402
from machines import Failure, die, weights_of  # noqa: E402
from recorded import Model, with_accelerate, with_lightning, with_trainer  # noqa: E402
from starts import assert_same, start  # noqa: E402

from gradfold._checkpoint.storage.local_store import LocalStore  # noqa: E402
from gradfold._cli.checkpoints import export  # noqa: E402

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("transformers", "pytorch_lightning"))),
    reason="needs transformers and pytorch_lightning",
)

AUTOMATIC = "saves checkpoints automatically"


def lines_of_gradfold(run):
    return [line for line in run.said.splitlines() if line.startswith("gradfold: ")]


def killed(again, script, dies=15, variables=(), **options):
    """Calls script(model, **options), and kills rank 0 before one batch of the first attempt."""
    os.environ.update(variables)
    model = Model(before_batch=lambda batch: batch == dies and not again and die())
    return script(model, **options), weights_of(model)


# -- Resuming -------------------------------------------------------------------------------------


def with_lightning_package(model):
    return with_lightning(model, package="lightning")


def trainer_with_last_checkpoint(model):
    """Only rank 0 has the weights. The directory of rank 1 has only its RNG state."""
    from transformers.trainer_utils import get_last_checkpoint

    trainer = recorded.make_trainer(model, save_strategy="steps", save_steps=5)
    os.makedirs(trainer.args.output_dir, exist_ok=True)
    return trainer.train(get_last_checkpoint(trainer.args.output_dir)).global_step


def trainer_with_checkpoint_on_rank_0(model):
    trainer = recorded.make_trainer(model, save_strategy="steps", save_steps=5)
    has_checkpoint = os.path.isdir(f"{trainer.args.output_dir}/checkpoint-5")
    is_given = has_checkpoint and trainer.is_world_process_zero()
    return trainer.train(resume_from_checkpoint=is_given).global_step


def trainer_with_best_model(model):
    options = {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "steps", "save_steps": 5}
    return with_trainer(model, load_best_model_at_end=True, save_total_limit=1, **options)


def trainer_twice(model):
    trainer = recorded.make_trainer(model, num_train_epochs=1)
    return trainer.train().global_step, trainer.train().global_step


def lightning_with_torn_checkpoint(model):
    path = f"last{os.environ['RANK']}.ckpt"
    exists = os.path.exists(path)
    open(path, "wb").close()
    return with_lightning(model, ckpt_path=path if exists else None)


def lightning_twice(model):
    trainer, module = recorded.make_lightning(model, max_epochs=1)
    trainer.fit(module, recorded.loader())
    trainer.fit_loop.max_epochs = 2
    trainer.fit(module, recorded.loader())
    return trainer.global_step


def lightning_after_a_finished_stage(model):
    """The first fit() makes no step. It must not take the checkpoint of the second one."""
    trainer, module = recorded.make_lightning(Model(), max_steps=0)
    trainer.fit(module, recorded.loader())
    trainer.save_checkpoint("stage.ckpt")
    assert with_lightning(Model(), max_steps=0, ckpt_path="stage.ckpt") == 0
    return with_lightning(model)


@pytest.mark.parametrize(
    "script",
    [
        with_trainer,
        with_lightning,
        *(
            pytest.param(script, marks=pytest.mark.slow)
            for script in (
                trainer_with_last_checkpoint,
                trainer_with_checkpoint_on_rank_0,
                trainer_with_best_model,
                trainer_twice,
                with_lightning_package,
                lightning_with_torn_checkpoint,
                lightning_twice,
                lightning_after_a_finished_stage,
            )
        ),
    ],
)
def test_an_unchanged_script_resumes_bitwise_identical(address, name, script):
    if script is with_lightning_package and not importlib.util.find_spec("lightning"):
        pytest.skip("needs the package lightning")
    run = start(address, name, 2, killed, script=script)
    assert_same(run, start(address, None, 2, killed, script=script, dies=None))
    assert run.said.count(AUTOMATIC) == 2 and "resumed from step" in run.said
    assert "cannot" not in "".join(lines_of_gradfold(run))


@pytest.mark.parametrize("script", [with_trainer, with_lightning])
def test_a_healthy_run_logs_only_the_integration_and_its_checkpoints(address, name, script):
    first, *others = lines_of_gradfold(start(address, name, 2, killed, script=script, dies=None))
    assert AUTOMATIC in first
    assert others and all("saved a checkpoint" in line for line in others)


@pytest.mark.slow
@pytest.mark.parametrize("script", [with_trainer, with_lightning])
def test_the_option_turns_off_only_what_the_script_has_not_asked_for(address, name, script):
    options = {"script": script, "variables": {"GRADFOLD_INTEGRATIONS": "off"}}
    assert lines_of_gradfold(start(address, name, 2, killed, **options)) == []
    assert "resumed from step 14" in start(address, name, 2, killed, every=7, **options).said


def stopped_by_sigterm(again, is_stopped, is_jit):
    def before_batch(batch):
        if batch == 10 and is_stopped:
            os.kill(os.getpid(), signal.SIGTERM)
            while is_jit and not jit.is_checkpoint_requested:
                time.sleep(0.01)

    model = Model(before_batch=before_batch)
    trainer = recorded.make_trainer(model, enable_jit_checkpoint=is_jit)
    if is_jit:
        callbacks = trainer.callback_handler.callbacks
        (jit,) = (callback.jit_manager for callback in callbacks if "JIT" in repr(callback))
        jit.kill_wait = 0
    else:
        signal.signal(
            signal.SIGTERM, lambda *_: setattr(trainer.control, "should_training_stop", True)
        )
    return trainer.train().global_step, weights_of(model)


@pytest.mark.slow
@pytest.mark.parametrize("is_jit", [False, True])
def test_a_trainer_that_has_stopped_on_sigterm_continues(address, name, is_jit):
    def run(job, is_stopped):
        return start(address, job, 2, stopped_by_sigterm, is_stopped=is_stopped, is_jit=is_jit)

    assert run(name, is_stopped=True).results[0][0] == 11
    assert_same(run(name, is_stopped=False), run(None, is_stopped=False))


def as_a_stage(again, launchers, epochs):
    """One of the commands of a shell script. They all have the same launcher."""
    os.environ |= launchers[int(os.environ["RANK"])]
    return with_trainer(Model(), num_train_epochs=epochs)


@pytest.mark.slow
def test_each_training_of_a_shell_script_has_its_own_checkpoint(address, name):
    for resumed in ([], []), (["24"], ["11"]):  # two attempts
        directories = (stores.directory(name, machine) for machine in range(2))
        launchers = [
            stores.Launcher(LocalStore(path, snapshots=[path / "snapshot0"])).variables
            for path in directories
        ]
        for epochs, steps in zip((2, 1), resumed):
            run = start(address, name, 2, as_a_stage, launchers=launchers, epochs=epochs)
            assert re.findall(r"resumed from step (\d+)", run.said) == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "script, option", [(with_trainer, "num_train_epochs"), (with_lightning, "max_epochs")]
)
def test_a_finished_script_continues_with_more_epochs(address, name, script, option):
    options = {"script": script, "dies": None, "variables": {"GRADFOLD_IS_RESUME_GIVEN": "1"}}
    start(address, name, 2, killed, **options)
    run = start(address, name, 2, killed, **options, **{option: 3})
    assert "resumed from step 23" in run.said and run.results[0][0] == 36


# -- Several trainings in one script ---------------------------------------------------------------


def fold_of_trainer(model, data):
    """Both folds have one directory, and the first checkpoint of each is its best."""
    options = {"eval_strategy": "steps", "eval_steps": 4, "save_strategy": "steps", "save_steps": 4}
    options |= {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
    trainer = recorded.make_trainer(model, data=data, **options)
    return trainer.train().training_loss, len(trainer.state.log_history)


def fold_of_lightning(model, data):
    import pytorch_lightning as lightning

    class StopEarly(lightning.Callback):
        def on_train_batch_end(self, trainer, module, outputs, *_):
            module.log("loss", outputs["loss"])
            trainer.should_stop = trainer.global_step == 10

    trainer, module = recorded.make_lightning(model, callbacks=[StopEarly()], strategy="auto")
    trainer.fit(module, recorded.loader(data=data))
    return trainer.callback_metrics["loss"].item(), trainer.global_step


def folds(again, fold, dies=9, skips=False):
    def before_batch(number, batch):
        assert number == 1 or not again, "a finished training makes a step"
        if (number, batch) == (1, dies) and not again:
            die()

    results = []
    for number in range(again and skips, 2):
        model = Model(before_batch=functools.partial(before_batch, number))
        results.append((fold(model, recorded.samples()[number::2]), weights_of(model)))
    return results


@pytest.mark.parametrize("fold", [fold_of_trainer, fold_of_lightning])
def test_a_finished_training_is_loaded_and_never_by_another_one(address, name, fold):
    assert_same(
        start(address, name, 1, folds, fold=fold),
        start(address, None, 1, folds, fold=fold, dies=None),
    )
    with pytest.raises(Failure, match="cannot tell whether the checkpoint .* belongs to this loop"):
        start(address, f"{name}-skips", 1, folds, fold=fold, skips=True)


def changed_at_the_end(again):
    import transformers

    class Zero(transformers.TrainerCallback):
        def on_train_end(self, *_, **__):
            best.append(weights_of(model))
            model.body.bias.data.zero_()

    model, best = Model(), []
    options = {"eval_strategy": "epoch", "save_strategy": "epoch", "greater_is_better": True}
    with_trainer(model, callbacks=[Zero()], load_best_model_at_end=True, **options)
    return best[0]


def test_an_export_has_the_best_model_and_names_a_later_change(address, name, tmp_path, caplog):
    [best] = start(address, name, 1, changed_at_the_end).results
    export(["-o", str(tmp_path / "model.pt"), str(stores.directory(name))])
    assert [t.item() for t in torch.load(tmp_path / "model.pt").values()] == best.tolist()
    assert "lacks what a callback has done" in caplog.text


def with_only_the_final_checkpoint(again, job, **options):
    for path in stores.directory(job).glob("generation*/step*.ckpt"):
        if "final" not in path.name:
            path.unlink()
    stores.directory(job).joinpath("snapshot0").write_bytes(b"")
    return killed(again, dies=None, **options)


def test_a_trainer_loads_its_final_checkpoint_if_no_other_is_left(address, name):
    def run(**options):
        work = functools.partial(with_only_the_final_checkpoint, job=name)
        return start(address, name, 1, work, script=with_trainer, **options)

    first, second = run(), run()
    assert_same(first, second)
    assert "makes no step" in second.said
    with pytest.raises(Failure, match="only its final checkpoint is left"):
        run(num_train_epochs=3)


def with_tokens_and_persistent_workers(model):
    import transformers

    class Count(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            state.noise = getattr(state, "noise", 0) + torch.rand(())

    torch.multiprocessing.set_start_method("fork", force=True)  # others import all again
    options = {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}
    trainer = recorded.make_trainer(model, callbacks=[Count()], **options)
    importlib.import_module("gradfold.transformers").resume(trainer, 7)
    trainer.train()
    return trainer.state.noise.item()


@pytest.mark.slow
def test_extra_attributes_of_the_state_and_random_numbers_go_on(address, name):
    options = {"script": with_tokens_and_persistent_workers}
    run = start(address, name, 1, killed, **options)
    assert_same(run, start(address, None, 1, killed, dies=None, **options))


# -- Where gradfold cannot resume -----------------------------------------------------------------


def inside_steps(model):
    import gradfold.torch

    trainer = recorded.make_trainer(model)
    return [trainer.train().global_step for _ in gradfold.torch.steps(1, model)]


def search_of_the_trainer(model):
    trainer = recorded.make_trainer(model)
    trainer.hp_search_backend = "a backend"  # as in hyperparameter_search()
    return trainer.train().global_step


def search_of_the_script(model):
    library = {"__name__": "optuna.study._optimize"}
    return eval("lambda objective: objective()", library)(lambda: with_lightning(model))


def process_without_group(model):
    """Without a GPU, the Trainer makes a process group only with use_cpu=True."""
    return with_trainer(model, use_cpu=False)


def own_train(model):
    import transformers

    class Own(transformers.Trainer):
        def train(self):
            return 0

    return recorded.make_trainer(model, kind=Own).train()


def own_inner_loop(model):
    import transformers

    class Own(transformers.Trainer):
        def _inner_training_loop(self, resume_from_checkpoint, **_):
            return resume_from_checkpoint

    return recorded.make_trainer(model, kind=Own).train()


def old_version(model, every=None):
    import transformers

    transformers.__version__ = "5.5.4"
    return with_trainer(model, every)


def unsaved_state_on_one_rank(model):
    trainer, module = recorded.make_lightning(model)
    if os.environ["RANK"] == "1":
        module.on_save_checkpoint = lambda checkpoint: checkpoint.update(thing=object())
        module.on_load_checkpoint = lambda checkpoint: None
    trainer.fit(module, recorded.loader())
    return trainer.global_step


def tuner(model):
    from pytorch_lightning.tuner import Tuner

    trainer, module = recorded.make_lightning(model)
    return Tuner(trainer).lr_find(module, recorded.loader(), num_training=3).results["lr"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "script, unsupported_reason",
    [
        (inside_steps, "inside another checkpointed loop"),
        (search_of_the_trainer, "hyperparameter search"),
        (search_of_the_script, "hyperparameter search"),
        pytest.param(
            process_without_group,
            "uses 1 of 2 ranks",
            marks=pytest.mark.skipif(torch.accelerator.is_available(), reason="has a GPU"),
        ),
        (own_train, "Own has its own train()"),
        (own_inner_loop, "Own has its own _inner_training_loop()"),
        (old_version, "transformers 5.5.4 is older than 5.6"),
        (unsaved_state_on_one_rank, "object"),
        (tuner, "tuner"),
    ],
)
def test_an_unsupported_script_runs_as_without_gradfold(address, name, script, unsupported_reason):
    run = start(address, name, 2, killed, script=script, dies=None)
    assert_same(run, start(address, None, 2, killed, script=script, dies=None))
    (line,) = (line for line in lines_of_gradfold(run) if "saved a checkpoint" not in line)
    assert "cannot resume this Trainer" in line and unsupported_reason in line
    assert script is inside_steps or "saved a checkpoint" not in run.said


def old_version_on_rank_1(model):
    import transformers

    if os.environ["RANK"] == "1":
        transformers.__version__ = "5.5.4"
    return with_trainer(model)


@pytest.mark.slow
def test_all_ranks_do_without_the_integration_if_one_has_an_old_version(address, name):
    said = start(address, name, 2, killed, script=old_version_on_rank_1, dies=None).said
    assert len(re.findall(r"but rank 1 on \S+ has 5.5.4", said)) == 1
    assert "cannot resume this Trainer" in said and AUTOMATIC not in said


def fewer_samples_on_rank_1(model):
    trainer = recorded.make_trainer(model)
    if os.environ["RANK"] == "1":
        trainer.train_dataset = torch.utils.data.Subset(trainer.train_dataset, range(40))
    trainer.train()


def test_data_of_different_lengths_is_named_before_the_first_step(address, name):
    with pytest.raises(Failure, match="different lengths: rank 0 plans 24 .* rank 1 plans 20"):
        start(address, name, 2, killed, script=fewer_samples_on_rank_1, dies=None)


def test_an_unsupported_script_that_asks_for_checkpoints_fails(address, name):
    with pytest.raises(Failure, match="TypeError: cannot resume .* older than 5.6"):
        start(address, name, 1, killed, script=old_version, every=2)


@pytest.mark.slow
@pytest.mark.parametrize("strategy, every", [("auto", None), ("ddp", None), ("auto", 2)])
def test_lightning_without_num_nodes_is_told_the_remedy(address, name, strategy, every):
    options = {"strategy": strategy, "every": every, "num_nodes": 1}
    with pytest.raises(Failure, match="cannot train one model: .* Pass num_nodes=2, devices=1"):
        start(address, name, 2, killed, script=with_lightning, **options)


# -- The position in the data ---------------------------------------------------------------------


def until_sample(again, script, record, stops, **options):
    """Ends the attempt before the batch with which all ranks would pass `stops` samples."""
    batch_samples = options.get("batch", 2) * int(os.environ.get("WORLD_SIZE", 1))

    def before_batch(batch):
        if stops and batch * batch_samples >= stops:
            raise InterruptedError

    os.environ.setdefault("MASTER_PORT", "0")  # Lightning's DDP with one rank
    try:
        return script(Model(record, before_batch), every=1, **options)
    except InterruptedError:
        return None


@pytest.mark.slow
@pytest.mark.parametrize("script", [with_trainer, with_accelerate, with_lightning])
@pytest.mark.parametrize(
    "attempts",  # the ranks, the samples that they train on, and their options
    [
        [(1, 32, {}), (2, 32, {}), (2, None, {})],
        [(2, 60, {}), (1, 12, {}), (1, None, {})],
        [(2, 24, {}), (2, None, {"batch": 3, "accumulate": 2})],
    ],
    ids=["more-ranks", "fewer-ranks", "larger-steps"],
)
def test_another_step_size_trains_on_each_sample_once_in_each_epoch(
    address, name, tmp_path, script, attempts
):
    record = tmp_path / "record"
    for size, stops, options in attempts:
        start(
            address, name, size, until_sample, script=script, record=record, stops=stops, **options
        )
    counts = collections.Counter(recorded.samples_in(record))
    assert counts == dict.fromkeys(range(recorded.SAMPLES), 2)


def grouped_by_length(model, every):
    data = [
        sample | {"input_ids": [0] * (1 + sample["labels"] % 7)} for sample in recorded.samples()
    ]
    trainer = recorded.make_trainer(model, data=data, train_sampling_strategy="group_by_length")
    trainer.args.remove_unused_columns = False
    trainer.data_collator = lambda rows: {"labels": torch.tensor([row["labels"] for row in rows])}
    importlib.import_module("gradfold.transformers").resume(trainer, every)
    trainer.train()


@pytest.mark.slow
def test_a_new_rank_has_the_order_of_a_sampler_without_a_generator(address, name, tmp_path):
    options = {"script": grouped_by_length, "record": tmp_path / "record"}
    start(address, name, 1, until_sample, stops=64, **options)
    start(address, name, 2, until_sample, stops=None, **options)
    counts = collections.Counter(recorded.samples_in(options["record"]))
    assert counts == dict.fromkeys(range(recorded.SAMPLES), 2)


@pytest.mark.slow
def test_a_trainer_with_fewer_ranks_still_makes_max_steps(address, name, tmp_path):
    options = {"script": with_trainer, "record": tmp_path / "record", "max_steps": 40}
    start(address, name, 2, until_sample, stops=120, **options)
    assert start(address, name, 1, until_sample, stops=None, **options).results == [40]
    assert len(recorded.samples_in(options["record"])) == 120 + 10 * 2


# -- A private name that only one rank lacks ------------------------------------------------------


def without_a_name_on_rank_1(again, script):
    from gradfold._integrations import support

    if os.environ["RANK"] == "1":
        support.missing_name = lambda feature: f"rank 1 has no {feature.needs[-1]}"
    return script(Model())


@pytest.mark.slow
@pytest.mark.parametrize("script", [with_trainer, with_lightning])
def test_all_ranks_train_without_checkpoints_if_one_lacks_a_name(address, name, script):
    run = start(address, name, 2, without_a_name_on_rank_1, script=script)
    assert "rank 1 has no" in run.said and AUTOMATIC not in run.said
