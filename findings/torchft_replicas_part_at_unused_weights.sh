#!/usr/bin/env bash
# torchft 0.2.0, torch 2.16.0: a weight that only one replica uses is trained only there.
#
# Expected: as with PyTorch's DDP and find_unused_parameters=True, which torchft always sets, each
# replica gets the mean gradient of a weight that any of them has used.
# Seen: the replica that has not used the weight has no gradient for it. Both commit the step, and
# then have different models. DDP asks a dummy group which weights were used.
# Remedy: let each weight reach the loss in each replica, if need be with the factor 0.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 torchft==0.2.0 \
    opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1 <<'END'
import os
import subprocess
import sys

from torchft.coordination import LighthouseServer

REPLICA = """
import os, sys, time, torch, torchft
replica = int(sys.argv[1])
store = torch.distributed.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
manager = torchft.Manager(
    torchft.ProcessGroupGloo(), lambda state: None, dict, min_replica_size=1, rank=0, world_size=1,
    store_addr="localhost", store_port=store.port, hostname="localhost", init_sync=False,
    replica_id=f"replica{replica}")
class Experts(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList([torch.zeros(1), torch.zeros(1)])

    def forward(self, expert):
        return self.weights[expert].sum()

model = torchft.DistributedDataParallel(manager, Experts())
optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1))
optimizer.zero_grad()
model(replica).backward()
optimizer.step()
print(manager.current_step(), [weight.item() for weight in model.parameters()])
time.sleep(2)
"""
lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=2)
environment = {**os.environ, "TORCHFT_LIGHTHOUSE": lighthouse.address()}
replicas = [
    subprocess.Popen([sys.executable, "-c", REPLICA, number], env=environment, text=True,
                     stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    for number in "01"]
seen = [replica.communicate(timeout=300)[0].strip() for replica in replicas]
lighthouse.shutdown()
print(f"committed steps and weights of the two replicas: {seen}")
assert seen == ["1 [-0.5, 0.0]", "1 [0.0, -0.5]"]
END
