"""A stand-in for one private bucket of the Hugging Face Hub, on loopback.

It answers what huggingface_hub and hf_xet request, and was written from their source and traffic.
So it shows that gradfold works with that client, and shows nothing about the real Hub.

An upload has three parts: the bytes go to *xorbs*, which are lists of chunks; a *shard* says which
chunks make up a file; and a *batch* gives that file a name.
"""

import json
import struct
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

BUCKET = "alice/checkpoints"
TOKEN = "hf_token_of_the_test"
_RECORD = struct.Struct("<32sIIII")  # each record of a shard: a hash, and four numbers
_END_OF_FILES = b"\xff" * 32
_HAS_VERIFICATION, _HAS_METADATA = 1 << 31, 1 << 30


def _hash_text(raw):
    return "".join(f"{word:016x}" for word in struct.unpack("<4Q", raw))


def _chunks_of(xorb):
    chunks, at = [], 0
    while at < len(xorb) and not xorb.startswith(b"XETBLOB", at):  # the footer
        size, compression = int.from_bytes(xorb[at + 1 : at + 4], "little"), xorb[at + 4]
        assert compression == 0, "hf_xet has ignored the variable that turns its compression off"
        chunks.append(xorb[at + 8 : at + 8 + size])
        at += 8 + size
    return chunks


class Hub:
    """Serves until stop().

    Attributes:
        url: The URL of the bucket.
        variables: The environment with which a client reaches the bucket.
        files: The content of each file, by its path in the bucket.
        refuses_uploads: While True, no xorb or shard is accepted.
        sent_bytes: The bytes of all downloads.
    """

    def __init__(self):
        self.files, self.refuses_uploads, self.sent_bytes = {}, False, 0
        self._times, self._xorbs, self._contents = {}, {}, {}
        self._lock = threading.Lock()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self._server.hub = self
        self._endpoint = f"http://127.0.0.1:{self._server.server_port}"
        self.url = f"hf://buckets/{BUCKET}"
        self.variables = {
            "HF_ENDPOINT": self._endpoint,
            "HF_TOKEN": TOKEN,
            "HF_HUB_OFFLINE": "0",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_XET_XORB_COMPRESSION_POLICY": "none",
            "no_proxy": "127.0.0.1",
        }
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def stop(self):
        self._server.shutdown()
        self._server.server_close()

    def _entry(self, path):
        return {
            "type": "file",
            "path": path,
            "size": len(self.files[path]),
            "xetHash": next(
                key for key, data in self._contents.items() if data is self.files[path]
            ),
            "mtime": time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(self._times[path])),
        }

    def _tree(self, directory):
        prefix = f"{directory}/" if directory else ""
        entries = {}
        for path in [path for path in self.files if path.startswith(prefix)]:
            name, slash, _ = path.removeprefix(prefix).partition("/")
            folder = {"type": "directory", "path": prefix + name}
            entries[name] = folder if slash else self._entry(path)
        return list(entries.values())

    def _add_shard(self, shard):
        records = _RECORD.iter_unpack(shard[_RECORD.size : len(shard) - len(shard) % _RECORD.size])
        for file_hash, flags, n_terms, _, _ in records:
            if file_hash == _END_OF_FILES:
                return
            chunks = []
            for _ in range(n_terms):
                xorb_hash, _, _, first, end = next(records)
                chunks += self._xorbs[_hash_text(xorb_hash)][first:end]
            self._contents[_hash_text(file_hash)] = b"".join(chunks)
            n_skipped = (n_terms if flags & _HAS_VERIFICATION else 0) + bool(flags & _HAS_METADATA)
            for _ in range(n_skipped):
                next(records)

    def _apply_batch(self, lines):
        for operation in map(json.loads, lines.splitlines()):
            path = operation["path"]
            if operation["type"] == "deleteFile":
                self.files.pop(path, None)
            else:
                self.files[path] = self._contents[operation["xetHash"]]
                self._times[path] = operation["mtime"] / 1000

    def _download(self, path, byte_range):
        if path not in self.files:
            return 404, {}, {"X-Error-Code": "EntryNotFound"}
        first, last = map(int, byte_range.removeprefix("bytes=").split("-"))
        data = self.files[path][first : last + 1]
        self.sent_bytes += len(data)
        return 206, data, {}

    def _answer_for_xet(self, parts, body):
        match parts:
            case ["xorbs" | "shards", *_] if self.refuses_uploads:
                return 403, {}, {}
            case ["xorbs", _, xorb_hash]:
                self._xorbs[xorb_hash] = _chunks_of(body)
                return 200, {"was_inserted": True}, {}
            case ["shards"]:
                self._add_shard(body)
                return 200, {"result": 1}, {}
        return 404, {}, {}  # hf_xet then does without its newer requests

    def _answer_for_bucket(self, parts, body):
        match parts:
            case []:
                info = {"id": BUCKET, "private": True, "createdAt": "2026-01-01T00:00:00.000Z"}
                return 200, info | {"size": 0, "totalFiles": len(self.files)}, {}
            case ["tree", *directory]:
                return 200, self._tree("/".join(directory)), {}
            case ["paths-info"]:
                paths = [path for path in json.loads(body)["paths"] if path in self.files]
                return 200, [self._entry(path) for path in paths], {}
            case ["xet-write-token"]:
                end = int(time.time()) + 3600
                headers = {
                    "X-Xet-Cas-Url": self._endpoint,
                    "X-Xet-Access-Token": TOKEN,
                    "X-Xet-Token-Expiration": end,
                }
                return 200, {"casUrl": self._endpoint, "accessToken": TOKEN, "exp": end}, headers
            case ["batch"]:
                self._apply_batch(body)
                return 200, {}, {}
        return 404, {}, {}

    def answer(self, path, headers, body):
        """Returns the status, the body as bytes or as data for JSON, and the headers."""
        if headers["Authorization"] != f"Bearer {TOKEN}":
            return 401, {"error": "Invalid username or password."}, {}
        with self._lock:
            match unquote(urlsplit(path).path).split("/")[1:]:
                case ["v1", *parts]:
                    return self._answer_for_xet(parts, body)
                case ["api", "buckets", user, name, *parts] if f"{user}/{name}" == BUCKET:
                    return self._answer_for_bucket(parts, body)
                case ["buckets", _, _, "resolve", *parts]:
                    return self._download("/".join(parts), headers["Range"])
        return 404, {"error": "Repository not found"}, {"X-Error-Code": "RepoNotFound"}


class _Handler(BaseHTTPRequestHandler):
    def _serve(self):
        request = self.rfile.read(int(self.headers["Content-Length"] or 0))
        status, body, headers = self.server.hub.answer(self.path, self.headers, request)
        if not isinstance(body, bytes):
            body, headers = (
                json.dumps(body).encode(),
                headers | {"Content-Type": "application/json"},
            )
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = _serve

    def log_message(self, *_):
        pass
