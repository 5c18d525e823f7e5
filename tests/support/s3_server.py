"""moto's S3 server on loopback, in front of which a test can refuse, throttle or hold requests."""

import io
import logging
import threading
from dataclasses import dataclass
from urllib.parse import unquote

import boto3
from moto.server import create_backend_app
from werkzeug.serving import make_server

SECRET = "secret-of-the-test"
STATUSES = {
    "AccessDenied": "403 Forbidden",
    "ExpiredToken": "400 Bad Request",
    "SlowDown": "503 Slow Down",
    "XMinioStorageFull": "507 Insufficient Storage",
}
HANG = "hang"
ADD_BYTES = "add bytes"  # the request succeeds, but the stored object is longer than its body


@dataclass
class Fault:
    """Hits the next `count` requests whose "METHOD /path?query authorization" has all words.

    The authorization contains the key's id, and the names of the signed headers.
    """

    code: str
    words: tuple[str, ...]
    count: float
    hits: int = 0


class S3Server:
    """Attributes:
    variables: The environment with which a client reaches the server.
    client: A client of boto3, which no fault hits.
        part_sizes: The bytes of each part that was uploaded.
    """

    def __init__(self):
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self._moto = create_backend_app("s3")
        self._faults, self._is_healed = [], threading.Event()
        self.part_sizes = []
        self._servers = [
            make_server("127.0.0.1", 0, application, threaded=True)
            for application in (self._answer, self._moto)
        ]
        for server in self._servers:
            threading.Thread(target=server.serve_forever, daemon=True).start()
        faulty, direct = (f"http://127.0.0.1:{server.port}" for server in self._servers)
        self.variables = {
            "AWS_ENDPOINT_URL": faulty,
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_MAX_ATTEMPTS": "1",  # s3fs has retries of its own
            "AWS_CONFIG_FILE": "/dev/null",
            "no_proxy": "127.0.0.1",
        }
        keys = {"aws_access_key_id": "test", "aws_secret_access_key": SECRET}
        self.client = boto3.client("s3", "us-east-1", endpoint_url=direct, **keys)

    def close(self):
        self.heal()
        for server in self._servers:
            server.shutdown()
            server.server_close()

    def add_fault(self, code, *words, count=float("inf")):
        self._faults.append(Fault(code, words, count))
        return self._faults[-1]

    def heal(self):
        """A request that has hung gets an error."""
        self._faults = []
        self._is_healed.set()
        self._is_healed = threading.Event()

    def _answer(self, environment, start_response):
        method, path = environment["REQUEST_METHOD"], environment["PATH_INFO"]
        request = f"{method} {path}?{unquote(environment['QUERY_STRING'])}"
        request += " " + environment.get("HTTP_AUTHORIZATION", "")
        for fault in self._faults:
            if fault.hits < fault.count and all(word in request for word in fault.words):
                fault.hits += 1
                body = environment["wsgi.input"].read(int(environment.get("CONTENT_LENGTH") or 0))
                if fault.code != ADD_BYTES:
                    return self._refuse(fault.code, start_response)
                body += b"\r\n0\r\n"
                environment |= {"wsgi.input": io.BytesIO(body), "CONTENT_LENGTH": str(len(body))}
        if method == "PUT" and "partNumber" in request:
            self.part_sizes.append(int(environment["CONTENT_LENGTH"]))
        return self._moto(environment, start_response)

    def _refuse(self, code, start_response):
        if code == HANG:
            self._is_healed.wait()
            code = "AccessDenied"
        start_response(STATUSES[code], [("Content-Type", "application/xml")])
        message = f"The test refuses the key {SECRET}"
        return [f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()]
