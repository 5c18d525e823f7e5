"""Runs ddp.py on a Ray cluster, with one `gradfold run` for each machine.

If a machine dies, Ray starts its task again, and the training resumes from the last checkpoint.
The new task fetches it from the other machine. Ray chooses the hosts, so they meet at a server.
Set GRADFOLD_SERVER, GRADFOLD_TOKEN and GRADFOLD_JOB. Then, in this directory:

    RAY_DEDUP_LOGS=0 python3 ray_cluster.py
"""

import os
import subprocess

import ray

MACHINES = 2
VARIABLES = ("GRADFOLD_SERVER", "GRADFOLD_TOKEN", "GRADFOLD_JOB")


# To train on GPUs, add num_gpus=N with the number of GPUs in a machine.
@ray.remote(scheduling_strategy="SPREAD", max_retries=3, retry_exceptions=True)
def run_machine() -> None:
    subprocess.run(["gradfold", "run", "--resume", "--nnodes", str(MACHINES), "ddp.py"], check=True)


environment = {name: os.environ[name] for name in VARIABLES}
ray.init(runtime_env={"working_dir": ".", "env_vars": environment})
ray.get([run_machine.remote() for _ in range(MACHINES)])
