"""The guide's recipe for an export gives the trained model, or an error."""

import subprocess

import pytest
from harness import BUILD
from pages import pasted

torch = pytest.importorskip("torch")
datasets = pytest.importorskip("datasets")
sentence_transformers = pytest.importorskip("sentence_transformers")

import elastic_trainings  # noqa: E402
import steps_trainings  # noqa: E402
import transformers  # noqa: E402

import gradfold.transformers  # noqa: E402
from gradfold.torch import Steps  # noqa: E402

RECIPE = pasted("docs/backups.md", "named_buffers", "python")
ARGUMENTS = {"max_steps": 3, "per_device_train_batch_size": 4, "learning_rate": 0.01}
ARGUMENTS |= {"report_to": [], "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, address):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADFOLD_SERVER", address)


def export(job):
    subprocess.run([f"{BUILD}/bin/gradfoldctl", "export", job, "fit.safetensors"], check=True)


def after_recipe(model):
    exec(RECIPE, {"model": model})
    return model


def assert_equal(actual, expected):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict(), rtol=0, atol=0)


def language_model(is_tied=True, freezes=True):
    torch.manual_seed(0)
    sizes = {"n_layer": 1, "n_head": 2, "n_embd": 8, "vocab_size": 32}
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**sizes, tie_word_embeddings=is_tied)
    )
    model.transformer.h[0].attn.requires_grad_(not freezes)
    return model


@pytest.mark.slow
@pytest.mark.parametrize("is_tied", [True, False], ids=["tied", "untied"])
def test_a_trainer_with_frozen_parts(name, is_tied):
    model = language_model(is_tied)
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (16, 6))]
    arguments = transformers.TrainingArguments("out", **ARGUMENTS)
    trainer = transformers.Trainer(model, arguments, train_dataset=rows)
    gradfold.transformers.make_elastic(trainer, name)
    trainer.train()
    export(name)
    assert_equal(after_recipe(language_model(is_tied)), model)
    for different in (
        language_model(not is_tied),
        language_model(is_tied, freezes=False),
        language_model(is_tied).transformer,
    ):
        with pytest.raises(ValueError, match="not the job's model"):
            after_recipe(different)


@pytest.mark.slow
def test_steps_with_batch_norm(name):
    model, optimizer = steps_trainings.new_model()
    steps = Steps(model, steps_trainings.table().split(5), 2, {"optimizer": optimizer}, job=name)
    for _ in steps.until(3):
        for rows in steps.batches():
            steps.backward(steps_trainings.loss_of(model, rows))
        optimizer.step()
    export(name)
    assert_equal(after_recipe(steps_trainings.new_model()[0]), model)


def train_sentence_transformer(job, output_dir):
    model = sentence_transformers.SentenceTransformer("base", device="cpu")
    words = elastic_trainings.WORDS
    pairs = datasets.Dataset.from_dict({"anchor": words[:16], "positive": words[16:32]})
    best = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
    best |= {"load_best_model_at_end": True, "greater_is_better": True}
    arguments = sentence_transformers.SentenceTransformerTrainingArguments(
        output_dir, **ARGUMENTS | best
    )
    loss = sentence_transformers.sentence_transformer.losses.MultipleNegativesRankingLoss(model)
    trainer = sentence_transformers.SentenceTransformerTrainer(model, arguments, pairs, pairs, loss)
    gradfold.transformers.make_elastic(trainer, job)
    trainer.train()
    assert model.model_card_data.best_model_step == trainer.state.best_global_step
    return model


@pytest.mark.slow
def test_a_sentence_transformer_and_its_messages(name, caplog):
    sizes = {"vocab_size": 64, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config = transformers.BertConfig(num_attention_heads=1, **sizes)
    transformers.BertModel(config).save_pretrained("base")
    elastic_trainings._tokenizer().save_pretrained("base")
    model = train_sentence_transformer(name, "out")
    train_sentence_transformer(name, "machine-without-checkpoints")
    export(name)
    base = sentence_transformers.SentenceTransformer("base", device="cpu")
    after_recipe(base).save_pretrained("saved")
    assert_equal(sentence_transformers.SentenceTransformer("saved", device="cpu"), model)

    (advice,) = [message for message in caplog.messages if "workers busy" in message]
    assert advice.startswith("gradfold: warning: ")
    assert "No trial could show" in advice and "only with a larger step" not in advice
