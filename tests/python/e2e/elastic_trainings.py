"""Scripts for one GPU with tiny models, and what runs them in test_elastic_trainer.py."""

import copy
import itertools
import os
import random
import sys
import time

import datasets
import peft
import tokenizers
import torch
import transformers
import trl
from transformers.trainer_callback import ExportableState

import gradfold.transformers

WORDS = [f"w{number}" for number in range(60)]
ARGUMENTS = {  # 62 texts make five steps of six batches, and a sixth step of one
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 6,
    "num_train_epochs": 3,
    "learning_rate": 5e-3,
    "warmup_steps": 2,
    "weight_decay": 0.01,
    "max_grad_norm": 0.5,
    "logging_steps": 3,
    "eval_strategy": "steps",
    "eval_steps": 5,
    "save_steps": 5,
    "report_to": [],
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
}


def _tokenizer():
    vocabulary = {word: number for number, word in enumerate(["<pad>", "<eos>", "<unk>", *WORDS])}
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "<unk>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, pad_token="<pad>", eos_token="<eos>", unk_token="<unk>"
    )


def _llama():
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
    tokens = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    config = transformers.LlamaConfig(num_attention_heads=2, **sizes, **tokens)
    return transformers.LlamaForCausalLM(config)


def _texts(count, seed):
    draw = random.Random(seed)
    firsts = [draw.randrange(60) for _ in range(count)]
    return [
        " ".join(WORDS[(first + i) % 60] for i in range(draw.randint(4, 12))) for first in firsts
    ]


def sft(
    directory,
    patience=None,
    flaw=None,
    logs_train_loss=False,
    dropout=0.0,
    is_stream=False,
    **changes,
):
    datasets.disable_progress_bars()
    model, texts = _llama(), _texts(62, 0)
    if flaw == "one other text":
        texts[40] = "w1 w1 w1"
    if flaw == "one other frozen weight":
        model.lm_head.weight.data[5, 7] += 1e-3
    dataset = datasets.Dataset.from_dict({"text": texts})
    lora = peft.LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")
    lora.lora_dropout = dropout
    trainer = trl.SFTTrainer(
        model,
        trl.SFTConfig(directory, **ARGUMENTS | changes),
        train_dataset=dataset.to_iterable_dataset() if is_stream else dataset,
        eval_dataset=datasets.Dataset.from_dict({"text": _texts(8, 1)}),
        processing_class=_tokenizer(),
        peft_config=lora,
        callbacks=[transformers.EarlyStoppingCallback(patience)] if patience else [],
    )
    if logs_train_loss:
        trainer.add_callback(_EvaluateTrainingData(trainer))
    if flaw in FLAWS:
        FLAWS[flaw](trainer)
    return trainer


def _add_counter(trainer):
    calls, compute_loss = itertools.count(1), trainer.compute_loss
    trainer.compute_loss = lambda *args, **kwargs: compute_loss(*args, **kwargs) * next(calls)


def _double_the_loss(trainer):
    compute_loss = trainer.compute_loss

    def doubled(*args, **kwargs):
        result = compute_loss(*args, **kwargs)
        return result if kwargs.get("return_outputs") else 2 * result

    trainer.compute_loss = doubled


def _add_instance_norm(trainer):
    trainer.model.statistics = norm = torch.nn.InstanceNorm1d(16, track_running_stats=True)
    embeddings = trainer.model.get_input_embeddings()
    embeddings.register_forward_hook(lambda _, __, out: norm(out.transpose(1, 2)).transpose(1, 2))


class _Average(transformers.TrainerCallback):
    def __init__(self, model):
        self.weight = next(weight for weight in model.parameters() if weight.requires_grad)
        self.average = self.weight.detach().clone()

    def on_step_end(self, *_, **__):
        self.average.lerp_(self.weight.detach(), 0.1)


class _Gradients(transformers.TrainerCallback):
    def on_pre_optimizer_step(self, *_, model, **__):
        torch.nn.utils.clip_grad_value_(model.parameters(), 1)


class _Rate(transformers.TrainerCallback):
    def on_step_begin(self, *_, optimizer, **__):
        optimizer.param_groups[0]["lr"] = 0.123


class _AtChosenSteps(transformers.TrainerCallback, ExportableState):
    """Asks for an evaluation in step 1, a log in step 7, and the end in step 13."""

    def __init__(self):
        self._begun, self._ended, self._epochs, self._draws, self._saves = [], [], [], [], []

    def state(self):
        return {"args": {}, "attributes": {}}

    def on_step_begin(self, args, state, control, **_):
        self._begun.append(state.global_step + 1)
        control.should_evaluate |= state.global_step == 0

    def on_step_end(self, args, state, control, **_):
        self._ended.append(state.global_step)
        self._epochs.append(state.epoch)
        self._draws.append(torch.rand(()).item())
        self._saves += [state.global_step] * control.should_save
        control.should_log = state.global_step == 7
        control.should_training_stop |= state.global_step == 13

    def on_train_end(self, args, state, control, **_):
        assert self._begun == self._ended == list(range(1, state.global_step + 1))
        assert len(set(self._epochs)) == len(set(self._draws)) == state.global_step
        assert self._saves == [6, 10, 16], "each request of save_steps=5 must be seen once"


