#!/usr/bin/env python3
"""Word vectors (skip-gram with negative sampling) in a table on the server, trained with Adagrad.

    gradfoldd &
    for w in 0 1; do client/examples/word_vectors.py --worker $w --workers 2 & done

A step pulls and pushes only the rows of its words. Adagrad's sums of squared gradients are a second
table, so the workers keep no state, and can be killed and started again.

The text is the definitions of nouns in WordNet 3.0, Copyright 2006 by Princeton University, which
is Debian's package wordnet-base. The example also needs PyTorch.
"""

import argparse
import collections
import re
from pathlib import Path

import digits
import numpy as np
import torch
from torch import nn

import gradfold

NOUNS = Path("/usr/share/wordnet/data.noun")
WORDS, SKIPPED_WORDS, WIDTH = 2000, 30, 16  # the most frequent words, such as "the", are skipped
PAIRS, NEGATIVES, WINDOW, TEST_WORDS = 1024, 3, 2, 20_000
LEARNING_RATE, EPSILON = 0.1, 1e-10


def read_text() -> np.ndarray:
    """Returns the ids of the words of all definitions, which are shuffled."""
    definitions = re.findall(r" \| (.*)", NOUNS.read_text("utf-8"))
    np.random.default_rng(0).shuffle(definitions)
    words = re.findall("[a-z]+", " ".join(definitions).lower())
    frequent = collections.Counter(words).most_common(SKIPPED_WORDS + WORDS)[SKIPPED_WORDS:]
    ids = {word: i for i, (word, _) in enumerate(frequent)}
    return np.array([ids[word] for word in words if word in ids])


def draw_batch(text: np.ndarray, seed: list[int], pairs: int = PAIRS) -> torch.Tensor:
    """Each line has the rows of a word, of its neighbour, and of random words. The first half of
    the table is for words, and the second half is for their contexts."""
    random = np.random.default_rng(seed)
    places = random.integers(len(text) - WINDOW, size=pairs)
    neighbours = text[places + random.integers(1, WINDOW + 1, size=pairs)]
    contexts = np.column_stack([neighbours, random.choice(text, (pairs, NEGATIVES))])
    return torch.from_numpy(np.column_stack([text[places], WORDS + contexts]))


def new_embedding() -> nn.Embedding:
    torch.manual_seed(0)
    first = 0.1 * torch.randn(2 * WORDS, WIDTH)
    return nn.Embedding.from_pretrained(first, freeze=False, sparse=True)


def loss_of(embedding: nn.Embedding, batch: torch.Tensor) -> torch.Tensor:
    """How badly the vectors tell each word's neighbour from the random words."""
    vectors = embedding(batch)
    scores = (vectors[:, :1] * vectors[:, 1:]).sum(2)
    return nn.functional.cross_entropy(scores, torch.zeros(len(batch), dtype=torch.long))


def train(
    client: gradfold.Client, options: argparse.Namespace, text: np.ndarray
) -> tuple[nn.Embedding, int]:
    embedding = new_embedding()
    table = embedding.weight.detach()
    rows = PAIRS * (2 + NEGATIVES)
    nodes = [gradfold.Node(name, table.shape, rows=rows) for name in ("vectors", "squares")]
    try:  # "squares" begins at zero
        job = client.create_job(
            options.job, nodes, options.workers, quorum=1, initial={"vectors": table}
        )
    except gradfold.AlreadyExists:
        digits.exit_if_finished(client.describe(options.job), options.steps)
        raise
    version = job.version
    while version < options.steps:
        batch = draw_batch(text, [options.worker, version])
        ids = batch.unique()  # sorted, like the rows of a coalesced gradient
        pulled = client.pull(job, rows={"vectors": ids, "squares": ids})
        table[ids] = pulled["vectors"]
        [gradient] = torch.autograd.grad(loss_of(embedding, batch), embedding.weight)
        gradient = gradient.coalesce()
        squares = gradient * gradient
        divisors = (pulled["squares"] + squares.values()).sqrt() + EPSILON
        change = gradfold.Rows(ids, -LEARNING_RATE * gradient.values() / divisors)
        tensors = {"vectors": change, "squares": squares}  # a table takes Rows or a sparse tensor
        version = client.push(job, None, options.worker, None, tensors, final=True).round
    version = client.pull(job, into={"vectors": table}).round
    client.end_job(options.job)  # the tables stay until `gradfoldctl delete`
    return embedding, version


def train_in_one_process(text: np.ndarray, steps: int) -> nn.Embedding:
    embedding = new_embedding()
    optimizer = torch.optim.Adagrad(embedding.parameters(), LEARNING_RATE, eps=EPSILON)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(embedding, draw_batch(text, [0, step])).backward()
        optimizer.step()
    return embedding


def main() -> None:
    parser = digits.argument_parser(__doc__, job="word-vectors")
    parser.add_argument("--steps", type=int, default=1000, help="updates of all workers together")
    options = parser.parse_args()
    if not NOUNS.exists():
        parser.error(f"cannot find '{NOUNS}'. Install it with: apt install wordnet-base")
    torch.set_num_threads(1)
    torch.sparse.check_sparse_tensor_invariants.disable()  # the default, but without a warning
    test, training = np.split(read_text(), [TEST_WORDS])
    with gradfold.connect(options.server) as client:
        embedding, version = train(client, options, training)
    batch = draw_batch(test, [0], TEST_WORDS)
    loss, first = loss_of(embedding, batch), loss_of(new_embedding(), batch)
    alone = loss_of(train_in_one_process(training, version), batch)
    print(f"version {version}: test loss {loss:.3f}, in one process {alone:.3f}, first {first:.3f}")


if __name__ == "__main__":
    main()
