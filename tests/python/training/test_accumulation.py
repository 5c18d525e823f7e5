# Tests _trainer/accumulation.py.
"""The check of `.grad` finds a script's code wherever a batch runs it."""

import functools

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

import gradfold.transformers  # noqa: E402


class Model(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).square().mean()}


def clip(weight):
    torch.nn.utils.clip_grad_norm_(weight, 0.01)


def mask(weight):
    if weight.grad is not None:
        weight.grad[:, 0] = 0


def read(weight):
    return None if weight.grad is None else weight.grad.norm()


def wrap(trainer, method, change):
    original = getattr(trainer, method)

    @functools.wraps(original)
    def wrapper(model, *arguments, **options):
        loss = original(model, *arguments, **options)
        change(model.weight)
        return loss

    setattr(trainer, method, wrapper)


@pytest.mark.parametrize(
    "place, change, is_refused",
    [
        ("training_step", clip, True),
        ("training_step", mask, False),
        ("compute_loss", clip, True),
        ("compute_loss", mask, True),  # the plain script masks all batches but the step's last
        ("compute_loss", read, False),
        ("hook", clip, True),
        ("hook", mask, False),
    ],
)
def test_a_change_is_refused_if_it_gives_a_different_sum(
    tmp_path, address, name, monkeypatch, place, change, is_refused
):
    monkeypatch.setenv("GRADFOLD_SERVER", address)
    transformers.set_seed(0)
    arguments = transformers.TrainingArguments(
        str(tmp_path),
        max_steps=2,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=2,
        save_strategy="no",
        report_to=[],
        use_cpu=True,
    )
    rows = [{"inputs": inputs} for inputs in torch.randn(4, 2)]
    trainer = transformers.Trainer(Model(2, 1), arguments, train_dataset=rows)
    if place == "hook":
        trainer.model.weight.register_post_accumulate_grad_hook(change)
    else:
        wrap(trainer, place, change)
    gradfold.transformers.make_elastic(trainer, name)
    if is_refused:
        with pytest.raises(TypeError, match="changes `.grad`"):
            trainer.train()
    else:
        assert trainer.train().global_step == 2
