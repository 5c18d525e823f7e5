"""Scripts with tiny models for test_elastic_trainer_batches.py."""

import os

import datasets
import elastic_trainings
import torch
import transformers
import trl
from elastic_trainings import WORDS, _llama, _tokenizer

ARGUMENTS = {
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 4,
    "max_steps": 2,
    "optim": "sgd",  # without clipping, it shows a wrong scale of the gradient
    "max_grad_norm": 0,
    "learning_rate": 0.05,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": [],
    "disable_tqdm": True,
    "use_cpu": True,
    "bf16": False,
    "gradient_checkpointing": False,
}


class _Norms(torch.nn.Module):
    def __init__(self, flaw):
        super().__init__()
        self.flaw, self.linear = flaw, torch.nn.Linear(3, 3)
        self.twice, self.sometimes, self.never, self.frozen = (
            torch.nn.BatchNorm1d(3) for _ in range(4)
        )
        self.cumulative = torch.nn.BatchNorm1d(3, momentum=None)
        self.untracked = torch.nn.BatchNorm1d(3, track_running_stats=False)

    def forward(self, inputs, labels):
        values = self.frozen.eval()(self.linear(inputs.to(self.linear.weight.dtype)))
        self.twice.momentum = 0.3
        values = values + self.twice(values)
        if self.flaw == "two momenta":
            self.twice.momentum = 0.0
        if self.flaw == "reads its statistics":
            values = values + self.twice.running_mean.clone()
        values = values + self.twice(values) + self.untracked(values)
        for _ in range(int(labels[0])):
            values = values + self.sometimes(values) + self.cumulative(values)
        return {"loss": values.float().square().mean() / 50}


def norms(directory, flaw=None, dtype=torch.float32, **changes):
    """An epoch has two steps of four batches, and one of two."""
    torch.manual_seed(0)
    rows = [{"inputs": torch.randn(3) + 1, "labels": number % 3} for number in range(40)]
    arguments = transformers.TrainingArguments(directory, **ARGUMENTS | changes)
    return transformers.Trainer(
        _Norms(flaw).to(dtype), arguments, train_dataset=rows, eval_dataset=rows
    )


def text_model(directory, is_classifier=False, dropout=0.0, **changes):
    model = _llama()
    model.model.layers[0].self_attn.attention_dropout = dropout
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(3, 60, (32, 6))]
    if is_classifier:
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
        rates = {"hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
        config = transformers.BertConfig(vocab_size=64, num_hidden_layers=1, **sizes, **rates)
        model = transformers.BertForSequenceClassification(config)
        rows = [row | {"labels": int(row["labels"][0] % 2)} for row in rows]
    arguments = transformers.TrainingArguments(directory, **ARGUMENTS | changes)
    return transformers.Trainer(model, arguments, train_dataset=rows)


def _generate(input_ids, **_):
    """Draws no random numbers, so the plain script has the same completions, of unequal lengths."""
    completions = torch.zeros(len(input_ids), 6, dtype=torch.long)
    for row, prompt in enumerate(input_ids[:, -1].tolist()):
        length = 1 + prompt % 4 + row % 2
        completions[row, :length] = 3 + (prompt + 7 * (row % 4) + torch.arange(length)) % 60
        completions[row, length] = 1
    return torch.cat([input_ids, completions], dim=1)


def _reward(completion_ids, **_):
    return [float(sum(ids) % 11) for ids in completion_ids]


def groups(directory, method="GRPO", **changes):
    model = _llama()
    model.generate = _generate
    shape = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 8, "beta": 0.0}
    arguments = getattr(trl, f"{method}Config")(
        directory, num_generations=4, max_completion_length=6, **ARGUMENTS | shape | changes
    )
    prompts = datasets.Dataset.from_dict({"prompt": WORDS[:12]})
    return getattr(trl, f"{method}Trainer")(
        model, _reward, arguments, prompts, processing_class=_tokenizer()
    )


def with_weight_of_loss_in_model(directory):
    trainer = elastic_trainings.sft(directory, flaw="a weight of the loss", max_steps=1)
    trainer.model.loss_weight = trainer.optimizer.param_groups[0]["params"][-1]
    return trainer


def phase(directory, weights=None):
    """The first phase trains the head. The second one loads its result, and trains all weights."""
    trainer = text_model(directory)
    if weights:
        trainer.model.load_state_dict(type(trainer.model).from_pretrained(weights).state_dict())
    else:
        trainer.model.model.requires_grad_(False)
    return trainer


def as_rank(directory, rank, store):
    """One of two processes as under torchrun, with flaws for which elastic workers are refused."""
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "OMP_NUM_THREADS": "1"}
    os.environ |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
    trainer = text_model(directory)
    assert trainer.args.world_size == 2
    for flaw in ("a counter", "InstanceNorm", "a moving average"):
        elastic_trainings.FLAWS[flaw](trainer)
    return trainer
