#!/usr/bin/env bash
# rclone 1.73.3: a bucket that does not exist is mounted as an empty folder.
#
# Expected: with a mistyped name, the mount or its listing fails.
# Seen: the listing is empty and succeeds, so a program finds no checkpoint and begins again. Its
# first write then creates the bucket.
# Remedy: keep checkpoints in a directory inside the bucket, and fail if that is missing.
#
# Needs micromamba and FUSE. rclone's own S3 server has the buckets.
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
env/bin/rclone mount "$remote:modles" mount --quiet --config '' &
timeout 30 sh -c 'until mountpoint -q mount; do sleep 0.1; done'

listing=$(ls mount)
echo new >mount/checkpoint
echo "listing: '$listing'; buckets after a write:" s3/*
[[ -z $listing && -f s3/modles/checkpoint ]]
