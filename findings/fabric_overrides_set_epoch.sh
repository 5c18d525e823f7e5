#!/usr/bin/env bash
# lightning-fabric 2.6.6: a prepared loader replaces the epoch that the script has given its sampler.
#
# Expected: after sampler.set_epoch(5), as in a resumed training, the loader has epoch 5's order.
# Seen: it has the order of epoch 0. The wrapper calls set_epoch() itself, with the number of passes
# that this process has begun. So a resumed training repeats the orders of its first epochs.
# Remedy: keep the plain DataLoader, or set the wrapper's private _num_iter_calls, as Steps does.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 lightning-fabric==2.6.6 webdataset==1.0.2 numpy==2.4.0 <<'END'
from lightning_fabric import Fabric
from lightning_fabric.plugins.environments import LightningEnvironment
from torch.utils.data import DataLoader, DistributedSampler


def order(epoch, prepare=lambda loader: loader):
    sampler = DistributedSampler(range(8), num_replicas=1, rank=0)
    loader = prepare(DataLoader(range(8), batch_size=8, sampler=sampler))
    sampler.set_epoch(epoch)
    return next(iter(loader)).tolist()


fabric = Fabric(accelerator="cpu", plugins=[LightningEnvironment()])
prepared = order(5, fabric.setup_dataloaders)
print(f"epoch 0: {order(0)}, epoch 5: {order(5)}, epoch 5 with Fabric: {prepared}")
assert prepared == order(0) != order(5)
END
