#!/usr/bin/env bash
# s3fs 2026.9.0: an exception within `with fs.open(path, "wb")` commits the short file.
#
# Expected: S3 replaces an object only as a whole, so a failed write leaves the old object.
# Seen: the end of `with` closes the file, and that completes the upload. The bytes that were
# written before the exception replace the old object.
# Remedy: open with autocommit=False. Call commit() after the last byte, and otherwise discard().
set -euo pipefail
unset "${!AWS_@}"
"$(dirname "$0")/with" s3fs==2026.9.0 'moto[s3]==5.2.7' flask==3.1.3 flask-cors==6.1.0 <<'END'
import contextlib
import logging
import threading

import s3fs
from moto.server import create_backend_app
from werkzeug.serving import make_server

logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = make_server("127.0.0.1", 0, create_backend_app("s3"), threaded=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
files = s3fs.S3FileSystem(key="test", secret="test", endpoint_url=f"http://127.0.0.1:{server.port}")
files.mkdir("models")


def content_after_failed_write(**options):
    files.pipe_file("models/step", b"the whole old file")
    with contextlib.suppress(RuntimeError), files.open("models/step", "wb", **options) as file:
        file.write(b"half of")
        raise RuntimeError
    return files.cat_file("models/step")


usual, remedied = content_after_failed_write(), content_after_failed_write(autocommit=False)
print(f"by default: {usual}; with autocommit=False: {remedied}")
assert (usual, remedied) == (b"half of", b"the whole old file")
END
