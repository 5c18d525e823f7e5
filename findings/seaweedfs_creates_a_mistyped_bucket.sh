#!/usr/bin/env bash
# SeaweedFS 4.18: an upload to a bucket that does not exist creates the bucket.
#
# Expected: NoSuchBucket, as from Amazon's S3, and as SeaweedFS answers to a listing.
# Seen: with an administrator's key, the upload succeeds. So a file with a mistyped bucket goes to a
# place where nobody looks for it.
# Remedy: list the bucket before the first upload.
#
# Needs micromamba, and the ports 28331 to 28334 and 38331 to 38334.
set -euo pipefail
with=$(realpath "$(dirname "$0")/with")
folder=$(mktemp -d)
trap 'jobs -p | xargs -r kill -KILL; wait; rm -rf "$folder" /tmp/seaweedfs-*-[23]833?.sock' EXIT
cd "$folder"
micromamba create --yes --quiet --prefix "$folder/env" --channel conda-forge seaweedfs=4.18

unset "${!AWS_@}"
export AWS_ACCESS_KEY_ID=admin AWS_SECRET_ACCESS_KEY=$RANDOM$RANDOM
env/bin/weed server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -s3 \
    -master.port=28331 -volume.port=28332 -filer.port=28333 -s3.port=28334 \
    -s3.port.iceberg=0 2>log &
timeout 60 sh -c 'until grep -q "Start Seaweed S3" log; do sleep 0.1; done'

"$with" s3fs==2026.9.0 <<'END'
import s3fs

files = s3fs.S3FileSystem(endpoint_url="http://127.0.0.1:28334", use_listings_cache=False)
before = files.ls("")
files.pipe_file("modles/checkpoint", b"weights")
after = files.ls("")
print(f"buckets before the upload: {before}; afterwards: {after}")
assert (before, after) == ([], ["modles"])
END
