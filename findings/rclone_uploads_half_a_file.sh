#!/usr/bin/env bash
# rclone 1.73.3: if a writer is killed, its unfinished file becomes a normal object of the bucket.
#
# Expected: an upload to S3 is atomic, so a file that its program has never closed leaves no object.
# Seen: the object has the 3,000,000 bytes that were written, and has replaced the old checkpoint.
# The kernel closes the file of a killed process, which the mount takes for the end of the upload.
# Remedy: give each checkpoint a new name, and check its size and a checksum before you use it.
#
# Needs micromamba and FUSE. rclone's own S3 server has the bucket.
set -euo pipefail
folder=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --yes --quiet --prefix "$folder/env" --channel conda-forge rclone=1.73.3

unset "${!AWS_@}"
mkdir -p s3/models mount
env/bin/rclone serve s3 s3 --config '' --addr 127.0.0.1:0 2>log &
timeout 30 sh -c 'until grep -q http:// log; do sleep 0.1; done'
remote=":s3,provider=Rclone,endpoint='$(grep -o 'http://[0-9.:]*' log)'"
env/bin/rclone mount "$remote:models" mount --quiet --config '' &
timeout 30 sh -c 'until mountpoint -q mount; do sleep 0.1; done'

echo old >mount/checkpoint
python3 - <<'END' || true
import os, signal

with open("mount/checkpoint", "wb", buffering=0) as file:
    file.write(bytes(3_000_000))
    os.kill(os.getpid(), signal.SIGKILL)
    file.write(bytes(3_000_000))
END
sleep 2
bytes=$(stat -c %s s3/models/checkpoint)
echo "the object has $bytes of 6000000 bytes"
[[ $bytes == 3000000 ]]
