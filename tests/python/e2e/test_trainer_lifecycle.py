# Tests _trainer/worker.py, stops.py.
"""How the job of a Trainer begins, stops and resumes. The plain script is the oracle."""

import re
import types

import forkserver
import pytest
from server import SCALE

torch = pytest.importorskip("torch")
scripts = pytest.importorskip("trainer_scripts")


@pytest.fixture
def run(tmp_path, address):
    """Runs one script to its end. Without a job, it is the plain script."""

    def run_script(job, refused=None, variables=None, **options):
        variables = {"GRADFOLD_SERVER": address, **(variables or {})}
        process = forkserver.fork(scripts.run, tmp_path, variables, job, options)
        process.join(60 * SCALE)
        process.kill()
        log = (tmp_path / "log").read_text()
        assert process.exitcode == 0, log
        result = torch.load(tmp_path / "result")
        error = result.get("error", "")
        assert refused in error.splitlines()[-1] if refused else not error, error
        return types.SimpleNamespace(log=log, **result)

    return run_script


def close_to(result):
    return pytest.approx(result.weights, abs=1e-5)


def leaving_at(step):
    return scripts.Stop, "on_step_end", step


@pytest.mark.slow
def test_a_stop_in_any_hook_ends_only_its_worker_and_loses_no_step(run, name):
    steps = []
    for event, step in (
        *(("on_train_begin", 0), ("on_substep_end", 0), ("on_evaluate", 2), ("on_epoch_end", 4)),
        *(("on_epoch_begin", 4), ("on_pre_optimizer_step", 5), ("on_log", 7), ("on_step_begin", 7)),
    ):
        result = run(name, stop=(scripts.Stop, event, step))
        steps += result.steps
        assert f"at step {len(steps)}, before its end, because Stop.{event}()" in result.log
    last = run(name)
    assert steps + last.steps == list(range(scripts.STEPS))
    assert last.weights == run(f"{name}-calm").weights == close_to(run(None))


def test_a_job_that_has_met_a_nan_continues_with_the_option_that_its_error_names(run, name):
    data = "a row with a NaN"
    run(name, data=data, refused="--non-finite propagate")
    continued = run(name, data=data, non_finite="propagate")
    assert "resumes from step" in continued.log
    assert continued.weights == close_to(run(None, data=data))


def test_a_replaced_call_event_is_called_once_for_each_event(run, name):
    stop = scripts.SharedStop, "on_evaluate", 6
    elastic, plain = (run(job, wraps_events=True, stop=stop) for job in (name, None))
    assert (elastic.weights, elastic.events) == (close_to(plain), plain.events)


def test_a_callback_with_a_state_ends_the_job(run, name):
    stop = scripts.SharedStop, "on_evaluate", 6
    first, late = run(name, stop=stop), run(name, stop=stop)
    assert f"SharedStop.on_evaluate() has ended job '{name}' at step 6" in first.log
    assert (late.steps, late.epoch_ends) == ([], [])
    assert late.weights == first.weights == close_to(run(None, stop=stop))


@pytest.mark.slow
def test_only_a_callback_with_a_state_ends_an_epoch(run, name):
    run(
        name,
        stop=(scripts.Stop, "on_substep_end", 1, ["should_training_stop", "should_epoch_stop"]),
    )
    run(name, stop=(scripts.Stop, "on_step_end", 5, ["should_epoch_stop"]))
    assert run(name).weights == close_to(run(None))
    stop = scripts.SharedStop, "on_step_end", 3, ["should_epoch_stop"]
    assert run(f"{name}-shared", stop=stop).weights == close_to(run(None, stop=stop))


def test_a_stop_before_the_join_does_not_end_the_job(run, name):
    result = run(name, stop=(scripts.SharedStop, "on_evaluate", 0), eval_on_start=True)
    assert len(result.steps) == scripts.STEPS


@pytest.mark.slow
def test_a_skipped_epoch_reads_nothing_and_calls_no_callback(run, name):
    run(name, max_steps=40, stop=leaving_at(37), is_text=True)
    late = run(name, max_steps=40, is_text=True)
    short = run(f"{name}-short", max_steps=4, is_text=True)
    assert (late.epoch_ends, late.reads) == ([40], short.reads)
    assert "skips earlier epochs, and so _Watch.on_epoch_end()" in late.log


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"data": "unseeded variable"},
        {"data": "stream"},
        {
            "data": "global generator",
            "dataloader_num_workers": 1,
            "dataloader_persistent_workers": True,
        },
    ],
    ids=lambda options: options["data"],
)
@pytest.mark.parametrize("is_text", [True, False], ids=["text", "floats"])
def test_random_data_resumes_with_the_same_bits(run, name, options, is_text):
    options = options | {"is_text": is_text}
    run(name, stop=leaving_at(7), **options)
    other_processes = options | {"dataloader_num_workers": 2}
    if is_text or options["data"] == "stream":
        run(name, refused="dataloader_num_workers", **other_processes)
    else:  # each batch has its own seed
        run(name, stop=leaving_at(9), **other_processes)
    assert run(name, **options).weights == run(f"{name}-calm", **options).weights


