# Tests _private.py, _optimizer.py, _elastic.py, _diloco.py.
"""torch.compile() around a backward pass, a step or a loop changes no result."""

import functools

import pytest
import ranks
from loops import KINDS, train
from ranks import torch


def work(kind, address, job, compiles, rank):
    """The compiler sees every function that the loop calls."""
    torch.manual_seed(0)
    model = torch.nn.Linear(6, 1)
    batches = [[torch.randn(5, 6) for _ in range(2)] for _ in range(3)]
    traced = []

    def compiler(graph, _):
        traced.append(graph)
        return graph

    loop = torch.compile(train, backend=compiler) if compiles else train
    loop(kind, address, job, rank, 2, model, torch.optim.SGD(model.parameters(), 0.5), 3,
         loss=lambda model, step, j: model(batches[step][j]).square().mean(),
         between=lambda: torch.nn.utils.clip_grad_value_(model.parameters(), 0.3))
    assert bool(traced) == compiles
    return model.weight.tolist()


@pytest.mark.parametrize("kind", [KINDS[0], *(pytest.param(kind, marks=pytest.mark.training)
                                              for kind in KINDS[1:])])
def test_a_compiled_training_has_the_weights_of_a_plain_one(address, name, kind):
    def weights(compiles):
        body = functools.partial(work, kind, address, f"{name}-{compiles}", compiles)
        return ranks.run(body, [1, 1], None, backend=None)

    assert weights(True) == weights(False)
