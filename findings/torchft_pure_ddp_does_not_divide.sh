#!/usr/bin/env bash
# torchft 0.2.0, torch 2.16.0, gloo: PureDistributedDataParallel gives the sum of the gradients.
#
# Expected: the mean, as with torchft.DistributedDataParallel, of which it is a plain version.
# Seen: with the gradients 1 and 3, both replicas have 4, also seconds later. The division belongs to
# wait() of the all-reduce, and this wrapper never calls that.
# Remedy: call manager.allreduce(gradient).wait() for each gradient.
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
layer = torch.nn.Linear(1, 1, bias=False)
model = torchft.ddp.PureDistributedDataParallel(manager, layer)
manager.start_quorum()
manager.wait_quorum()
model(torch.tensor([1.0 + 2 * replica])).sum().backward()
time.sleep(3)
print(manager.should_commit(), layer.weight.grad.item())
"""
lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=2)
environment = {**os.environ, "TORCHFT_LIGHTHOUSE": lighthouse.address()}
replicas = [
    subprocess.Popen([sys.executable, "-c", REPLICA, number], env=environment, text=True,
                     stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    for number in "01"]
seen = [replica.communicate(timeout=300)[0].strip() for replica in replicas]
lighthouse.shutdown()
print(f"should_commit() and the gradient of the two replicas: {seen}")
assert seen == ["True 4.0", "True 4.0"]
END
