#!/usr/bin/env python3
"""Word vectors (skip-gram with negative sampling) in a table on the server, trained with Adagrad.

    gradfoldd &
    for w in 0 1; do client/examples/word_vectors.py --worker $w --workers 2 & done

The id of a word is its hash. A step pulls the rows of its words, and pushes their gradients. The
server makes the first values and runs Adagrad, so the workers keep no state, and can be killed and
started again.

The text is the definitions of nouns in WordNet 3.0, Copyright 2006 by Princeton University, which
is Debian's package wordnet-base. The example also needs PyTorch.
"""

import argparse
import collections
import hashlib
import re
from pathlib import Path

import digits
import numpy as np
import torch
from torch import nn

import gradfold
from gradfold import optim

NOUNS = Path("/usr/share/wordnet/data.noun")
WORDS, SKIPPED_WORDS, WIDTH = 2000, 30, 16  # the most frequent words, such as "the", are skipped
PAIRS, NEGATIVES, WINDOW, TEST_WORDS = 1024, 3, 2, 20_000
LEARNING_RATE, FIRST_VALUE_MAX = 0.1, 0.17


def id_of(word: str) -> int:
    return int.from_bytes(hashlib.sha256(word.encode()).digest()[:8], signed=True)


def read_text() -> np.ndarray:
    """Returns the ids of the words of all definitions, which are shuffled."""
    definitions = re.findall(r" \| (.*)", NOUNS.read_text("utf-8"))
    np.random.default_rng(0).shuffle(definitions)
    words = re.findall("[a-z]+", " ".join(definitions).lower())
    frequent = collections.Counter(words).most_common(SKIPPED_WORDS + WORDS)[SKIPPED_WORDS:]
    ids = {word: id_of(word) for word, _ in frequent}
    return np.array([ids[word] for word in words if word in ids])


def draw_batch(text: np.ndarray, seed: list[int], pairs: int = PAIRS) -> np.ndarray:
    """Each line has the ids of a word, of its neighbour, and of random words. A word has a second
    row for its use as a context, whose id has the opposite bits."""
    random = np.random.default_rng(seed)
    places = random.integers(len(text) - WINDOW, size=pairs)
    neighbours = text[places + random.integers(1, WINDOW + 1, size=pairs)]
    contexts = np.column_stack([neighbours, random.choice(text, (pairs, NEGATIVES))])
    return np.column_stack([text[places], ~contexts])


def loss_of(vectors: torch.Tensor) -> torch.Tensor:
    """How badly the vectors of a batch tell each word's neighbour from the random words."""
    scores = (vectors[:, :1] * vectors[:, 1:]).sum(2)
    return nn.functional.cross_entropy(scores, torch.zeros(len(vectors), dtype=torch.long))


def train(client: gradfold.Client, options: argparse.Namespace, text: np.ndarray) -> int:
    table = gradfold.Node(
        "vectors",
        (None, WIDTH),
        rows=PAIRS * (2 + NEGATIVES),
        init=gradfold.Uniform(-FIRST_VALUE_MAX, FIRST_VALUE_MAX),
        optimizer=optim.Adagrad(LEARNING_RATE),
    )
    try:
        job = client.create_job(options.job, [table], options.workers, quorum=1, initial={})
    except gradfold.AlreadyExists:
        digits.exit_if_finished(client.describe(options.job), options.steps)
        raise
    version = job.version
    while version < options.steps:
        ids = draw_batch(text, [options.worker, version])
        vectors = torch.as_tensor(client.pull(job, rows={"vectors": ids})["vectors"])
        [gradient] = torch.autograd.grad(loss_of(vectors.requires_grad_()), vectors)
        tensors = {"vectors": gradfold.Rows(ids, gradient)}  # the server adds repeated rows
        version = client.push(job, None, options.worker, None, tensors, final=True).round
    client.end_job(options.job)  # the table stays until `gradfoldctl delete`
    return version


def train_in_one_process(text: np.ndarray, steps: int, test: np.ndarray) -> tuple[float, float]:
    """Returns the loss on the test batch before and after a training with PyTorch's Adagrad."""
    torch.manual_seed(0)
    all_ids = np.union1d([text, ~text], test)
    embedding = nn.Embedding(len(all_ids), WIDTH, sparse=True)
    nn.init.uniform_(embedding.weight, -FIRST_VALUE_MAX, FIRST_VALUE_MAX)
    optimizer = torch.optim.Adagrad(embedding.parameters(), LEARNING_RATE)

    def loss_of_ids(ids: np.ndarray) -> torch.Tensor:
        return loss_of(embedding(torch.from_numpy(all_ids.searchsorted(ids))))

    first = loss_of_ids(test).item()
    for step in range(steps):
        optimizer.zero_grad()
        loss_of_ids(draw_batch(text, [0, step])).backward()
        optimizer.step()
    return first, loss_of_ids(test).item()


def main() -> None:
    parser = digits.argument_parser(__doc__, job="word-vectors")
    parser.add_argument("--steps", type=int, default=1000, help="updates of all workers together")
    options = parser.parse_args()
    if not NOUNS.exists():
        parser.error(f"cannot find '{NOUNS}'. Install it with: apt install wordnet-base")
    torch.set_num_threads(1)
    torch.sparse.check_sparse_tensor_invariants.disable()  # the default, but without a warning
    test, training = np.split(read_text(), [TEST_WORDS])
    batch = draw_batch(test, [0], TEST_WORDS)
    with gradfold.connect(options.server) as client:
        version = train(client, options, training)
        vectors = client.pull(options.job, rows={"vectors": batch})["vectors"]
    loss = loss_of(torch.as_tensor(vectors))
    first, alone = train_in_one_process(training, version, batch)
    print(f"version {version}: test loss {loss:.3f}, in one process {alone:.3f}, first {first:.3f}")


if __name__ == "__main__":
    main()
