"""Models that are large for their server."""

import threading

import pytest
from conftest import die_with_the_tests, list_of
from server import Server

torch = pytest.importorskip("torch")

import gradfold.torch  # noqa: E402
from loops import KINDS, run_workers, train  # noqa: E402


@pytest.mark.parametrize("kind", KINDS)
def test_the_refusal_names_the_option_before_the_first_step(name, kind):
    model, steps = torch.nn.Linear(6, 300_000), []
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with Server("--max-body-bytes", "5000000", preexec=die_with_the_tests) as server:
        with pytest.raises(gradfold.TooLarge, match="start gradfoldd with --max-body-bytes"):
            train(kind, list_of([server]), name, 0, 1, model, inner, 2, before=steps.append)
    assert not steps


def test_three_trainings_at_a_time_share_memory_with_a_small_server(name):
    """The proportions of GPT-2's smallest model and a server with 6 GiB, divided by 64."""
    trainings, steps = 3, 4
    everybody = threading.Barrier(2 * trainings)

    def work(number):
        job, rank = divmod(number, 2)
        model = torch.nn.ParameterList(torch.zeros(124_000_000 // 64 // 12) for _ in range(12))
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        try:
            with gradfold.torch.DistributedOptimizer(inner, model, list_of([server]), rank=rank,
                                                     job=f"{name}-{job}", world_size=2) as opt:
                for _ in range(steps):
                    opt.zero_grad()
                    sum(p.sum() for p in model).backward()
                    opt.step()
                    everybody.wait()
        except BaseException:
            everybody.abort()
            raise
        return model[0][0].item()

    with Server("--memory", "86MiB", unix=True, preexec=die_with_the_tests) as server:
        assert run_workers(2 * trainings, work) == [-steps] * 2 * trainings


def test_a_training_fits_the_memory_that_the_page_for_operators_names(name):
    size = 4 << 20
    tensors = (2 + 1 + 2) * size * 5 // 4  # the sums, the first weights, a push of each worker

    def work(rank):
        model = torch.nn.ParameterList(torch.full([size // 16], 1.0 * rank) for _ in range(4))
        with gradfold.torch.DistributedOptimizer(
                torch.optim.SGD(model.parameters(), lr=1.0), model, list_of([server]), job=name,
                rank=rank, world_size=2) as opt:
            for _ in range(3):
                opt.zero_grad()
                sum(p.sum() for p in model).backward()
                opt.step()
        return model[0][0].item()

    with Server("--memory", str(tensors * 4 // 3), preexec=die_with_the_tests) as server:
        assert run_workers(2, work) == [-3, -3]
