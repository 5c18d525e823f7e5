# Tests internals.py, _torch_utils/__init__.py.
"""PyTorch still has the private names that the package uses, and they do what the package needs."""

import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
import ranks
from ranks import dist, torch
from torch.nn.parallel import DistributedDataParallel

import gradfold.distributed
from gradfold._torch_utils import internals


def backends(rank):
    groups = [dist.group.WORLD, dist.new_group([0, 1])]
    if rank == 2:
        groups.pop()
    for group in groups:
        work = dist.all_reduce(total := torch.ones(1), group=group, async_op=True)
        assert work.wait() and work.is_completed() and total == group.size()
    assert groups[0]._get_sequence_number_for_group() == 1
    return [group._get_backend(torch.device("cpu")).name() for group in groups]


def test_gradfold_serves_the_cpu_in_the_groups_of_one_machine(far, name):
    assert ranks.run(backends, [2, 1], far.where, name) == [
        ["gradfold", "gradfold"],
        ["gradfold", "gradfold"],
        ["gradfold"],
    ]


def compiled(_):
    model = torch.compile(DistributedDataParallel(torch.nn.BatchNorm1d(2)), backend="eager")
    with warnings.catch_warnings(record=True) as caught:
        for _ in range(2):
            model(torch.randn(3, 2)).sum().backward()
    return [str(one.message) for one in caught if "Dynamo" in str(one.message)]


@pytest.mark.slow
@pytest.mark.skipif(torch.__version__ < "2.10", reason="cannot compile with Python 3.14")
def test_the_compiler_does_not_trace_the_backend(far, name):
    """The forward pass of DDP broadcasts buffers."""
    assert ranks.run(compiled, [1, 1], far.where, name) == [[], []]


def test_an_event_of_the_profiler_has_its_title_and_shapes():
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        internals.begin_event("title", [torch.empty(2, 3)])()
    assert [event.input_shapes for event in profile.function_events if event.name == "title"] == [
        [[2, 3]]
    ]


def test_no_other_file_has_a_private_name_of_a_module_of_pytorch():
    assert {
        path.name
        for path in Path(gradfold.__file__).parent.glob("**/*.py")
        if re.search(
            r"(?<![.\w])(torch|dist)(\.\w+)*(\.| import )_[a-zA-Z]", path.read_text("utf-8")
        )
    } == {"compat.py", "internals.py"}


def test_an_older_pytorch_is_refused(monkeypatch):
    monkeypatch.setattr(torch, "__version__", "2.8.1+cu130")
    with pytest.raises(RuntimeError, match="PyTorch 2.8.1.* needs 2.9 or newer"):
        gradfold.distributed.register()


@pytest.mark.slow
def test_steps_refuses_an_older_pytorch_at_its_import():
    program = "import torch; torch.__version__ = '2.7.1+cu126'; from gradfold.torch import Steps"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "RuntimeError: cannot use PyTorch 2.7.1+cu126: gradfold needs 2.9" in done.stderr
