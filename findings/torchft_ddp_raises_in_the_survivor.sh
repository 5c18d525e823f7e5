#!/usr/bin/env bash
# torchft 0.2.0, torch 2.16.0, gloo: when a replica has left, backward() raises in the other one.
#
# Expected: torchft.DistributedDataParallel swallows the failed all-reduce, and skips the step.
# Seen: backward() raises an AssertionError from torchft's hook. The hook asks for a future that
# exists only after an all-reduce that has succeeded.
# Remedy: call manager.allreduce(gradient).wait() in place of the wrapper. That returns False.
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
model = torchft.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
optimizer = torchft.Optimizer(manager, torch.optim.SGD(model.parameters()))
optimizer.zero_grad()
manager.wait_quorum()
if replica == 1:
    time.sleep(2)
    sys.exit()
try:
    model(torch.ones(1)).sum().backward()
    print("nothing")
except Exception as error:
    print("AssertionError" if "AssertionError" in repr(error) else repr(error))
"""
lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=2)
environment = {**os.environ, "TORCHFT_LIGHTHOUSE": lighthouse.address()}
replicas = [
    subprocess.Popen([sys.executable, "-c", REPLICA, number], env=environment, text=True,
                     stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    for number in "01"]
seen = [replica.communicate(timeout=300)[0].strip() for replica in replicas]
lighthouse.shutdown()
print(f"backward() of the replica that stays has raised: {seen[0]}")
assert seen[0] == "AssertionError"
END
