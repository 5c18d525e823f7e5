#!/usr/bin/env bash
# torch 2.16.0: after a restart by torchrun, a new process group sees the keys of the old one.
#
# Expected: init_process_group() begins with an empty store in each attempt.
# Seen: the store belongs to torchrun, and the keys have no number of the attempt. gloo exchanges
# addresses through this store, so a process can read the address of a process that has ended.
# Remedy: TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1. The first process then makes a new store.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 <<'END'
import os
import subprocess
import sys

WORKER = """
import os, torch.distributed as dist
dist.init_process_group("gloo")
print(dist.group.WORLD.get_group_store().add("starts", 1))
dist.destroy_process_group()
raise SystemExit(os.environ["TORCHELASTIC_RESTART_COUNT"] == "0")
"""
for value, expected in (("0", ["1", "2"]), ("1", ["1", "1"])):
    counts = subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", "--standalone", "--max_restarts", "1",
         "--no-python", sys.executable, "-c", WORKER], capture_output=True, text=True, check=True,
        env={**os.environ, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": value}).stdout.split()
    print(f"TORCH_DISABLE_SHARE_RDZV_TCP_STORE={value}: a counter in two attempts: {counts}")
    assert counts == expected
END
