# Tests close_command.c, job_parts.c, joined_job.c, pulled_job.c, shares.c.
"""gradfoldctl with a job that is divided: spread over a pool, or into parts by its program."""

import contextlib
import json
import pathlib
import subprocess
import sys
import urllib.request

import numpy as np
import pytest
import tensor_file
from case import push_message, tensor
from server import Server
from tool import SECONDS, UNREACHABLE, USAGE, Case, binary, numbers
from wire import F64, OK, frame, new

import gradfold
from gradfold import Node, Part

NODES = [Node("weight", (256, 512)), Node("bias", (3,)), Node("fixed", (99_999,), "f32", False)]
ONES = {"w": np.ones(4, np.float32)}


def gradient(seed):
    random = np.random.default_rng(seed)
    return {node.name: random.standard_normal(node.shape, np.float32) for node in NODES[:2]}


def listed(servers):
    return ",".join("{}:{}".format(*server.address) for server in servers)


class Pool(Case):
    """Each test has three servers of its own, because it may stop them."""

    def setUp(self):
        super().setUp()
        self.pool = [self.serve() for _ in range(3)]
        self.name = f"job-{next(numbers)}"
        self.client = gradfold.connect(listed(self.pool))
        self.addCleanup(self.client.close)

    def serve(self, **more):
        server = Server(**more).start()
        self.addCleanup(server.stop)
        return server

    def environment(self, **more):
        return super().environment(**{"GRADFOLD_SERVER": listed(self.pool), **more})

    def run_with_note(self, *arguments):
        """The command succeeds, and may write to standard error."""
        command = [binary(), *arguments]
        return subprocess.run(
            command, env=self.environment(), capture_output=True, text=True, check=True
        )

    def row(self, text):
        [row] = [line for line in text.splitlines() if line.startswith(self.name + " ")]
        return " ".join(row.split())

    def holders(self):
        return [server for server in self.pool if self.name in server.http("/v1/jobs")]


