"""The description of a job names the hosts of the workers that it waits for."""

import json

from case import ServerCase, push_message
from server import wait_until
from wire import F32, OK, node


class Members(ServerCase):
    def test_a_missing_worker_has_a_host_and_a_silence(self):
        job = self.create([node(F32, [2])], 3)
        others = [self.connect(), self.connect()]
        for worker, host in enumerate(("box-1", "box-2 \x1b[31m")):
            self.assertEqual(others[worker].call("hello", protocol=1, host=host).code, OK)
            self.assertEqual(
                others[worker].call("push", push_message(job, worker=worker, final=True)[0]).code,
                OK,
            )
        self.accept(job, worker=2, final=True)
        self.accept(job, worker=0, round=1, final=True)

        def silent():
            missing = json.loads(self.server.http(f"/v1/jobs/{job}"))["missing"]
            return [(m["worker"], m["host"]) for m in missing if m["silent_ms"] >= 100]

        wait_until(lambda: silent() == [(1, "box-2"), (2, "")], "two silent workers")
