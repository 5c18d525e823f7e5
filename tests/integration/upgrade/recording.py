"""A recording is what a release has left behind, as the file recorded/VERSION.tar.gz:

  state/               the state directory of a server that was killed after the half "before"
  before, after        the frames of both halves of cases.py: a request, its reply, and so on
  fields.json          the numbers of the fields that the release had in each message
  held.safetensors     after 0.18.0: the export of the case HeldWeights after the half "before"
  shares/              after 0.18.0: the state directories 0 and 1 after spread_job.py's "before"

A hello with the name of a case begins each connection.
"""

import collections
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading

HERE = os.path.dirname(os.path.abspath(__file__))
TOP = os.path.dirname(os.path.dirname(os.path.dirname(HERE)))
sys.path.insert(0, os.path.join(TOP, "tests", "support"))

import wire  # noqa: E402  (after the path is set)
from protobuf import FIELDS, Message  # noqa: E402
from server import Server  # noqa: E402

EXPORT = "held.safetensors"

# Fields that depend on the machine, the time or the options. Messages of errors may change, too.
VARIABLE = {
    "Request": {"id", "job_id", "defer"},
    "Response": {"id"},
    "Status": {"message"},
    "Hello": {"host", "client_id"},
    "HelloResult": {
        "server_version",
        "max_header_bytes",
        "max_body_bytes",
        "memory_left",
        "unix_path",
        "ticket",
        "proof",
        "survives",
        "heartbeat_ms",
        "started_us",
        "server_id",
    },
    "JobStatus": {"job_id"},
    "Push": {"hold_ms", "waited_ms"},
    "PushResult": {"job_id"},
    "RoundStatus": {"age_ms", "state"},
    "Pull": {"wait_ms", "as_list"},
    "PullResult": {"origin", "job_id"},
}

Frame = collections.namedtuple("Frame", "message body")


class Build:
    """The server, the library and the Python package of a source tree."""

    def __init__(self, build):
        self.build = os.path.abspath(build)
        self.server = os.path.abspath(os.path.join(build, "bin", "gradfoldd"))
        self.library = os.path.abspath(os.path.join(build, "client", "libgradfold.so.0"))
        self.tree = TOP

    @classmethod
    def of_tree(cls, tree):
        build = cls(os.path.join(tree, "build", "release"))
        build.tree = tree
        return build

    def serve(self, state):
        return Server("--state-dir", state, "--memory", "512M", unix=True, program=self.server)

    @contextlib.contextmanager
    def serve_until_killed(self, state):
        server = self.serve(state).start()
        try:
            yield server
        finally:
            server.kill()

    def run(self, command, folder=None, variables=None):
        clean = {k: v for k, v in os.environ.items() if not k.startswith("GRADFOLD_")}
        packages = os.path.abspath(os.path.join(self.tree, "client", "python"))
        programs = os.path.dirname(self.server), os.path.dirname(sys.executable), clean["PATH"]
        return subprocess.run(
            command,
            cwd=folder,
            capture_output=True,
            text=True,
            check=False,
            env={
                **clean,
                **(variables or {}),
                "PATH": os.pathsep.join(programs),
                "GRADFOLD_LIBRARY": self.library,
                "PYTHONPATH": os.pathsep.join([packages, os.path.join(self.build, "python")]),
            },
        )

    def run_cases(self, half, address, *arguments):
        cases = os.path.join(HERE, "cases.py")
        done = self.run([sys.executable, cases, half, "%s:%d" % address, *arguments])
        assert done.returncode == 0, done.stderr

    def run_spread_job(self, half, shares):
        with (
            self.serve_until_killed(os.path.join(shares, "0")) as first,
            self.serve_until_killed(os.path.join(shares, "1")) as second,
        ):
            addresses = ",".join("%s:%d" % server.address for server in (first, second))
            done = self.run([sys.executable, os.path.join(HERE, "spread_job.py"), half, addresses])
        assert done.returncode == 0, done.stderr


def state_folder():
    return tempfile.TemporaryDirectory(prefix="gradfold-")


def read_frame(file, kind):
    """Returns the next frame that is no heartbeat, or None at the end."""
    while prefix := file.read(wire.PREFIX.size):
        _, header_bytes, body_bytes = wire.PREFIX.unpack(prefix)
        frame = Frame(
            wire.decode(kind, file.read(header_bytes), is_strict=False), file.read(body_bytes)
        )
        if not frame.message.has("heartbeat"):
            return frame
    return None


def job_ids(message):
    """Yields each job_id in a message, and in the messages within it."""
    for name in filter(message.has, FIELDS[message._kind]):
        value = getattr(message, name)
        if name == "job_id":
            yield value
        elif isinstance(value, Message):
            yield from job_ids(value)


def encode(frame, **changes):
    return wire.frame(frame.message.copy(**changes).encode(), frame.body)


@contextlib.contextmanager
def connect(address):
    """Yields a function that sends a request to a server and returns the reply."""
    with socket.create_connection(address, wire.DEADLINE) as sock, sock.makefile("rb") as file:

        def ask(request):
            sock.sendall(encode(request))
            return read_frame(file, "Response")

        yield ask


@contextlib.contextmanager
def listen(answer):
    """Yields the address of a server that replies answer(request), to one client at a time."""
    failures = []

    def serve():
        with contextlib.suppress(OSError):  # of accept(), at the end
            while True:
                with listener.accept()[0] as sock, sock.makefile("rb") as file:
                    while request := read_frame(file, "Request"):
                        sock.sendall(encode(reply(request), id=request.message.id))

    def reply(request):
        try:
            return answer(request)
        except AssertionError as failure:
            failures.append(failure)
            return Frame(wire.new("Response", status=wire.new("Status", code=wire.INTERNAL)), b"")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield listener.getsockname()
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            if failures:
                raise failures[0]


class Recording:
    def __init__(self, path):
        self.path = path
        with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
            subprocess.run(
                ["tar", "-xzf", path, "-C", folder, "before", "after", "fields.json"], check=True
            )
            with open(os.path.join(folder, "fields.json"), encoding="ascii") as file:
                self.fields = json.load(file)
            self.halves = {
                half: self._read(os.path.join(folder, half)) for half in ("before", "after")
            }

    @staticmethod
    def _read(path):
        """Returns {name of a case: [(request, reply)]}."""
        cases = {}
        with open(path, "rb") as file:
            while request := read_frame(file, "Request"):
                if request.message.has("hello"):
                    pairs = cases.setdefault(request.message.hello.client, [])
                pairs.append((request, read_frame(file, "Response")))
        return cases

    def unpack_state(self, folder):
        options = "--no-same-owner", "--strip-components=1"
        subprocess.run(["tar", "-xzf", self.path, "-C", folder, *options, "state"], check=True)

    def meaning(self, value):
        """What the recorded release reads in a frame or a message: it skips newer fields."""
        if isinstance(value, (list, tuple)):
            return [self.meaning(item) for item in value]
        if not isinstance(value, Message):
            return value
        kind = value._kind
        if kind == "JobSpec" and not value.has("reduction"):  # all releases read that as SUM
            value = value.copy(reduction=1)
        return {
            name: self.meaning(getattr(value, name))
            for name, field in FIELDS[kind].items()
            if value.has(name)
            and field.number in self.fields[kind]
            and name not in VARIABLE.get(kind, ())
        }
