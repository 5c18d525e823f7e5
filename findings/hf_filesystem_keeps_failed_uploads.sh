#!/usr/bin/env bash
# huggingface_hub 2.9.0: each failed write through HfFileSystem leaves the whole file in $TMPDIR.
#
# Expected: a checkpoint that the Hub refuses, for example over a quota, costs only that checkpoint.
# Seen: the file is collected in a temporary file, which only a successful upload deletes. So a
# training that catches the error and continues fills its disk, by one checkpoint for each try.
# Remedy: open with autocommit=False. Call commit() after the last byte, and discard() if it fails.
set -euo pipefail
unset "${!HF_@}"
"$(dirname "$0")/with" huggingface_hub==2.9.0 hf_xet==1.8.2 fsspec==2026.9.0 <<'END'
import gc
import http.server
import json
import os
import pathlib
import tempfile
import threading


class FullHub(http.server.BaseHTTPRequestHandler):
    """Has one bucket, and refuses every other request."""

    def do_GET(self):
        info = dict(id="me/jobs", private=True, createdAt="2026-01-01T00:00:00Z", size=0, totalFiles=0)
        self.send_response(200 if self.path == "/api/buckets/me/jobs" else 403)
        self.end_headers()
        self.wfile.write(json.dumps(info).encode())

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), FullHub)
threading.Thread(target=server.serve_forever, daemon=True).start()
folder = tempfile.TemporaryDirectory()
tempfile.tempdir = folder.name
os.environ.update(HF_ENDPOINT=f"http://127.0.0.1:{server.server_port}", HF_HOME=folder.name)
os.environ.update(HF_HUB_DISABLE_PROGRESS_BARS="1", no_proxy="127.0.0.1")

from huggingface_hub import HfFileSystem


def megabytes_left_by_three_tries(autocommit):
    for _ in range(3):
        try:
            with HfFileSystem().open("buckets/me/jobs/step", "wb", autocommit=autocommit) as file:
                file.write(bytes(10**6))
            file.commit()
        except Exception as error:
            assert "403" in str(error), error
            if not autocommit:
                file.discard()
    del file
    gc.collect()
    return sum(path.stat().st_size for path in pathlib.Path(folder.name).glob("hffs-*")) // 10**6


remedied, usual = megabytes_left_by_three_tries(False), megabytes_left_by_three_tries(True)
print(f"three refused files of 1 MB leave {usual} MB; with discard(): {remedied} MB")
assert (usual, remedied) == (3, 0)
END
