#!/usr/bin/env python3
"""A recommender with tables of raw ids and a dense tower. It suggests keywords for a dictionary.

    gradfoldd &
    torchrun --standalone --nproc-per-node 2 --max-restarts 9 client/examples/recommender.py
    gradfoldctl export recommender model.safetensors
    client/examples/recommender.py --serve model.safetensors

The model gets the topic and the category of an entry, such as "noun.animal" and "dog", and tells
the keywords of the entry's definition from those of other entries.

Any worker and the server can be killed. The batch and the rate follow from `optimizer.steps`, so
the result has the same bits, unless --quorum 1 makes the training asynchronous.

The entries are the nouns of WordNet 3.0, Copyright 2006 by Princeton University, which is Debian's
package wordnet-base. The example also needs PyTorch and safetensors.
"""

import argparse
import functools
import hashlib
import re
from pathlib import Path

import numpy as np
import torch
from torch import nn

from gradfold import optim
from gradfold.torch import ServerEmbeddings, ServerOptimizer, load_export

NOUNS = Path("/usr/share/wordnet/data.noun")
FEATURES = "topic", "category", "keyword"
WIDTH, BATCH, TEST_PAIRS = 16, 512, 10_000
TOWER_RATE, TABLE_RATE = 0.01, 0.05


class Recommender(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        widths = dict.fromkeys(FEATURES, WIDTH)
        self.tables = ServerEmbeddings(widths, optimizer=optim.Adagrad(TABLE_RATE))
        self.tower = nn.Sequential(
            nn.Linear(2 * WIDTH, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 1)
        )

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """Returns a score for each line of ids, which has a column for each feature."""
        topic, category, keyword = self.tables(dict(zip(FEATURES, ids.T))).values()
        return self.tower(torch.cat([topic * keyword, category * keyword], 1))[:, 0]


@functools.cache
def id_of(word: str) -> int:
    return int.from_bytes(hashlib.sha256(word.encode()).digest()[:8], signed=True)


def read_pairs(nouns: Path) -> tuple[np.ndarray, np.ndarray]:
    """Returns the ids for the training and for the test, with a line for each keyword."""
    pattern = r"\n\d+ (\d+) n [^@\n]*@i? (\d+) [^|]*\| (.*)"
    entries = re.findall(pattern, nouns.read_text("utf-8"))
    np.random.default_rng(0).shuffle(entries)
    pairs = [
        (int(topic), int(category), id_of(word))
        for topic, category, definition in entries
        for word in re.findall("[a-z]{5,}", definition)
    ]
    return np.array(pairs[TEST_PAIRS:]), np.array(pairs[:TEST_PAIRS])


def draw_batch(
    pairs: np.ndarray, seed: list[int], size: int = BATCH
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns ids and labels. Each line with the label 0 has the keyword of a random entry."""
    random = np.random.default_rng(seed)
    ids, labels = random.choice(pairs, size), np.arange(size) % 2
    ids[::2, 2] = random.choice(pairs[:, 2], size // 2)
    return torch.from_numpy(ids), torch.from_numpy(labels).float()


def loss_of(model: nn.Module, ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return nn.functional.binary_cross_entropy_with_logits(model(ids), labels)


@torch.no_grad()
def auc_of(model: nn.Module, test: np.ndarray) -> float:
    """How often a right keyword has a higher score than a random one."""
    ids, labels = draw_batch(test, [0], TEST_PAIRS)
    scores = model.eval()(ids)
    wrong, right = scores[labels == 0].sort().values, scores[labels == 1]
    return torch.searchsorted(wrong, right).double().mean().item() / len(wrong)


def train(model: nn.Module, training: np.ndarray, options: argparse.Namespace) -> None:
    adamw = torch.optim.AdamW(model.parameters(), TOWER_RATE)
    optimizer = ServerOptimizer(adamw, model, options.job, quorum=options.quorum)
    print(f"worker {optimizer.worker} begins at step {optimizer.steps}", flush=True)
    for step in range(optimizer.steps, options.steps):
        optimizer.param_groups[0]["lr"] = TOWER_RATE * (1 - step / options.steps)
        loss_of(model, *draw_batch(training, [optimizer.worker, step])).backward()
        optimizer.step()
        optimizer.zero_grad()
    optimizer.finish()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--job", default="recommender", help="a new training needs a new job")
    parser.add_argument("--steps", type=int, default=500, help="of each worker")
    parser.add_argument("--quorum", type=int, help="with 1, no worker waits for another")
    parser.add_argument("--serve", metavar="FILE", help="test an export, without a server")
    parser.add_argument("--nouns", type=Path, default=NOUNS, help="WordNet's file data.noun")
    options = parser.parse_args()
    if not options.nouns.exists():
        parser.error(f"cannot find '{options.nouns}'. Install it with: apt install wordnet-base")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    training, test = read_pairs(options.nouns)
    model = Recommender()
    if options.serve:
        load_export(model, options.serve)
    else:
        train(model, training, options)
    print(f"test AUC {auc_of(model, test):.4f}")


if __name__ == "__main__":
    main()
