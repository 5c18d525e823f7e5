"""A checkpoint disturbs no Trainer script, and a restart restores its state or names the loss."""

import importlib.util
import types

import pytest

torch = pytest.importorskip("torch")

import recorded  # noqa: E402
import stores  # noqa: E402
from machines import die, weights_of  # noqa: E402
from recorded import Model  # noqa: E402
from starts import assert_same, start  # noqa: E402

from gradfold._checkpoint.state.callbacks import CallbackAttributes  # noqa: E402
from gradfold._cli.checkpoints import export  # noqa: E402

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("transformers", "pytorch_lightning"))),
    reason="needs transformers and pytorch_lightning",
)


def dying_model(again, dies):
    return Model(before_batch=lambda batch: batch == dies and not again and die())


def fit(module_class, model, validates=False, **options):
    """Trains for two epochs of 24 steps, with a checkpoint before each fourth step."""
    import gradfold.lightning

    callbacks = [*options.pop("callbacks", []), gradfold.lightning.Resume(4)]
    trainer, plain = recorded.make_lightning(model, callbacks=callbacks, strategy="auto", **options)
    module = type("Module", (module_class, type(plain)), {})()
    module.model, module.lr = model, plain.lr
    trainer.fit(
        module,
        recorded.loader(),
        recorded.loader(data=recorded.samples()[:2]) if validates else None,
    )
    return weights_of(model)


# -- Lightning's save hook ------------------------------------------------------------------------


class OnlySaves:
    def on_save_checkpoint(self, *arguments):
        raise AssertionError("an automatic checkpoint has called the hook")


class ClearsTheCheckpoint:
    """Its rate lives in a private attribute, which only its two hooks carry over a restart."""

    _factor = 1.0

    def training_step(self, batch, index):
        self._factor *= 0.9
        return self._factor * super().training_step(batch, index)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["loops"]["fit_loop"]["epoch_progress"]["total"]["completed"] = 9
        checkpoint.clear()
        checkpoint["factor"] = self._factor

    def on_load_checkpoint(self, checkpoint):
        self._factor = checkpoint["factor"]


class ChangesWeights:
    def on_save_checkpoint(self, checkpoint):
        self.model.body.bias.data.add_(1)

    def on_load_checkpoint(self, checkpoint):
        pass


def with_hooks(again, hooks, dies=None):
    import pytorch_lightning as lightning

    callback = type("Saves", (OnlySaves, lightning.Callback), {})()
    return fit(hooks, dying_model(again, dies), callbacks=[callback])


@pytest.mark.parametrize("hooks", [OnlySaves, ClearsTheCheckpoint])
def test_a_save_hook_runs_only_for_a_load_hook_and_damages_nothing(address, name, hooks):
    run = start(address, name, 1, with_hooks, hooks=hooks, dies=30)
    assert "resumed from step 28" in run.said and "changes the weights" not in run.said
    assert_same(run, start(address, None, 1, with_hooks, hooks=hooks))


def test_a_save_hook_that_changes_weights_gets_one_warning(address, name):
    said = start(address, name, 1, with_hooks, hooks=ChangesWeights).said
    assert said.count("Module.on_save_checkpoint() changes the weights") == 1


# -- Lightning's metrics --------------------------------------------------------------------------


class FollowsValidation:
    def training_step(self, batch, index):
        self.log("of_step", loss := super().training_step(batch, index))
        self.log("of_epoch", loss, on_step=False, on_epoch=True, batch_size=2)
        return loss

    def validation_step(self, batch, _):
        self.log("validation", self.model(**batch)["loss"], batch_size=2)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return [optimizer], [{"scheduler": scheduler, "monitor": "validation"}]


def with_metrics(again, dies):
    return fit(FollowsValidation, dying_model(again, dies), validates=True, val_check_interval=14)


@pytest.mark.parametrize("dies", [9, 22], ids=["before-the-validation", "after-it"])
def test_the_last_metrics_are_restored_and_a_partial_mean_is_named(address, name, dies):
    run = start(address, name, 1, with_metrics, dies=dies)
    assert_same(run, start(address, None, 1, with_metrics, dies=None))
    assert run.said.count("cover only the batches since the restart: of_epoch. ") == 1


# -- Plain objects --------------------------------------------------------------------------------


class Schedule:
    def __init__(self):
        self.factor = 1.0