def test_generators_with_one_seed_stay_equal(run, name):
    assert run(name, data="paired generators").weights == close_to(run(None))


@pytest.mark.slow
@pytest.mark.parametrize(
    "data, advice, remedy",
    [
        ("unseeded stream", "shuffle(seed=0)", "stream"),
        ("counter", "global generator", "global generator"),
    ],
)
def test_data_that_cannot_be_read_twice_is_refused_before_the_job_exists(
    run, name, data, advice, remedy
):
    run(name, data=data, refused=advice)
    assert "is new" in run(name, data=remedy).log


def test_train_can_be_called_again_after_an_interrupt(run, name):
    assert run(name, interrupts_at=6).weights == run(f"{name}-calm").weights


BEST = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {
            "max_steps": 13,
            "data": "stream",
            "ignore_data_skip": True,
            "per_device_train_batch_size": 4,
        },
        BEST,
    ],
    ids=["same", "more", "best"],
)
def test_a_job_begins_at_a_checkpoint_and_others_join_without_it(run, name, options):
    saves = {"save_strategy": "steps", "save_steps": 2}
    run(None, **saves, **(options if options is BEST else {}))
    options = options | saves
    first = run(name, resume="out/checkpoint-6", stop=leaving_at(7), **options)
    late = run(name, resume=True, output_dir="empty", **options)
    plain = run(None, resume="out/checkpoint-6", **options)
    assert first.steps + late.steps == plain.steps and late.weights == close_to(plain)


def test_a_checkpoint_in_a_later_pass_over_a_stream_resumes_there(run, name):
    whole = run(f"{name}-whole", data="stream", save_strategy="steps", save_steps=6)
    assert run(name, data="stream", resume="out/checkpoint-6").weights == whole.weights


def test_an_existing_job_wins_against_a_later_checkpoint(run, name):
    plain = run(None, save_strategy="steps", save_steps=9)
    run(name, stop=leaving_at(2))
    late = run(name, resume="out/checkpoint-9")
    assert "own state of step 9 is not used" in late.log and late.weights == close_to(plain)


@pytest.mark.slow
def test_workers_may_differ_only_in_what_changes_no_result(run, name):
    run(name, stop=leaving_at(2))
    run(name, model={"seed": 1}, refused="GRADFOLD_ANY_FIRST_WEIGHTS=1")
    run(name, model={"scale": 1.01}, refused="different frozen weights in 'model.frozen.weight'")
    run(name, model={"seed": 1}, variables={"GRADFOLD_ANY_FIRST_WEIGHTS": "1"}, stop=leaving_at(3))
    assert "'model.head.bias'" in run(name, model={"head_seed": 1}, stop=leaving_at(4)).log
    local = {"logging_steps": 5, "per_device_eval_batch_size": 3, "dataloader_num_workers": 1}
    assert run(name, model={"scale": 1 + 2e-7}, **local).weights == close_to(run(None))


@pytest.mark.slow
@pytest.mark.parametrize("kind", scripts.DERIVED)
def test_a_model_with_derived_weights_trains_and_resumes(run, name, kind):
    options = {"arrays": [kind], "eval_strategy": "no", "optim": "sgd"}
    run(name, stop=leaving_at(5), **options)
    assert run(name, **options).weights == close_to(run(None, **options))


@pytest.mark.parametrize("kind", scripts.WITH_HISTORY)
@pytest.mark.sampled
def test_an_array_that_depends_on_earlier_batches_is_refused(run, name, kind):
    if "spectral_norm" in kind:
        run(name, arrays=[kind], refused="cannot make this Trainer an elastic worker")
    else:
        options = {"arrays": [kind, "pruning"], "eval_strategy": "no", "max_steps": 40}
        run(name, refused="its steps change 'trainer.model.array'", **options)


@pytest.mark.slow
def test_a_worker_without_the_given_checkpoint_downloads_the_state_once(run, running, name):
    def sent_bytes():
        return float(
            re.search(r"(?m)^gradfoldd_sent_bytes_total (.+)", running.http("/metrics"))[1]
        )

    def downloaded_bytes(**options):
        before = sent_bytes()
        run(name, model={"width": 20_000}, **options)
        return sent_bytes() - before

    run(name, model={"width": 20_000})
    usual = downloaded_bytes()
    assert usual > 10**6 and downloaded_bytes(resume="missing/checkpoint-2") < 1.5 * usual
