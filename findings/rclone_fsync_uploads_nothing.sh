#!/usr/bin/env bash
# rclone 1.73.3: on a mount with a write cache, fsync() succeeds before the bucket has the file.
#
# Expected: after write, fsync, close, rename and a sync of the folder, a checkpoint survives the
# loss of its machine.
# Seen: with --vfs-cache-mode writes, the mount shows the new checkpoint, and the bucket still has
# the old one. The upload waits for --vfs-write-back (5 s by default), even after fsync().
# Remedy: --vfs-cache-mode off.
#
# Needs micromamba and FUSE. A local folder stands for the bucket.
set -euo pipefail
folder=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --yes --quiet --prefix "$folder/env" --channel conda-forge rclone=1.73.3

for mode in writes off; do
    mkdir "$mode" "bucket-$mode"
    echo old >"bucket-$mode/checkpoint"
    env/bin/rclone mount "bucket-$mode" "$mode" --quiet --config '' --cache-dir cache \
        --vfs-cache-mode "$mode" --vfs-write-back 1h &
    timeout 30 sh -c "until mountpoint -q $mode; do sleep 0.1; done"
    echo new | dd of="$mode/temporary" conv=fsync status=none
    mv "$mode/temporary" "$mode/checkpoint"
    sync "$mode"
    echo "$mode: mount $(cat "$mode/checkpoint"), bucket $(cat "bucket-$mode/checkpoint")"
done
[[ $(cat writes/checkpoint bucket-writes/checkpoint bucket-off/checkpoint) == $'new\nold\nnew' ]]
