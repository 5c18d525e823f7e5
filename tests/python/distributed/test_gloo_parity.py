"""Ordinary DDP programs, with and without libraries, end with the same weights as with gloo.

Two ranks train twice: with gloo, and with gradfold under the name "gloo". A sum of two numbers is
rounded once by both, so all bits must be equal.
"""

import functools
import importlib.util
import os

import pytest
import ranks
from ranks import dist, torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def batch(step, rank):
    return torch.randn(6, 8, generator=torch.Generator().manual_seed(2 * step + rank))


def network():
    return nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 8))


def error(model, x):
    return (model(x) - x.flip(1)).square().mean()


def descend(opt, loss):
    opt.zero_grad()
    loss.backward()
    opt.step()


def gathered_negatives(rank):
    from torch.distributed.nn.functional import all_gather

    model = DistributedDataParallel(network())
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(5):
        x = batch(step, rank)
        left, right = model(torch.cat([x, x + 0.1 * batch(50 + step, rank)])).chunk(2)
        descend(
            opt,
            nn.functional.cross_entropy(
                left @ torch.cat(all_gather(right)).T, torch.arange(6) + 6 * rank
            ),
        )
    return model


def mean_of_a_metric(rank):
    model = DistributedDataParallel(network())
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(opt, patience=0)
    for step in range(8):
        descend(opt, loss := error(model, batch(step, rank)))
        dist.all_reduce(total := loss.detach())
        plateau.step(total.item() / 2)
    assert opt.param_groups[0]["lr"] < 0.1
    return model


def uneven_data(rank):
    model = DistributedDataParallel(network(), find_unused_parameters=True)
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    with model.join():
        for step in range(3 + 2 * rank):
            descend(opt, error(model, batch(step, rank)))
    return model


def sparse_embedding(rank):
    model = DistributedDataParallel(nn.Embedding(40, 3, sparse=True))
    opt = torch.optim.SparseAdam(model.parameters(), lr=0.1)
    for step in range(5):
        descend(opt, (model(batch(step, rank)[0].argsort()[:4] * (step + 1)) - 1).square().mean())
    return model


def private_training(rank):
    import opacus

    model = opacus.GradSampleModule(
        opacus.distributed.DifferentiallyPrivateDistributedDataParallel(network())
    )
    opt = opacus.optimizers.DistributedDPOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1),
        noise_multiplier=0.3,
        max_grad_norm=0.5,
        expected_batch_size=6,
    )
    for step in range(5):
        descend(opt, error(model, batch(step, rank)))
    return model


def early_stopping(rank):
    import pytorch_lightning as lightning
    from lightning_fabric.plugins.environments import TorchElasticEnvironment

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = network()

        def training_step(self, x):
            return error(self.network, x)

        def validation_step(self, x):
            self.log("loss", error(self.network, x) + rank, sync_dist=True, batch_size=len(x))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.3)

    model = Module()
    data = torch.utils.data.DataLoader([batch(step, 0) for step in range(6)], batch_size=None)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=2,
        devices=1,
        max_epochs=30,
        logger=False,
        plugins=[TorchElasticEnvironment()],
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[lightning.callbacks.EarlyStopping("loss", stopping_threshold=0.9, patience=30)],
    )
    trainer.fit(model, data, data)
    assert 1 < trainer.current_epoch < 30
    return model


def image_model(rank):
    import timm.optim
    import timm.utils

    model = DistributedDataParallel(timm.create_model("test_resnet", num_classes=3))
    opt = timm.optim.create_optimizer_v2(model, "lamb", lr=0.01)
    for step in range(3):
        descend(opt, model(batch(step, rank).view(4, 3, 2, 2).repeat(1, 1, 16, 16)).square().mean())
        timm.utils.distribute_bn(model, 2, reduce=True)
    return model


WORDS = ["<pad>", "<eos>", *"abcdefghijklmnop"]


def language_model(kind, config):
    """Returns a folder with a tiny model and its tokenizer."""
    import tokenizers
    import transformers

    folder = f"{os.environ['FOLDER']}/{kind}"
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel(dict(map(reversed, enumerate(WORDS))), "<pad>")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    if dist.get_rank() == 0:
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=words, pad_token="<pad>", eos_token="<eos>"
        ).save_pretrained(folder)
    getattr(transformers, kind)(
        getattr(transformers, config)(
            vocab_size=len(WORDS),
            hidden_size=8,
            intermediate_size=8,
            num_hidden_layers=1,
            num_attention_heads=2,
            pad_token_id=0,
            eos_token_id=1,
        )
    ).save_pretrained(folder)
    dist.barrier()  # only rank 0 writes
    return folder


def arguments():
    return dict(
        output_dir=f"{os.environ['FOLDER']}/out",
        use_cpu=True,
        bf16=False,
        optim="sgd",
        learning_rate=0.1,
        max_steps=3,
        per_device_train_batch_size=4,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
    )


def grpo(_):
    """The answers have different lengths, and the loss counts the tokens of all ranks."""
    import datasets
    import trl

    def reward(completions, **_):
        return [float(text.count("a") + len(text) / 10) for text in completions]

    trainer = trl.GRPOTrainer(
        language_model("LlamaForCausalLM", "LlamaConfig"),
        reward,
        trl.GRPOConfig(num_generations=2, max_completion_length=20, **arguments()),
        datasets.Dataset.from_dict({"prompt": WORDS[2:]}),
    )
    trainer.train()
    return trainer.model


def cached_loss(_):
    """This loss makes several backward passes inside of one."""
    import datasets
    import sentence_transformers as library
    from sentence_transformers.sentence_transformer import losses

    model = library.SentenceTransformer(language_model("BertModel", "BertConfig"), device="cpu")
    pairs = {"anchor": WORDS[2:] * 2, "positive": [f"{word} {word}" for word in WORDS[2:]] * 2}
    library.SentenceTransformerTrainer(
        model,
        library.SentenceTransformerTrainingArguments(**arguments()),
        train_dataset=datasets.Dataset.from_dict(pairs),
        loss=losses.CachedMultipleNegativesRankingLoss(model, mini_batch_size=2),
    ).train()
    return model


def twice(programs, rank):
    results = {}
    for backend in ("gloo", "gradfold"):
        ranks.join(backend, backend)
        assert dist.group.WORLD._get_backend(torch.device("cpu")).name() == backend
        for program in programs:
            torch.manual_seed(0)
            state = program(rank).state_dict()
            results.setdefault(program.__name__, []).append([x.tolist() for x in state.values()])
        dist.destroy_process_group()
    return results


def check(server, name, *programs):
    first, second = ranks.run(
        functools.partial(twice, programs),
        [1, 1],
        server.where,
        name,
        backend=None,
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT="1",
    )
    for program, (with_gloo, with_gradfold) in first.items():
        assert with_gradfold == with_gloo and second[program] == [with_gloo] * 2, program


@pytest.mark.slow
def test_scripts_without_libraries(far, name):
    check(far, name, gathered_negatives, mean_of_a_metric, uneven_data, sparse_embedding)


@pytest.mark.slow
@pytest.mark.parametrize(
    "libraries, programs",
    [
        ("opacus pytorch_lightning timm", [private_training, early_stopping, image_model]),
        pytest.param(
            "trl sentence_transformers", [grpo, cached_loss], marks=pytest.mark.exhaustive
        ),
    ],
    ids=["vision and privacy", "language"],
)
def test_scripts_with_libraries(far, name, libraries, programs):
    if not all(map(importlib.util.find_spec, libraries.split())):
        pytest.skip(f"needs {libraries}")
    check(far, name, *programs)
