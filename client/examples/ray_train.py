"""Runs elastic.py with Ray Train. After a failure, the workers continue without a checkpoint.

In this folder, with GRADFOLD_SERVER and GRADFOLD_TOKEN: RAY_DEDUP_LOGS=0 python3 ray_train.py
On several machines, Ray also needs a shared folder: RunConfig(storage_path=...).
"""

import os

import ray
from elastic import train
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer

variables = {name: os.environ[name] for name in ("GRADFOLD_SERVER", "GRADFOLD_TOKEN")}
ray.init(runtime_env={"working_dir": ".", "env_vars": variables})
run = RunConfig(name="elastic-1", failure_config=FailureConfig(max_failures=3))  # the job name
TorchTrainer(train, scaling_config=ScalingConfig(num_workers=2), run_config=run).fit()
