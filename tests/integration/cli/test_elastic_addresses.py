# Tests all_addresses.c, snapshot.c.
"""gradfoldctl with an elastic job that several servers know."""

import pathlib
import shutil
import subprocess

import wire
from raw_training import RawTraining, succeed
from server import Server
from tool import SECONDS, Case, binary
from wire import new


def listed(addresses):
    return ",".join("%s:%d" % address for address in addresses)


class ElasticServers(Case):
    def serve(self, *options, **fields):
        server = Server(*options, **fields).start()
        self.addCleanup(server.stop)
        return server

    def expect_deleted(self, servers):
        for server in servers:
            self.assertNotIn('"fit"', server.http("/v1/jobs"))

    def test_delete_reaches_clones_and_a_server_with_two_names(self):
        with Server("--state-dir", self.path("a")) as original:
            RawTraining(original, "fit")
        shutil.copytree(self.path("a"), self.path("b"))
        clones = [self.serve("--state-dir", self.path(name)) for name in "ab"]
        addresses = [clones[0].address, clones[1].address, ("localhost", clones[0].address[1])]
        self.output("delete", "--server", listed(addresses), "fit")
        self.expect_deleted(clones)

    def test_delete_reaches_each_address_of_a_name(self):
        if subprocess.run(["unshare", "-rm", "true"], capture_output=True, check=False).returncode:
            self.skipTest("needs the right to make namespaces")
        first = self.serve()
        port = first.address[1]
        servers = [first, self.serve(listen=[f"127.0.0.2:{port}"])]
        for server in servers:
            RawTraining(server, "fit")
        hosts = pathlib.Path(self.path("hosts"))
        hosts.write_text("::1 pool\n127.0.0.1 pool\n127.0.0.2 pool\n")
        script = 'mount --bind "$0" /etc/hosts && RESOLV_MULTI=on exec "$@"'
        command = [binary("gradfoldctl"), "delete", "--server", f"pool:{port}", "fit"]
        subprocess.run(
            ["unshare", "-rm", "sh", "-c", script, hosts, *command], check=True, timeout=SECONDS
        )
        self.expect_deleted(servers)

    def test_status_follows_a_failover_before_the_next_checkpoint(self):
        replica, origin = self.serve(), self.serve()
        training = RawTraining(origin, "fit")
        self.addCleanup(training.close)
        training.train(2)
        run = training.connect().call("load", job="fit").result.job_id
        worker = replica.connect()
        self.addCleanup(worker.close)
        settings = new("ElasticSpec", microbatches=4)
        part = {"part": "checkpoint", "elastic": True, "internal": True, "world_size": 1}
        spec = new("JobSpec", name="fit", elastic_spec=settings, **part)
        succeed(worker.call("create_job", spec=spec, run=run))
        status = ("status", "--server", listed([replica.address, origin.address]))
        self.assertRegex(self.output(*status), r"fit +step 2 .* no workers")
        succeed(worker.call("claim", job="fit", step=2, lineage=1, want=wire.WANT_RESUME))
        self.assertRegex(self.output(*status), r"fit +step 2 .* running")
