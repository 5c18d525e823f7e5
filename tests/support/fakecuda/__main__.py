"""Runs a command on stand-in GPUs: `python -m fakecuda torchrun train.py`."""

import os
import subprocess
import sys
import tempfile

from fakecuda import compiler

if reason := compiler.why_unavailable():
    sys.exit(f"cannot use the stand-in for CUDA: {reason}")
with tempfile.TemporaryDirectory() as directory:
    variables = {"FAKECUDA_DIRECTORY": directory, **os.environ, **compiler.environment(os.environ)}
    sys.exit(subprocess.call(sys.argv[1:], env=variables))
