"""The memory and the permissions of keys. python/client/test_kv.py tests their values."""

import wire
from test_tokens import TokenCase, narrow
from wire import OK, PERMISSION_DENIED


class Memory(TokenCase):
    def test_keys_stay_within_the_quota_of_the_token(self):
        conn, _ = self.greet(narrow(self.root, "job=small", f"memory={2**20}"))
        spec = wire.new("JobSpec", name="small", world_size=1, durability=wire.IN_MEMORY)
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        for count in range(1024):
            reply = conn.call("put", job="small", key=str(count), value=bytes(1024))
            if reply.code != OK:
                break
        self.assertIn("of the token's", reply.message)
        self.assertGreater(count, 100)
        self.assertEqual(len(conn.call("read", job="small").result.keys), count)


class Rights(TokenCase):
    def test_only_workers_use_keys_and_nobody_sees_another_job(self):
        spec = wire.new("JobSpec", name="a", part="keys", world_size=1, durability=wire.IN_MEMORY)
        self.assertEqual(self.greet(self.root)[0].call("create_job", spec=spec).code, OK)
        for rules, put, read in [
            (("role=worker", "job=a", "worker=3"), OK, OK),
            (("role=reader", "job=a"), PERMISSION_DENIED, PERMISSION_DENIED),
            (("role=metrics",), PERMISSION_DENIED, PERMISSION_DENIED),
            (("role=admin", "job=b"), PERMISSION_DENIED, PERMISSION_DENIED),
        ]:
            with self.subTest(rules):
                conn, _ = self.greet(narrow(self.root, *rules))
                for value in (b"value", None):
                    reply = conn.call("put", job="a", part="keys", key="key", value=value)
                    self.assertEqual(reply.code, put)
                self.assertEqual(conn.call("read", job="a").code, read)