def with_plain_objects(again, dies):
    import transformers

    class Annealing(transformers.Trainer):
        def compute_loss(self, model, *args, **kwargs):
            self.batches += 1
            self.schedule.factor *= 0.99
            self.model.schedules["first"].factor *= 0.98
            factor = self.schedule.factor * self.model.schedules["first"].factor / self.batches
            return factor * super().compute_loss(model, *args, **kwargs)

    model = dying_model(again, dies)
    trainer = recorded.make_trainer(model, kind=Annealing)
    model.schedules, trainer.schedule, trainer.batches = {"first": Schedule()}, Schedule(), 0
    importlib.import_module("gradfold.transformers").resume(trainer, 4)
    trainer.train()
    return weights_of(model)


def test_plain_objects_of_the_trainer_and_the_model_are_restored(address, name):
    run = start(address, name, 1, with_plain_objects, dies=30)
    assert "resumed from step 28" in run.said and "lacks" not in run.said
    assert_same(run, start(address, None, 1, with_plain_objects, dies=None))


@pytest.mark.parametrize(
    "is_changed, is_loaded, is_named",
    [(False, False, False), (True, False, True), (True, True, False)],
)
def test_a_large_attribute_is_named_only_if_a_restart_has_reset_it(
    caplog, is_changed, is_loaded, is_named
):
    def watched():
        model = torch.nn.Linear(1, 1)
        model.average = types.SimpleNamespace(weights={"first": torch.zeros(1 << 19)})
        attributes = CallbackAttributes([], [], model)
        attributes.watch_objects_of({"model": model})
        return model.average.weights["first"], attributes

    (old, saving), (new, loading) = watched(), watched()
    if is_changed:
        old.data.add_(1)  # as in most moving averages
    loading.load(saving.state())
    if is_loaded:
        new.copy_(old)
    loading.apply()
    assert ("attribute weights of the object model.average" in caplog.text) == is_named


def test_a_flag_is_named_and_unusual_tensors_do_no_harm(caplog):
    def watched():
        model = torch.nn.Linear(1, 1)
        with torch.inference_mode():
            scores = torch.zeros(3)
        graph = torch.eye(2).to_sparse()
        model.probe = types.SimpleNamespace(is_hooked=False, scores=scores, graph=graph, calls=0)
        attributes = CallbackAttributes([], [], model)
        attributes.watch_objects_of({"model": model})
        return model.probe, attributes

    (old, saving), (new, loading) = watched(), watched()
    old.is_hooked, old.calls = True, 3
    loading.load(saving.state())
    loading.apply()
    assert (new.is_hooked, new.calls) == (False, 3)
    assert "has reset the flag model.probe.is_hooked" in caplog.text


# -- The plan -------------------------------------------------------------------------------------


def with_samples(again, count, stops=None, first=0):
    def before_batch(batch):
        if batch == stops:
            raise InterruptedError

    data = recorded.samples()[first : first + count]
    trainer = recorded.make_trainer(Model(before_batch=before_batch), data=data, num_train_epochs=1)
    importlib.import_module("gradfold.transformers").resume(trainer, 4)
    try:
        trainer.train()
    except InterruptedError:
        pass


def test_a_changed_plan_is_named(address, name):
    start(address, name, 1, with_samples, count=40, stops=5)
    assert "changed" not in start(address, name, 1, with_samples, count=40, stops=5).said
    said = start(address, name, 1, with_samples, count=40, first=8, stops=5).said
    assert "the data of this loop has changed" in said
    said = start(address, name, 1, with_samples, count=32).said
    assert "plans 16 steps, but it planned 20 before the restart" in said


class StopsEarly:
    def on_train_batch_end(self, *_):
        self.trainer.should_stop = self.global_step == 10


def with_early_stop(again):
    fit(StopsEarly, Model())


def test_an_early_end_is_named(address, name):
    assert "has ended after 10 of its 48 steps" in start(address, name, 1, with_early_stop).said


def out_of_memory_only_at_first(again):
    errors = [] if again else [torch.OutOfMemoryError("CUDA out of memory.")]

    def before_batch(batch):
        if batch == 6 and errors:
            raise errors.pop()
        if batch == 16 and not again:
            die()

    model = Model(before_batch=before_batch)
    recorded.with_trainer(model, every=2, batch=4, auto_find_batch_size=True)
    return weights_of(model)


def test_an_export_takes_no_model_of_an_abandoned_try(address, name, tmp_path):
    [weights] = start(address, name, 1, out_of_memory_only_at_first).results
    export(["-o", str(tmp_path / "model.pt"), str(stores.directory(name))])
    assert [t.item() for t in torch.load(tmp_path / "model.pt").values()] == weights.tolist()
