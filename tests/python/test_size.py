"""check_size() of gradfold/torch/_servers.py: a model that is too large is refused at the start."""

import pytest
from conftest import die_with_the_tests, list_of
from server import Server

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
from loops import KINDS, train  # noqa: E402


@pytest.mark.parametrize("kind", KINDS)
def test_the_refusal_names_the_option_before_the_first_step(name, kind):
    model, steps = torch.nn.Linear(6, 300_000), []
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with Server("--max-body-bytes", "5000000", preexec=die_with_the_tests) as server:
        with pytest.raises(gradfold.TooLarge, match="start gradfoldd with --max-body-bytes"):
            train(kind, list_of([server]), name, 0, 1, model, inner, 2, before=steps.append)
    assert not steps
