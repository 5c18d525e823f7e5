"""`gradfold checkpoints` and `gradfold export`, on the files of real training runs."""

import contextlib
import functools
import os
import re

import pytest
import ranks
import stores
from ranks import dist, torch
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from gradfold._launcher.checkpoint_commands import checkpoints, export
from gradfold._launcher.checkpoint_directory import MachineDirectory
from gradfold._launcher.errors import LaunchError


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Linear(700, 701), torch.nn.BatchNorm1d(701), torch.nn.Linear(701, 1)
    )


def train(rank, mode):
    stores.use(os.environ["GRADFOLD_JOB"])
    model = module = network()
    if mode == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(module)
    elif mode == "fsdp2":
        fully_shard(module)
    else:
        fully_shard(module, mesh=dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("a", "b")))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in gradfold.torch.steps(2, optimizer, torch.compile(model), every=9):
        model(torch.randn(4, 700) + rank).square().mean().backward()
        optimizer.step()
    state = module.state_dict()
    return {key: t.full_tensor() if hasattr(t, "full_tensor") else t for key, t in state.items()}


@pytest.mark.parametrize(
    "mode, machines, sources, sync_every",
    [("ddp", [1, 1], [1], ""), ("fsdp2", [1, 1, 1], [0, 2], ""), ("hybrid", [2, 2], [1], "2")],
)
def test_the_exported_file_has_the_trained_weights(
    far, name, tmp_path, mode, machines, sources, sync_every
):
    body = functools.partial(train, mode=mode)
    expected = ranks.run(body, machines, far.where, name, GRADFOLD_SYNC_EVERY=sync_every)[0]
    output = tmp_path / "model.pt"
    arguments = ["-o", str(output), *(str(stores.directory(name, i)) for i in sources)]
    if len(sources) > 1:
        with pytest.raises(LaunchError, match="cannot find a complete checkpoint"):
            export(arguments[:-1])
    export(arguments)
    assert b"gradfold" not in output.read_bytes()
    model = network()
    model.load_state_dict(torch.load(output, weights_only=True))
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


def test_a_job_is_listed_and_deleted_unless_it_runs(far, name, capsys):
    ranks.run(functools.partial(train, mode="ddp"), [1, 1], far.where, name)
    job = stores.directory(name).parent
    root = ["--checkpoint-dir", str(job.parent)]
    with contextlib.closing(MachineDirectory(stores.directory(name, 1))):
        with pytest.raises(LaunchError, match="cannot delete a running job"):
            checkpoints([*root, "--delete", name])
    checkpoints(root)
    assert re.search(rf"\n{name} +2 +unfinished +3\d\.\d MB .* {job}\n", capsys.readouterr().out)
    checkpoints([*root, "--delete", name])
    assert not job.exists()
    with pytest.raises(LaunchError, match="cannot find job"):
        checkpoints([*root, name])
