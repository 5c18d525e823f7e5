#!/usr/bin/env bash
# safetensors 0.8.0 and rclone 1.73.3: save_file() fails on a mount with rclone's default options.
#
# Expected: a safetensors file is written from front to back, which a mount without a cache allows.
# Seen: "Error while serializing: I/O error: Operation not permitted". save_file() first sets the
# size of a temporary file, which rclone refuses.
# Remedy: write the bytes of save() yourself, or mount with --vfs-cache-mode writes.
#
# Needs micromamba and FUSE. A local folder stands for the bucket.
set -euo pipefail
folder=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --yes --quiet --prefix "$folder/env" --channel conda-forge rclone=1.73.3
python3 -m venv python
python/bin/pip install --quiet safetensors==0.8.0 numpy==2.2.6

mkdir bucket mount
env/bin/rclone mount bucket mount --quiet --config '' &
timeout 30 sh -c 'until mountpoint -q mount; do sleep 0.1; done'
python/bin/python - <<'END'
import pathlib

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file, save, save_file

tensors, seen = {"weight": np.ones(1000)}, "no error"
try:
    save_file(tensors, "mount/first.safetensors")
except SafetensorError as error:
    seen = str(error)
print("save_file():", seen)
pathlib.Path("mount/second.safetensors").write_bytes(save(tensors))
assert load_file("bucket/second.safetensors")["weight"].sum() == 1000
assert "Operation not permitted" in seen
END
