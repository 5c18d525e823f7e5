# Tests outer_steps.py, _trainer/comparison.py, microbatches.py.
"""Micro-batches of several batches, and local steps, for an unchanged Trainer."""
# ruff: noqa: F811

import json
import math
import os
import signal

import pytest
from test_elastic_trainer import EARLY, NO_LIMIT, training, without_work  # noqa: F401
from test_elastic_trainer_batches import after_join_and_kill, distance, exhaustive, plain_and_alone

import gradfold

torch = pytest.importorskip("torch")
scripts = pytest.importorskip("elastic_batch_trainings")
elastic_trainings = pytest.importorskip("elastic_trainings")

# An epoch has outer steps of 4 and 2 steps, and its last step has only one batch.
OUTER_STEPS = {"local_steps": 4, "microbatches": 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, count",
    [
        ({"elastic": {"microbatches": 4}}, 4),
        ({"script": scripts.groups, "max_steps": 3, "elastic": {"microbatches": 3}}, 3),
        exhaustive({"script": scripts.groups, "max_steps": 3, "elastic": {"microbatches": 1}}, 1),
        exhaustive({"script": scripts.norms, "max_steps": 6, "elastic": {"microbatches": 2}}, 2),
        exhaustive({"per_device_train_batch_size": 1, "gradient_accumulation_steps": 23}, 12),
    ],
    ids=["uneven", "GRPO", "GRPO in one", "BatchNorm", "default"],
)
def test_micro_batches_of_several_batches_keep_the_update(training, running, name, options, count):
    plain, alone = plain_and_alone(training, name, **options)
    assert distance(alone["update"], plain["update"]) < 1e-3
    for key in ("loss", "num_tokens"):
        expected = [line.get(key) for line in plain["log"]]
        assert [line.get(key) for line in alone["log"]] == pytest.approx(expected, abs=1e-4)
    for key, expected in plain["buffers"].items():
        assert torch.allclose(torch.tensor(alone["buffers"][key]), torch.tensor(expected), 1e-3)
    assert json.loads(running.http(f"/v1/jobs/{name}-alone"))["microbatches"] == count
    if options.get("elastic") == {"microbatches": 4}:
        assert without_work(after_join_and_kill(training(name, **options))) == without_work(alone)


def steps_with(key, result):
    return [line["step"] for line in result["log"] if key in line]


