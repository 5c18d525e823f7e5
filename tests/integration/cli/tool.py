"""Runs gradfoldctl in a new folder for each test."""

import itertools
import json
import os
import subprocess
import tempfile
import unittest

import server
from case import push_message, tensor
from wire import DTYPE_NAMES, F32, OK, SCALE, new
from wire import node as wire_node

TOP = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))
SECONDS = 30 * SCALE
DONE, FAILED, USAGE, FILE, UNREACHABLE, TIMEOUT, INTERRUPTED = 0, 1, 2, 3, 4, 5, 130
NOBODY = "127.0.0.1:1"  # no server listens on this port
DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}

numbers = itertools.count(1)


def binary(name="gradfoldctl"):
    return os.path.join(server.BIN[0], name)


class Case(unittest.TestCase):
    """Starts a server for each class and a folder for each test."""

    server_options = ()

    @classmethod
    def setUpClass(cls):
        cls.server = server.Server(*cls.server_options).start()
        cls.addClassCleanup(cls.server.stop)

    def setUp(self):
        self.folder = tempfile.mkdtemp(prefix="gradfold-cli-")
        self.addCleanup(subprocess.run, ["rm", "-rf", self.folder], check=True)

    def environment(self, **more):
        host, port = self.server.address
        clean = {k: v for k, v in os.environ.items() if not k.startswith("GRADFOLD")}
        return {
            **clean,
            "GRADFOLD_LIBRARY": os.environ["GRADFOLD_LIBRARY"],
            "GRADFOLD_SERVER": f"{host}:{port}",
            "GRADFOLD_TIMEOUT": f"{int(SECONDS)}s",
            "TMPDIR": self.folder,
            **more,
        }

    def path(self, name):
        return os.path.join(self.folder, name)

    def write(self, name, text):
        with open(self.path(name), "w", encoding="utf-8") as file:
            file.write(text)
        return name

    def run_tool(self, *arguments, stdin="", status=DONE, **environment):
        """Runs the program, checks the exit status and returns the finished process."""
        done = subprocess.run(
            [binary(), *map(str, arguments)],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=SECONDS,
            cwd=self.folder,
            check=False,
            env=self.environment(**environment),
        )
        logged = f"gradfoldctl {' '.join(map(str, arguments))}\n{done.stdout}{done.stderr}"
        self.assertEqual(done.returncode, status, logged)
        for word in server.SANITIZER_WORDS:
            self.assertNotIn(word, done.stderr, logged)
        if status == DONE:
            self.assertEqual(done.stderr, "", logged)
        else:
            self.assertNotEqual(done.stderr, "", logged)
        return done

    def output(self, *arguments, **more):
        return self.run_tool(*arguments, **more).stdout

    def json(self, *arguments, **more):
        return json.loads(self.output(*arguments, "--json", **more))

    def error(self, *arguments, status=FAILED, **more):
        """Returns standard error. Standard output must be empty."""
        done = self.run_tool(*arguments, status=status, **more)
        self.assertEqual(done.stdout, "")
        return done.stderr

    def push(self, job, worker=0, values=(), final=True, to=None, **fields):
        """Pushes a vector to node 0, or nothing, in the open round. to: a server; None: the first
        one"""
        conn = (to or self.server).connect()
        fields = {"round": None, **fields}
        message, body = push_message(
            job, [tensor(0, values)] if len(values) else [], worker=worker, final=final, **fields
        )
        reply = conn.call("push", message, body)
        conn.close()
        self.assertEqual(reply.code, OK, reply)

    def create_part(self, job, part, number=0, internal=False, to=None):
        spec = new(
            "JobSpec",
            name=job,
            nodes=[wire_node(F32, [1])],
            world_size=2,
            part=part,
            number=number,
            internal=internal,
        )
        conn = (to or self.server).connect()
        reply = conn.call("create_job", spec=spec)
        conn.close()
        self.assertEqual(reply.code, OK, reply)

    def server_of(self, job):
        return self.server

    def create(self, nodes, world_size=1, **fields):
        """Creates a job with a new name and returns the name."""
        name = f"job-{next(numbers)}"
        nodes = [wire_node(**{**one, "dtype": DTYPES[one["dtype"]]}) for one in nodes]
        spec = new("JobSpec", name=name, nodes=nodes, world_size=world_size, **fields)
        conn = self.server_of(name).connect()
        reply = conn.call("create_job", spec=spec)
        conn.close()
        self.assertEqual(reply.code, OK, reply)
        return name


def node(name, dtype, shape, **more):
    return {"name": name, "dtype": dtype, "shape": list(shape), **more}
