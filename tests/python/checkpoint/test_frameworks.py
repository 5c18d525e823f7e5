"""The lines for Trainer, Accelerate and Lightning under `gradfold run`.

The oracle is the same program with gloo, without a failure. Sums of two ranks have equal bits."""

import importlib.util
import os
import re
import signal
import time

import pytest

torch = pytest.importorskip("torch")

from machines import Failure, die, weights_of  # noqa: E402
from network import SECONDS, Network  # noqa: E402
from resumed import Model, samples, with_accelerate, with_lightning, with_trainer  # noqa: E402
from server import wait_until  # noqa: E402
from starts import assert_same, start  # noqa: E402

pytestmark = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, ("transformers", "pytorch_lightning"))),
    reason="needs the libraries of gradfold[dev]",
)


def train(again, tool, every=None, dies=None, stops=None, **options):
    def fail(batches):
        if batches == dies and not again:
            die()
        if stops and batches == stops + 3 * int(os.environ["RANK"]):
            os.kill(os.getpid(), signal.SIGTERM)

    model = Model(fail)
    return tool(model, every, **options), weights_of(model)


@pytest.mark.slow
@pytest.mark.parametrize("tool", [with_trainer, with_accelerate, with_lightning])
def test_a_resumed_run_is_bitwise_identical(address, name, tool):
    right = start(address, None, 2, train, tool=tool)
    for every, dies in (2, 4), (3, 9), (4, 12):  # in the first epoch, between two, in a later one
        found = start(address, f"{name}-{every}", 2, train, tool=tool, every=every, dies=dies)
        assert_same(found, right)
        assert re.findall(r"gradfold: job .* (resumed from step \d+)", found.said) == [
            f"resumed from step {every}"
        ]
    ended = start(address, f"{name}-{every}", 2, train, tool=tool)
    assert_same(ended, right)
    assert "resumed from step 8" in ended.said


@pytest.mark.slow
def test_the_checkpoint_replaces_a_later_one_of_the_trainer(address, name):
    found = start(
        address, name, 2, train, tool=with_trainer, every=5, dies=12, own_checkpoints=True
    )
    assert_same(found, start(address, None, 2, train, tool=with_trainer))
    assert "resumed from step 5" in found.said


def test_lightning_saves_a_checkpoint_when_its_ranks_get_sigterm_in_different_steps(address, name):
    with pytest.raises(Failure, match="SystemExit: 143"):
        start(address, name, 2, train, tool=with_lightning, every=100, stops=6)
    found = start(address, name, 2, train, tool=with_lightning)
    assert_same(found, start(address, None, 2, train, tool=with_lightning))
    assert "resumed from step 4" in found.said


def with_a_limit(again, max_steps, stops):
    import accelerate

    import gradfold.accelerate

    accelerator = accelerate.Accelerator(cpu=True)
    loader = accelerator.prepare(torch.utils.data.DataLoader(range(20), 2))
    batches = gradfold.accelerate.resume(accelerator, loader, max_steps=max_steps, every=2)
    return len(list(zip(range(stops), batches)))


def test_accelerate_makes_no_step_if_the_checkpoint_lies_beyond_its_last_one(address, name):
    assert start(address, name, 1, with_a_limit, max_steps=6, stops=5).results == [5]
    assert start(address, name, 2, with_a_limit, max_steps=3, stops=5).results == [0, 0]


def forgetful_loop(again, stops):
    import accelerate

    import gradfold.accelerate

    accelerator = accelerate.Accelerator(cpu=True)
    accelerator.register_save_state_pre_hook(lambda *_: None)
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 9)
    *_, loader = accelerator.prepare(optimizer, schedule, torch.utils.data.DataLoader(range(20)))
    count = 0
    for _ in gradfold.accelerate.resume(accelerator, loader, every=2):
        optimizer.step()
        count += 1
        if count == stops:
            break


def test_accelerate_warns_of_what_its_checkpoint_lacks(address, name):
    assert "does not run the hooks" in start(address, name, 2, forgetful_loop, stops=4).said
    said = start(address, name, 1, forgetful_loop, stops=1).said
    assert "one step for each rank" in said and "had changed: count = 2" in said


def in_a_shared_folder(again):
    import transformers

    class SlowDisk(transformers.Trainer):
        def save_model(self, *arguments, **keywords):
            super().save_model(*arguments, **keywords)
            if self.args.process_index == 1:
                time.sleep(0.2)

    args = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=6,
        learning_rate=0.05,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
        save_total_limit=1,
        load_best_model_at_end=True,
        disable_tqdm=True,
    )
    model = Model(lambda _: None)
    opposite = [{**one, "labels": -9 * one["labels"]} for one in samples()]  # its loss grows
    SlowDisk(model, args, train_dataset=samples(), eval_dataset=opposite).train()
    torch.distributed.barrier()
    return weights_of(model), os.listdir("out")


@pytest.mark.slow
def test_machines_with_a_shared_directory_end_with_the_best_model(address, name):
    found = start(address, name, 2, in_a_shared_folder)
    assert_same(found, start(address, None, 2, in_a_shared_folder))
    assert found.results[1][1] == ["checkpoint-2"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("tool", ["fsdp2", "trainer", "accelerate", "lightning"])
def test_a_killed_worker_and_a_lost_machine_change_no_bit(tmp_path, tool):
    program = f"""
import held, resumed
resumed.with_{tool}(model := resumed.Model(held.before), every=2)
held.result(model.parameters())
"""
    with Network(tmp_path, machines=3) as network:
        first, second, third = network.machines
        network.run("undisturbed", program)
        network.finish()
        right = network.results()

        def machine_0_is_lost():
            first.vanish()
            second.wait_for("waiting for host0")
            first.start()

        network.hold(5, 7)  # batches of one process
        network.run("disturbed", program)
        for starts, batch, disturb in (1, 5, second.kill_worker), (2, 7, machine_0_is_lost):
            network.wait_until_held(batch)
            disturb()
            wait_until(lambda known=starts: len(third.starts()) > known, "a start", SECONDS)
            network.release(batch)
        network.finish()
        assert network.results() == right and len(right) == 3
        steps = re.findall(r"job .* resumed from step (\d+)", third.output())
        assert steps == (["4", "10"] if tool == "fsdp2" else ["2", "6"])
