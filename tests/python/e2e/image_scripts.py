"""Scripts with floating-point inputs, for test_trainer_own_batches.py. Each takes a team.Me."""

import functools
import os

import peft
import torch
import transformers

STEPS, ROWS, ACCUMULATION = 7, 45, 5  # an epoch has 23 batches, and ends with a short step


def _llava(kind=transformers.LlavaForConditionalGeneration):
    """Divides its loss by the labels of the whole step."""
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    sizes["num_attention_heads"] = 2
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=4, patch_size=4, **sizes),
        text_config=transformers.LlamaConfig(vocab_size=32, use_cache=False, **sizes),
        vision_feature_layer=-1,
        image_token_index=0,
        image_seq_length=1,
    )
    return kind(config)


def _captioned_images():
    """The rows have different numbers of labels."""
    tokens = torch.randint(1, 32, (ROWS, 8))
    labels = tokens.masked_fill((tokens < 14) & (torch.arange(8) < 7), -100)
    tokens[:, 0] = 0
    names = "input_ids", "labels", "pixel_values"
    return [dict(zip(names, row)) for row in zip(tokens, labels, torch.randn(ROWS, 3, 4, 4))]


class _Classifier(torch.nn.Module):
    """Accepts the number of labels, and uses it only once `is_counting` is set."""

    def __init__(self):
        super().__init__()
        self.norm, self.head = torch.nn.BatchNorm2d(3), torch.nn.Linear(48, 32)
        self.is_counting = False

    def forward(self, pixel_values, labels, input_ids, **kwargs):
        logits = self.head(self.norm(pixel_values).flatten(1))
        loss = torch.nn.functional.cross_entropy(logits, labels[:, -1])
        if self.is_counting and kwargs["num_items_in_batch"] > 0:
            loss = loss + logits.square().sum() / kwargs["num_items_in_batch"]
        return {"loss": loss}


class _CountFromStep3(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        model.is_counting = state.global_step >= 3


def _count_from_step_3(trainer):
    trainer.add_callback(_CountFromStep3())


def _growing_term(step, outputs):
    return 0.05 * min(step, 2) * outputs.logits.logsumexp(-1).square().mean()


class _WithOwnTerm(transformers.Trainer):
    @functools.wraps(transformers.Trainer.compute_loss)
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
        return loss + _growing_term(self.state.global_step, outputs)


def _add_term_in_hook(trainer):
    def add_term(_, __, outputs):
        outputs["loss"] = outputs.loss + _growing_term(trainer.state.global_step, outputs)

    trainer.model.register_forward_hook(add_term)


class _WithOwnLossFunction(transformers.LlavaForConditionalGeneration):
    weight_of_term = 0.0

    def loss_function(self, logits, **kwargs):
        term = self.weight_of_term * logits.logsumexp(-1).square().mean()
        return super().loss_function(logits=logits, **kwargs) + term


class _RaiseWeightOfTerm(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        model.weight_of_term = 0.05 * min(state.global_step, 2)


def _lora():
    return peft.get_peft_model(_llava(), peft.LoraConfig(r=2, target_modules=["v_proj"]))


def _compiled_classifier():
    model = _Classifier()
    model.compile(backend="eager")
    return model


# What differs from a Trainer of Llava, and whether a worker can do with its own batches
SCRIPTS = {
    "a loss of transformers": ({}, True),
    "LoRA with loader processes": ({"model": _lora, "dataloader_num_workers": 2}, True),
    "fewer micro-batches": ({"microbatches": "2"}, True),
    "float16": ({"scaler": True}, True),
    "a classifier that ignores the count": ({"model": _Classifier}, True),
    "a compiled classifier": ({"model": _compiled_classifier}, True),
    "a classifier that uses the count later": (
        {"model": _Classifier, "change": _count_from_step_3},
        False,
    ),
    "a compiled classifier that uses it later": (
        {"model": _compiled_classifier, "change": _count_from_step_3},
        False,
    ),
    "a term that grows from zero": ({"kind": _WithOwnTerm}, False),
    "such a term in a hook": ({"change": _add_term_in_hook}, False),
    "such a term in a subclass of the model": (
        {
            "model": lambda: _llava(_WithOwnLossFunction),
            "change": lambda trainer: trainer.add_callback(_RaiseWeightOfTerm()),
        },
        False,
    ),
}


def train(me, name):
    options = dict(SCRIPTS[name][0])
    os.environ["GRADFOLD_MICROBATCHES"] = options.pop("microbatches", "")
    has_begun = False

    def collate(rows):
        me.count("loaded" if has_begun else "loaded-at-start")
        return transformers.default_data_collator(rows)

    class NotesBegin(transformers.TrainerCallback):
        def on_epoch_begin(self, *_, **__):
            nonlocal has_begun
            has_begun = True

    def count_batch(module, _):
        if has_begun:
            me.count("computed")

    torch.manual_seed(0)
    model, rows = options.pop("model", _llava)(), _captioned_images()
    kind, change = options.pop("kind", transformers.Trainer), options.pop("change", None)
    has_scaler = options.pop("scaler", False)
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATION,
        optim="sgd",
        learning_rate=0.3,
        logging_steps=2,
        include_num_input_tokens_seen="all",
        remove_unused_columns=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
        **options,
    )
    trainer = kind(model, arguments, collate, rows, callbacks=[NotesBegin()])
    if has_scaler:  # Accelerate allows fp16=True only with a GPU
        vars(trainer.accelerator).update(scaler=torch.amp.GradScaler("cpu"), native_amp=True)
        vars(trainer.accelerator.state).update(_mixed_precision="fp16")
    if change:
        change(trainer)
    if "compiled" not in name:
        model.register_forward_pre_hook(count_batch)
    return me.train(trainer)