@pytest.mark.slow
def test_local_steps_keep_the_data_and_the_schedule_and_delay_the_callbacks(training, client, name):
    plain, alone = plain_and_alone(training, name, elastic=OUTER_STEPS)
    assert gradfold.read_checkpoint(client, f"{name}-alone").step == 6
    assert alone["output"][0] == plain["output"][0] == 18
    assert steps_with("loss", plain) == [3, 6, 9, 12, 15, 18]
    assert steps_with("loss", alone) == [4, 6, 10, 12, 16, 18]
    assert steps_with("eval_loss", alone) == [6, 10, 16, 18]
    for step in 6, 12, 18:
        (line, *_), (expected, *_) = (
            [line for line in result["log"] if line["step"] == step] for result in (alone, plain)
        )
        for key in ("learning_rate", "epoch", "num_tokens"):
            assert line[key] == pytest.approx(expected[key]), key
        assert line["loss"] == pytest.approx(expected["loss"], rel=0.05)
        assert line["grad_norm"] > 0
    updates = [torch.tensor(result["update"]) for result in (alone, plain)]
    assert torch.cosine_similarity(*updates, dim=0) > 0.7


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"dropout": 0.2, "bf16": True, "flaw": "weights outside of the optimizer"}
        | {"max_grad_norm": 0.01},
        exhaustive({"is_stream": True, "max_steps": 18}),
        exhaustive(EARLY | {"patience": 4}),
    ],
    ids=["dropout, bfloat16, clipping", "stream", "early stopping"],
)
def test_local_steps_have_the_same_bits_after_any_faults(training, tmp_path, name, options):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/mark").touch()
    variables = {"GRADFOLD_ROUNDING": "fine", "GRADFOLD_CHECKPOINT_DIR": str(tmp_path / "folder")}
    options = options | {"elastic": OUTER_STEPS, "variables": variables}
    alone, many = training(f"{name}-alone", **options).start("A"), training(name, **options)
    many.go_to(4)
    many.start("A").go_to(4, "A")
    many.start("B").start("C").go_to(6, "ABC")
    many.go_to(12)
    many.processes["A"].kill()
    os.kill(many.processes["B"].pid, signal.SIGSTOP)
    many.go_to(12, "C")
    os.kill(many.processes["B"].pid, signal.SIGCONT)
    many.go_to(NO_LIMIT)
    for worker in "BC":
        assert without_work(many.result(worker)) == without_work(alone.result("A"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, text",
    [
        ({"optim": "adafactor"}, "transformers.optimization.Adafactor. Use torch.optim.Adam"),
        ({"max_steps": 11}, "11 steps are fewer than 3 outer steps of 4"),
        ({"gradient_accumulation_steps": 4}, "3 replicas cannot have equal shares"),
        ({"flaw": "a callback for gradients"}, "_Gradients.on_pre_optimizer_step()"),
        ({"flaw": "a callback for the rate"}, "sets the learning rate in on_step_begin()"),
        ({"script": scripts.norms}, "BatchNorm"),
        ({"script": scripts.groups}, "GRPO"),
        exhaustive({"lr_scheduler_type": "reduce_lr_on_plateau"}, "follows a metric"),
        exhaustive({"variables": {"GRADFOLD_NON_FINITE": "propagate"}}, "a NaN would reach"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_what_local_steps_cannot_serve_is_refused(training, name, options, text):
    assert text in training(name, elastic=OUTER_STEPS, **options).start("A").refusal("A")


@pytest.mark.slow
def test_requests_of_callbacks_take_effect_at_the_end_of_their_outer_step(training, name):
    options = {"flaw": "a callback for chosen steps", "logging_steps": 100, "eval_steps": 100}
    options |= {"save_strategy": "steps", "save_steps": 5}
    alone = training(name, elastic=OUTER_STEPS, **options).start("A")
    result = alone.result("A")
    assert steps_with("eval_loss", result) == [4]
    assert steps_with("loss", result) == [10]
    assert result["output"][0] == 16
    log = (alone.folder / "A.log").read_text("utf-8")
    assert log.count("fewer than 8 outer steps of 4 local steps") == 1


@pytest.mark.slow
@pytest.mark.parametrize("flaw", ["a request before an event", "a request after a copy"])
def test_no_callback_erases_a_request_that_waits(training, name, flaw):
    options = {"flaw": flaw, "max_steps": 12, "save_strategy": "no"}
    alone = training(name, elastic=OUTER_STEPS, **options).start("A")
    alone.result("A")
    assert [path.name for path in (alone.folder / "A").glob("checkpoint-*")] == ["checkpoint-10"]


@pytest.mark.slow
def test_a_new_job_from_the_last_checkpoint_makes_no_further_step(training, name):
    first = training(name, max_steps=13, elastic=OUTER_STEPS).start("A")
    first.result("A")
    options = {"max_steps": 13, "elastic": OUTER_STEPS, "directory": str(first.folder / "A")}
    assert training(f"{name}-2", resumes=True, **options).start("A").result("A")["output"][0] == 13


@pytest.mark.slow
def test_shares_without_labels_do_not_lower_the_logged_loss(training, name):
    options = {"flaw": "batches without labels", "max_steps": 12, "learning_rate": 1e-5}
    alone = (
        training(name, elastic=OUTER_STEPS | {"microbatches": 6}, **options).start("A").result("A")
    )
    untrained_loss = math.log(64)  # of a model with 64 tokens
    assert alone["output"][1] == pytest.approx(untrained_loss, rel=0.01)


@pytest.mark.slow
def test_a_worker_with_different_local_steps_is_refused(training, name):
    many = training(name)
    many.start("A", elastic=OUTER_STEPS).result("A")
    assert "local_steps=4" in many.start("B", elastic=OUTER_STEPS | {"local_steps": 8}).refusal("B")


@pytest.mark.slow
def test_the_checks_compute_four_batches_and_no_replica(training, name):
    alone = training(name, elastic=OUTER_STEPS).start("A").result("A")
    assert alone["computed"] == 3 * 31 + 4  # three epochs of 31 batches


@pytest.mark.slow
@pytest.mark.parametrize("flaw", [exhaustive(None), "a different loss"])
def test_a_worker_that_computes_something_else_is_warned(training, name, flaw):
    many = training(name, elastic=OUTER_STEPS, dropout=0.2)
    many.go_to(4)
    many.start("A").go_to(4, "A")
    many.start("B", flaw=flaw).go_to(6, "AB")
    for step in 10, 12, 16:
        many.go_to(step, "AB")
    many.go_to(NO_LIMIT)
    assert [many.status(worker) for worker in "AB"] == [0, 0]
    logs = many.log("A") + many.log("B")
    assert ("does not compute what the job has computed" in logs) == bool(flaw)