class _ReturnsCopy(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        return copy.copy(control)


class _SavesAndLogs(transformers.TrainerCallback):
    """Its request is followed by an event of its own."""

    def __init__(self, trainer):
        self._trainer = trainer

    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step == 7
        self._trainer.log({"own": 1})


class _AsksForSave(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save |= state.global_step == 7


def _copy_control_before_a_request(trainer):
    trainer.add_callback(_ReturnsCopy())
    trainer.add_callback(_AsksForSave())


class _EvaluateTrainingData(transformers.TrainerCallback):
    def __init__(self, trainer):
        self._trainer = trainer

    def on_evaluate(self, args, state, control, metrics, **_):
        if "eval_loss" in metrics:
            self._trainer.evaluate(self._trainer.eval_dataset, metric_key_prefix="train")


def _add_foreign_weight(trainer):
    weights = [weight for weight in trainer.model.parameters() if weight.requires_grad]
    trainer.optimizer = torch.optim.SGD([*weights, torch.nn.Parameter(torch.ones(3))], 0.1)


def _train_only_some(trainer):
    weights = [weight for weight in trainer.model.parameters() if weight.requires_grad]
    trainer.optimizer = torch.optim.AdamW(weights[:6], 5e-3)


def _drop_some_labels(trainer):
    collate = trainer.data_collator

    def without_labels(rows):
        batch = collate(rows)
        if batch["input_ids"][0, 0] % 4 == 0:
            batch["labels"].fill_(-100)
        return batch

    trainer.data_collator = without_labels


FLAWS = {
    "weights outside of the optimizer": _train_only_some,
    "batches without labels": _drop_some_labels,
    "a counter": _add_counter,
    "a different loss": _double_the_loss,
    "InstanceNorm": _add_instance_norm,
    "a moving average": lambda trainer: trainer.add_callback(_Average(trainer.model)),
    "a weight of the loss": _add_foreign_weight,
    "a callback for gradients": lambda trainer: trainer.add_callback(_Gradients()),
    "a callback for chosen steps": lambda trainer: trainer.add_callback(_AtChosenSteps()),
    "a request before an event": lambda trainer: trainer.add_callback(_SavesAndLogs(trainer)),
    "a request after a copy": _copy_control_before_a_request,
    "a callback for the rate": lambda trainer: trainer.add_callback(_Rate()),
}


class _Pace(transformers.TrainerCallback):
    """Tells the test of each step, and waits at the limit that the test has set."""

    def __init__(self, step, limit, leaves_at):
        self._step, self._limit, self._leaves_at = step, limit, leaves_at

    def on_step_end(self, args, state, control, **_):
        self._step.value = state.global_step
        control.should_training_stop |= state.global_step == self._leaves_at
        while state.global_step >= self._limit.value:
            time.sleep(0.01)


def work(path, address, job, step, limit, options):
    """Writes path.log and path.pt. Without a job, it is the plain script."""
    with open(f"{path}.log", "w", encoding="utf-8") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
        os.dup2(log.fileno(), sys.stdout.fileno())
    os.environ |= {
        "GRADFOLD_SERVER": address,
        "WANDB_MODE": "offline",
        "WANDB_DIR": str(path.parent),
    }
    os.environ |= options.pop("variables", {})
    elastic_options, resumes = options.pop("elastic", {}), options.pop("resumes", None)
    torch.set_num_threads(1)
    pace = _Pace(step, limit, options.pop("leaves_at", None))
    batch_seconds = options.pop("batch_seconds", 0.02)
    trainer = options.pop("script", sft)(options.pop("directory", str(path)), **options)
    trainer.add_callback(pace)
    weights = [weight for weight in trainer.model.parameters() if weight.requires_grad]
    first, computed = torch.nn.utils.parameters_to_vector(weights).detach(), []
    if job:
        trainer.model.register_forward_pre_hook(
            lambda model, _: computed.append(time.sleep(batch_seconds)) if model.training else None
        )
        gradfold.transformers.make_elastic(trainer, job, **elastic_options)
    output = trainer.train(resumes)
    trainer.save_model()
    result = {
        "update": (torch.nn.utils.parameters_to_vector(weights).detach() - first).tolist(),
        "log": [
            {key: value for key, value in line.items() if "time" not in key and "second" not in key}
            for line in trainer.state.log_history
        ],
        "output": [output.global_step, output.training_loss],
        "buffers": {name: value.tolist() for name, value in trainer.model.named_buffers()},
        "computed": len(computed),
    }
    torch.save(result, f"{path}.pt")
