"""Removes each name of the table of patches in turn, and sees the fallback or the clear error."""

import contextlib
import importlib
import importlib.util
import logging
import os
import sys
import types
from pathlib import Path
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from forkserver import fork  # noqa: E402

from _gradfold_startup import exceptions, launchers, patches  # noqa: E402
from gradfold._checkpoint.storage.local_store import LocalStore  # noqa: E402
from gradfold._util import env  # noqa: E402

SECONDS = 200


class Absent:
    """Hides an attribute of a class, also an inherited one."""

    def __get__(self, *_):
        raise AttributeError


@contextlib.contextmanager
def removed(name):
    owner, attribute = name.find_owner(), name.attribute
    with pytest.MonkeyPatch.context() as patch:
        if isinstance(owner, dict):
            patch.delitem(owner, attribute)
        elif not isinstance(owner, type):
            patch.delattr(owner, attribute)
        elif hasattr(owner, attribute):
            patch.setattr(owner, attribute, Absent())
        if name.owner.endswith("()"):
            for method in patches.methods_of(owner):
                if attribute in (old := method.__code__.co_names):
                    new = tuple("renamed" if word == attribute else word for word in old)
                    patch.setattr(method, "__code__", method.__code__.replace(co_names=new))
        yield


def each_removed(feature):
    """Yields each name of the row while it is missing."""
    assert feature.unsupported_reason() is None
    for name in feature.needs:
        with removed(name):
            yield name


@contextlib.contextmanager
def fails(name, kind=patches.MissingName):
    with pytest.raises(kind) as caught:
        yield
    assert f"has no {name}" in str(caught.value)


@contextlib.contextmanager
def turns_off(name):
    """Expects one warning, and that the block patches nothing, except where the ranks compare."""

    def should_patch(_, attribute):
        assert attribute == "prepare_data"
        return True

    records, handler = [], logging.Handler(logging.WARNING)
    handler.emit = records.append
    patches._warn_once.cache_clear()
    with (
        mock.patch.object(logging.getLogger("gradfold"), "handlers", [handler]),
        mock.patch.object(patches, "_should_patch", should_patch),
    ):
        yield
    assert [f"has no {name}" in record.getMessage() for record in records] == [True], records


def as_worker():
    """Gives this process the variables of a worker. Returns the store of its checkpoints."""
    store = LocalStore(Path(os.getcwd(), "job", "machine"))
    os.environ.update({env.ATTEMPT_ID: "1", env.CHECKPOINTS: store.to_json()})
    return store


# -- One function for each row. Each runs in a process of its own. --------------------------------


def launcher(feature):
    from gradfold._torch_utils import internals

    for name in each_removed(feature):
        with turns_off(name):
            internals.take_over_from_torchrun(print, len)


def exit_report(feature):
    for name in each_removed(feature):
        with turns_off(name):
            exceptions.watch()


def inner_launcher(feature):
    adapt = {"torch": launchers._adapt_torchrun, "accelerate": launchers._adapt_accelerate}
    for name in each_removed(feature):
        with turns_off(name):
            adapt[name.package](name.find_owner())


def backend(feature):
    from gradfold import _worker, distributed

    store = as_worker()
    for name in each_removed(feature):
        with turns_off(name), mock.patch.object(_worker, "log_to_stderr"):
            _worker.prepare()
        with fails(name):
            distributed.register()
        for option in ({env.SYNC_EVERY: "5"}, {env.COMPRESSION: "int8"}, {env.BACKEND: "gradfold"}):
            with fails(name), mock.patch.dict(os.environ, option):
                _worker.prepare()
    store.loop_directory(0).mkdir(parents=True)
    (store.loop_directory(0) / "step1.ckpt").touch()
    for name in each_removed(feature):
        with fails(name):
            _worker.prepare()


def prefetch(feature):
    from gradfold._torch_utils import internals

    for name in each_removed(feature):
        with turns_off(name):
            internals.prefetch_asynchronously(sys.modules[name.module], bool)


def replica_check(feature):
    from gradfold._worker import first_step

    torch.distributed.init_process_group(
        "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
    )
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    for name in each_removed(feature):
        with turns_off(name):
            first_step._on_new_model(model)
            first_step._on_new_model(model)
        assert not first_step._unchecked


def compression(feature):
    from gradfold.distributed._comm_hook import watch_ddp

    for name in each_removed(feature):
        with fails(name):
            watch_ddp()


def diloco(feature):
    from gradfold._diloco import hooks

    for name in each_removed(feature):
        with fails(name):
            hooks.install()


def checkpoints(feature):
    from gradfold._checkpoint import manager

    as_worker()
    with (  # a real DTensor would miss the name, too
        mock.patch.object(manager, "TrainingState") as state,
        mock.patch.object(manager, "Fingerprint"),
        mock.patch.object(manager, "is_sharded", return_value=True),
    ):
        state().parameters.return_value = {"weight": None}
        for name in each_removed(feature):
            with fails(name):
                manager.CheckpointManager([], 1, None, manager.LoopKind.STEPS)


