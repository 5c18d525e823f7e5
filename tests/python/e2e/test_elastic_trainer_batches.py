# Tests microbatches.py, _trainer/advice.py.
"""BatchNorm, groups of completions, and advice for a Trainer. The plain script is the oracle."""
# ruff: noqa: F811

import ast
import re

import numpy as np
import pytest
from test_elastic_trainer import NO_LIMIT, training, without_work  # noqa: F401

torch = pytest.importorskip("torch")
scripts = pytest.importorskip("elastic_batch_trainings")


def exhaustive(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


def distance(actual, expected):
    return np.linalg.norm(np.subtract(actual, expected)) / np.linalg.norm(expected)


def plain_and_alone(training, name, **options):
    runs = [training(job, **options).start("A") for job in (None, f"{name}-alone")]
    return [run.result("A") for run in runs]


def after_join_and_kill(many):
    many.go_to(1)
    many.start("A").go_to(1, "A")
    many.go_to(2, "A")
    many.start("B").go_to(4, "AB")
    many.processes["A"].kill()
    many.go_to(NO_LIMIT)
    return many.result("B")


def advised(line):
    return {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=(\w+)", line)}


def line_about_workers(run, worker="A"):
    (line,) = [line for line in run.log(worker).splitlines() if "workers busy" in line]
    return line


BEST = {"eval_strategy": "steps", "save_strategy": "steps", "save_steps": 1}
BEST |= {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, rounding",
    [
        ({}, 1e-4),
        exhaustive(BEST, 1e-4),
        exhaustive({"bf16": True}, 2e-2),
        exhaustive({"dtype": torch.bfloat16}, 5e-2),
        exhaustive({"dtype": torch.float16}, 1e-2),
    ],
    ids=["last", "best", "autocast", "bfloat16", "float16"],
)
def test_batch_norm_has_the_statistics_of_the_plain_script(training, name, options, rounding):
    options = options | {"script": scripts.norms, "max_steps": 6}
    plain, alone = plain_and_alone(training, name, **options)
    assert distance(alone["update"], plain["update"]) < rounding
    for key, expected in plain["buffers"].items():
        limit = 0 if key.endswith("tracked") else rounding * np.linalg.norm(expected)
        assert np.linalg.norm(np.subtract(alone["buffers"][key], expected)) <= limit, key
    assert without_work(after_join_and_kill(training(name, **options))) == without_work(alone)


@pytest.mark.slow
@pytest.mark.parametrize(
    "flaw, text",
    [
        ("two momenta", "'trainer.model.twice' do not follow"),
        ("reads its statistics", "earlier batches"),
    ],
)
def test_batch_norm_that_cannot_be_chained_is_refused(training, name, flaw, text):
    assert text in training(name, script=scripts.norms, flaw=flaw).start("A").refusal("A")


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        exhaustive({"scale_rewards": "batch"}),
        exhaustive({"steps_per_generation": 4}),
        exhaustive({"steps_per_generation": 4, "loss_type": "grpo"}),
        exhaustive({"per_device_train_batch_size": 3, "loss_type": "dr_grpo"}),
        exhaustive({"per_device_train_batch_size": 4, "loss_type": "cispo"}),
        exhaustive({"method": "RLOO"}),
    ],
    ids=lambda options: "-".join(map(str, options.values())),
)
def test_groups_that_span_batches_have_the_update_of_the_plain_script(training, name, options):
    plain, alone = plain_and_alone(training, name, script=scripts.groups, max_steps=5, **options)
    assert distance(alone["update"], plain["update"]) < 1e-3
    for key in ("loss", "reward", "num_tokens"):
        expected = [line.get(key) for line in plain["log"]]
        assert [line.get(key) for line in alone["log"]] == pytest.approx(expected, abs=1e-4)
    if not options:
        many = training(name, script=scripts.groups, max_steps=5)
        assert without_work(after_join_and_kill(many)) == without_work(alone)
        assert "workers busy" not in many.log("B")


@pytest.mark.slow
@pytest.mark.parametrize(
    "script, options, text",
    [
        ("text_model", {}, "kept the gradient"),
        ("text_model", {"is_classifier": True}, "smaller batches changed the loss"),
        exhaustive("groups", {}, "keeps the prompts"),
        exhaustive("text_model", {"per_device_train_batch_size": 1}, "fewer rows"),
        exhaustive("norms", {"per_device_train_batch_size": 32}, "smaller batches changed"),
        exhaustive("groups", {"per_device_train_batch_size": 4}, "fewer prompts"),
        exhaustive("groups", {"scale_rewards": "batch"}, "depends on the other prompts"),
    ],
)
def test_the_advice_for_one_batch_in_a_step_is_true(training, name, script, options, text):
    options = {"per_device_train_batch_size": 8, "gradient_accumulation_steps": 1} | options
    options["script"] = getattr(scripts, script)
    before = training(name, **options).start("A")
    update, line = before.result("A")["update"], line_about_workers(before)
    assert text in line
    assert bool(advised(line)) == ("changes the training" not in line)
    larger_step = {"gradient_accumulation_steps": 2}
    if "steps_per_generation" in line:
        larger_step["steps_per_generation"] = 1
    after = training(f"{name}-advised", **options | (advised(line) or larger_step)).start("A")
    is_same = distance(after.result("A")["update"], update) < 1e-3
    assert is_same == ("change" not in line)
    assert "workers busy" not in after.log("A")


@pytest.mark.exhaustive
def test_a_third_worker_for_two_batches_gets_advice_whose_trial_changes_no_bit(training, name):
    options = {"script": scripts.text_model, "dropout": 0.3, "max_steps": 4}
    options["gradient_accumulation_steps"] = 2
    alone, many = training(f"{name}-alone", **options).start("A"), training(name, **options)
    many.go_to(1)
    many.start("A").start("B").start("C").go_to(1, "ABC")
    many.go_to(2, "ABC")
    many.go_to(NO_LIMIT)
    assert without_work(many.result("A")) == without_work(alone.result("A"))
    assert re.search("2 of 3 .*size=1 .*steps=8 .*kept the gradient", line_about_workers(many))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"num_iterations": 2, "steps_per_generation": 6},
        exhaustive({"use_adaptive_entropy": True}),
    ],
)
def test_trl_accepts_the_advice_of_a_refusal(training, name, options):
    run = training(name, script=scripts.groups, **options)
    run.start("B", **advised(run.start("A").refusal("A"))).result("B")


@pytest.mark.exhaustive
def test_the_advice_about_trained_weights_works(training, name):
    training(name, script=scripts.with_weight_of_loss_in_model).start("A").result("A")
    first = training(f"{name}-1", script=scripts.phase).start("A")
    head = first.result("A")["update"]
    second = training(f"{name}-2", script=scripts.phase, weights=first.folder / "A").start("A")
    assert np.count_nonzero(second.result("A")["update"]) > len(head)


@pytest.mark.slow
def test_refused_scripts_run_with_several_processes_as_advised(training, tmp_path):
    ranks = training(None, script=scripts.as_rank, store=tmp_path / "store")
    ranks.start("A", rank=0).start("B", rank=1)
    assert ranks.result("A")["update"] == ranks.result("B")["update"]