class SpreadJob(Pool):
    def setUp(self):
        super().setUp()
        self.job = self.client.create_job(self.name, NODES, 3, spread=True)

    def push_whole(self, round, *workers):
        for worker in workers:
            self.client.push(self.job, round, worker, 0, gradient(worker), final=True)

    def share_of(self, server):
        return json.loads(server.http(f"/v1/jobs/{self.name}"))["spread"]["shares"][0]

    def push_to_share(self, server, tensors=(), **fields):
        with contextlib.closing(server.connect()) as conn:
            message, body = push_message(self.name, tensors, **fields)
            id = conn.take_id()
            header = new("Request", id=id, push=message, spread=True).encode()
            conn.sock.sendall(frame(header, body))
            assert conn.wait(id).code == OK

    def push_one_piece(self, server, worker):
        """Only the stamp of a first piece arrives, as if the worker were killed."""
        self.push_to_share(server, [tensor(len(NODES), [1, 2, 3, 4, 0], F64)], worker=worker)

    def replace_with_empty(self, server):
        address = listed([server])
        server.stop()
        self.pool[self.pool.index(server)] = self.serve(listen=[address])
        return address

    def test_one_row_has_the_model_and_the_missing_workers(self):
        self.push_whole(0, 0, 1, 2)
        self.push_whole(1, 1)
        for command in ("status", "top"):
            text = self.output(command)
            assert self.row(text).startswith(f"{self.name} 3 512 KiB ")
            self.assertRegex(self.row(text), r" 1 1/3 .* 0,2$")
            assert f"{self.name}: is spread over 3 servers\n" in text
        [job] = self.json("status", self.name)["jobs"]
        size = 4 * (256 * 512 + 3)
        assert (job["spread"]["shares"], job["spread"]["gradient_bytes"]) == ([0, 1, 2], size)
        assert job["rounds"][-1]["pushes"] == 1 and job["rounds"][-1]["bytes"] >= size
        memory = [json.loads(one.http("/v1/jobs"))["jobs"][0] for one in self.pool]
        assert job["job_memory_bytes"] == sum(one["job_memory_bytes"] for one in memory)
        assert self.output("jobs") == self.name + "\n"
        text = self.output("describe", self.name)
        assert "spread over 3 servers" in text and "[256,512]" in text and "slice" not in text
        assert self.json("describe", self.name)["spread"] == {"servers": 3}

    def test_the_retained_rounds_are_those_that_the_user_asked_for(self):
        for round in range(5):
            self.push_whole(round, 0, 1, 2)
        self.client.pull(self.job, 4)
        for job in self.json("status", self.name)["jobs"][0], self.json("describe", self.name):
            assert [round["round"] for round in job["rounds"]] == [3, 4, 5]
            assert job["spec"]["retain_rounds"] == 2
        with self.assertRaisesRegex(gradfold.NotFound, "retain_rounds=2"):
            self.client.pull(self.job, 0)
        with self.assertRaisesRegex(gradfold.ResourceExhausted, "retain_rounds 128; at most 127"):
            self.client.create_job("long", NODES, 1, retain_rounds=128, spread=True)

    def test_a_worker_with_half_a_push_is_missing_whichever_server_has_it(self):
        for worker, server in enumerate(self.pool):
            self.push_one_piece(server, worker)
            [job] = self.json("status", self.name)["jobs"]
            [round] = job["rounds"]
            assert round["unfinished_workers"] == list(range(worker + 1))
            assert (round["missing_workers"], job["state"] != "idle") == ([0, 1, 2], True)

    def test_the_round_is_that_of_the_slowest_share(self):
        self.push_whole(0, 0, 1)
        for server in self.pool[:2]:
            self.push_to_share(server, worker=2, final=True)
            self.assertRegex(self.row(self.output("status")), r" 0 2/3 .* 2 \(.*: 2\)$")
        self.output("close", self.name)
        self.assertRegex(self.row(self.output("status")), r" 1 0/3 ")

    def test_one_server_shows_its_share_as_a_share(self):
        for server in self.pool:
            text = self.output("status", self.name, "--server", listed([server]))
            assert f"this is only share {self.share_of(server)} of 3. To see the whole" in text
        assert sorted(map(self.share_of, self.pool)) == [0, 1, 2]

    def test_status_names_a_server_that_is_down_or_has_lost_its_share(self):
        self.push_whole(0, 0)
        self.client.close()
        address = self.replace_with_empty(self.pool[1])
        assert f"{address} HAS NO SHARE" in self.output("status", self.name)
        self.pool[1].stop()
        done = self.run_tool("status", "--timeout", "1s", status=UNREACHABLE)
        assert f"{self.name}: {address} DOES NOT ANSWER" in done.stdout

    def test_the_dashboard_command_joins_the_shares(self):
        self.push_whole(0, 1)
        command = [binary(), "dashboard", "--port", "0"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=self.environment()) as process:
            try:
                address = process.stdout.readline().split()[0].decode()
                answers = []
                for path in ("v1/jobs", f"v1/jobs/{self.name}"):
                    with urllib.request.urlopen(address + path, timeout=SECONDS) as answer:
                        answers.append(json.load(answer))
            finally:
                process.kill()
        [summary], job = answers[0]["jobs"], answers[1]
        assert summary["spread"]["shares"] == job["spread"]["shares"] == [0, 1, 2]
        assert job["rounds"][-1]["missing_workers"] == [0, 2]

    def test_close_gives_the_sum_of_the_whole_pushes_and_export_has_it(self):
        assert "no worker has pushed" in self.error("close", self.name)
        self.push_whole(0, 0, 2)
        assert self.output("close", self.name) == f"round 0 of job {self.name} is closed\n"
        self.output("export", self.name, "sums")
        header, _ = tensor_file.read(self.path("sums"))
        assert set(header) == {"weight", "bias", "gradfold.checksum", "__metadata__"}
        assert header["weight"]["shape"] == [256, 512]
        for name in ("weight", "bias"):
            expected = gradient(0)[name] + gradient(2)[name]
            assert tensor_file.tensor_bytes(self.path("sums"), name) == expected.tobytes()

    def test_close_fails_if_the_round_is_lost_and_the_next_round_works(self):
        self.push_whole(0, 0)
        self.push_one_piece(self.pool[1], 1)
        assert "is closed, but lost" in self.error("close", self.name)
        assert "ROUND_LOST" in self.error("export", self.name, "sums")
        assert not pathlib.Path(self.path("sums")).exists()
        self.push_whole(1, 0)
        assert self.output("close", self.name) == f"round 1 of job {self.name} is closed\n"

    def test_a_partial_list_changes_nothing(self):
        self.push_whole(0, 0)
        for some in (self.pool[:1], self.pool[1:]):
            for command in (["delete"], ["close"], ["export", "sums"]):
                said = self.error(command[0], self.name, *command[1:], "--server", listed(some))
                assert f"spread over 3 servers, and this list has {len(some)}" in said
                assert "INVALID_ARGUMENT" in said
        assert self.client.describe(self.name).open_round == 0
        assert self.output("delete", self.name) == f"job {self.name} is deleted\n"
        assert self.holders() == []

    def test_delete_removes_the_rest_of_a_job_with_a_lost_share(self):
        self.client.close()
        self.replace_with_empty(self.pool[0])
        done = self.run_with_note("delete", self.name)
        assert "only 2 of the 3 shares" in done.stderr and done.stdout == ""
        assert self.holders() == []