def accelerate(feature):
    import gradfold.accelerate

    for name in each_removed(feature):
        with fails(name):
            next(gradfold.accelerate.resume(None, []))


def trainer(feature):
    import transformers

    from gradfold._integrations import support
    from gradfold._integrations import trainer as integration

    arguments = transformers.TrainingArguments("out", use_cpu=True, report_to=[])
    plain = transformers.Trainer(torch.nn.Linear(1, 1), arguments)
    as_worker()
    for name in each_removed(feature):
        with turns_off(name):
            assert integration.train(lambda *_: "trained", plain) == "trained"
        with fails(name, TypeError):
            integration.request(plain, every=None)
        with fails(name), mock.patch.object(support, "has_checkpoint", return_value=True):
            integration.train(lambda *_: "trained", plain)


def elastic_trainer(feature):
    import transformers

    import gradfold.transformers

    arguments = transformers.TrainingArguments("out", use_cpu=True, report_to=[])
    plain = transformers.Trainer(torch.nn.Linear(1, 1), arguments)
    gradfold.transformers.make_elastic(plain, "job")
    for name in each_removed(feature):
        with fails(name):
            plain.train()


def lightning_of(feature):
    module = feature.needs[0].module
    package = next(name for name in patches.LIGHTNING_PACKAGES if module.startswith(name))
    plain = importlib.import_module(package).Trainer(accelerator="cpu", logger=False)
    as_worker()
    return package, plain


def lightning(feature):
    from gradfold._integrations import lightning as integration
    from gradfold._integrations import support

    def fit(trainer):
        for callback in trainer.callbacks:
            if isinstance(callback, integration.Hooks):
                callback.setup(trainer, None, "fit")
        return "trained"

    package, plain = lightning_of(feature)
    for name in each_removed(feature):
        resume = integration._callback_class(package)(every=None, is_explicit=True)
        with turns_off(name):
            assert integration.fit(fit, plain) == "trained"
        with fails(name, TypeError), mock.patch.object(plain, "callbacks", [resume]):
            integration.fit(fit, plain)
        with fails(name), mock.patch.object(support, "has_checkpoint", return_value=True):
            integration.fit(fit, plain)


def lightning_loggers(feature):
    from gradfold._integrations import lightning as integration

    _, plain = lightning_of(feature)
    with (
        mock.patch.object(integration, "EarlyLoad"),
        mock.patch.object(integration, "replaced"),
        mock.patch.object(integration.loggers, "continue_lightning") as continue_runs,
    ):
        for name in each_removed(feature):
            with turns_off(name):
                integration._Start(plain)
    assert not continue_runs.called


TRIALS = {
    patches.LAUNCHER: launcher,
    patches.EXIT_REPORT: exit_report,
    patches.INNER_TORCHRUN: inner_launcher,
    patches.INNER_ACCELERATE: inner_launcher,
    patches.BACKEND: backend,
    patches.FSDP2_PREFETCH: prefetch,
    patches.REPLICA_CHECK: replica_check,
    patches.COMPRESSION: compression,
    patches.DILOCO: diloco,
    patches.CHECKPOINTS: checkpoints,
    patches.SHARDED_CHECKPOINTS: checkpoints,
    patches.ACCELERATE: accelerate,
    patches.TRAINER: trainer,
    patches.ELASTIC_TRAINER: elastic_trainer,
    **dict.fromkeys(patches.LIGHTNING.values(), lightning),
    **dict.fromkeys(patches.LIGHTNING_LOGGERS.values(), lightning_loggers),
}


def try_row(feature, directory):
    os.chdir(directory)
    TRIALS[feature](feature)


@pytest.mark.slow
@pytest.mark.parametrize(
    "feature",
    [feature for feature in patches.FEATURES if feature.needs],
    ids=lambda feature: f"{TRIALS[feature].__name__}-{feature.needs[0].package}",
)
def test_each_missing_name_gives_the_fallback_or_a_clear_error(feature, tmp_path):
    if not importlib.util.find_spec(package := feature.needs[0].package):
        pytest.skip(f"needs {package}")
    process = fork(try_row, feature, tmp_path)
    try:
        process.join(SECONDS)
        assert process.exitcode == 0
    finally:
        process.kill()


def test_the_report_names_the_feature_and_the_missing_name(monkeypatch):
    monkeypatch.setattr(patches, "FEATURES", [patches.EXIT_REPORT, patches.CHECKPOINTS])
    assert patches.report() == "right: gradfold finds all names that it needs in torch"
    with removed(patches.Name("torch", "Tensor", "_version")):
        assert patches.report() == (
            f"MISSING: cannot use gradfold's checkpoints: torch {torch.__version__} has no "
            "Tensor._version"
        )


def test_a_patch_needs_a_row_and_a_target():
    owner = types.SimpleNamespace(unlisted=print)
    with pytest.raises(ValueError, match="in no row"):
        patches.wrap(owner, "unlisted", len)
    with pytest.raises(patches.MissingName), patches.replaced(owner, "_exit_barrier", len):
        pass
    with patches.replaced(owner, "_broadcast_sigterm_tensor", len):  # only some versions have it
        assert vars(owner) == {"unlisted": print}