class Parts(Pool):
    def create_parts(self, *part_numbers):
        parts = [Part(self.name, f"p{i}", number) for i, number in enumerate(part_numbers)]
        return [self.client.create_job(part, ONES, 2) for part in parts]

    def push_ones(self, parts, round, *workers):
        for part in parts:
            for worker in workers:
                self.client.push(part, round, worker, 0, ONES, final=True)

    def open_rounds(self, parts):
        return [self.client.describe(part.part).open_round for part in parts]

    @pytest.mark.slow
    @pytest.mark.ci
    def test_status_shows_the_part_that_waits_and_close_ends_only_that_round(self):
        for part_numbers in ((0, 1, 2), (0, 3, 6), (0, 0, 0), (1, 2, 4)):
            self.name = f"job-{next(numbers)}"
            parts = self.create_parts(*part_numbers)
            self.push_ones(parts[:2], 0, 0, 1)
            self.push_ones(parts[2:], 0, 0)
            line = (
                f"part p2:{part_numbers[2]} waits in round 0 with 1/2 final workers; missing: 1\n"
            )
            assert line in self.output("status", self.name) and line in self.output("top")
            self.push_ones(parts[:1], 1, 0)
            said = self.output("close", self.name)
            self.assertRegex(said, rf"^round 0 of job {self.name} is clos(ed|ing) in all 3 parts")
            assert self.open_rounds(parts) == [1, 1, 1]
            assert [self.client.pull(part, 0)["w"][0] for part in parts] == [2, 2, 1]

    def test_close_leaves_internal_parts_alone(self):
        parts = self.create_parts(0, 1)
        self.create_part(self.name, "own", internal=True, to=self.holders()[0])
        self.push_ones(parts, 0, 0)
        assert "in all 2 parts" in self.output("close", self.name)

    def test_close_closes_no_part_if_it_cannot_close_all(self):
        parts = self.create_parts(0, 1, 2)
        self.push_ones(parts[:2], 0, 0)
        assert "part 'p2' of job" in self.error("close", self.name)
        assert "has not begun" in self.error("close", self.name, "--round", 1)
        assert self.open_rounds(parts) == [0, 0, 0]
        self.output("close", self.name, "--part", "p1:1")
        assert self.open_rounds(parts) == [0, 1, 0]

    def test_close_closes_no_part_while_a_server_is_down(self):
        [first] = self.create_parts(0)
        [down, _] = [server for server in self.pool if server not in self.holders()]
        self.push_ones([first], 0, 0)
        down.stop()
        said = self.error("close", self.name, "--timeout", "1s", status=UNREACHABLE)
        assert "may have a part" in said and self.open_rounds([first]) == [0]

    def test_a_job_without_parts_needs_only_its_own_server(self):
        job = self.client.create_job(self.name, ONES, 2)
        [down, _] = [server for server in self.pool if server not in self.holders()]
        self.push_ones([job], 0, 0)
        down.stop()
        done = self.run_with_note("close", self.name, "--timeout", "1s")
        assert f"{listed([down])} does not answer" in done.stderr
        assert self.client.pull(job, 0)["w"][0] == 1

    def test_export_refuses_a_job_whose_other_parts_are_on_other_servers(self):
        parts = self.create_parts(1)
        self.push_ones(parts, 0, 0, 1)
        assert "it has parts" in self.error("export", self.name, "sums", status=USAGE)
        self.push_ones([self.client.create_job(self.name, ONES, 2)], 0, 0, 1)
        assert "it has parts" in self.error("export", self.name, "sums", status=USAGE)
        self.output("export", self.name, "sums", "--part", "p0:1")


CREATE = """import gradfold, sys
with gradfold.connect(sys.argv[1]) as client:
    print(client.create_job(sys.argv[2], [gradfold.Node("w", (4,))], 1, spread=True).n_servers)"""


class Names(Pool):
    def create_at_name(self, port):
        """The name "pool" has two addresses. The list also has an ordinary server."""
        if subprocess.run(["unshare", "-rm", "true"], capture_output=True, check=False).returncode:
            self.skipTest("needs the right to make namespaces")
        hosts = self.path(self.write("hosts", "127.0.0.1 pool\n127.0.0.2 pool\n"))
        script = 'mount --bind "$0" /etc/hosts && RESOLV_MULTI=on exec "$@"'
        servers = f"{listed(self.pool[:1])},pool:{port}"
        command = [sys.executable, "-c", CREATE, servers, self.name]
        return subprocess.run(
            ["unshare", "-rm", "sh", "-c", script, hosts, *command],
            env=self.environment(PYTHONPATH=":".join(sys.path)),
            capture_output=True,
            text=True,
            timeout=SECONDS,
            check=False,
        )

    def test_a_name_of_several_servers_is_refused_and_leaves_nothing(self):
        port = self.pool[1].address[1]
        self.pool.append(self.serve(listen=[f"127.0.0.2:{port}"]))
        said = self.create_at_name(port).stderr
        assert "InvalidArgument" in said and "the name 'pool' leads to several servers" in said
        assert self.holders() == []

    def test_a_name_with_two_addresses_of_one_server_is_accepted(self):
        port = self.pool[1].address[1]
        self.pool[1].stop()
        self.pool[1] = self.serve(listen=[f"127.0.0.1:{port}", f"127.0.0.2:{port}"])
        done = self.create_at_name(port)
        assert done.stdout == "2\n", done.stderr
        assert self.holders() == self.pool[:2]
