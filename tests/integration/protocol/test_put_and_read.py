"""The keys of a part: Put and Read."""

import os
import tempfile
import time

import wire
from case import ServerCase, numbers
from server import Server, wait_until
from test_tokens import TokenCase, narrow
from wire import NOT_FOUND, OK, PERMISSION_DENIED, UNAVAILABLE

LONG_MS = int(wire.DEADLINE * 2000)  # longer than a test waits for a reply


def put_message(job, key, value, **fields):
    return wire.new(
        "Put",
        **{
            "job": job,
            "key": key,
            "value": value,
            "writer": 7,
            "sequence": next(numbers),
            **fields,
        },
    )


def found(reply):
    return {one.key: (one.version, one.value) for one in reply.result.keys}


def state_dir(case):
    folder = tempfile.TemporaryDirectory(prefix="gradfold-")
    case.addClassCleanup(folder.cleanup)
    return "--state-dir", os.path.join(folder.name, "state")


class Keys(ServerCase):
    """The server has a state directory."""

    @classmethod
    def setUpClass(cls):
        cls.OPTIONS = ("--io-threads", "2", *state_dir(cls))
        super().setUpClass()

    def setUp(self):
        super().setUp()
        self.job = self.create([], internal=True)

    def restart(self):
        self.server.kill()
        self.server.folder.cleanup()
        type(self).server = Server(*self.OPTIONS).start()
        self.conn = self.connect()

    def put(self, key, value, **fields):
        message = put_message(self.job, key, value, **fields)
        return self.expect(self.conn.call("put", message), OK).result.version

    def read(self, **fields):
        return self.expect(self.conn.call("read", job=self.job, **fields), OK)

    def waiting_read(self, **fields):
        """Returns a function that waits for the reply."""
        conn = self.connect()
        id = conn.send(
            "read",
            job=self.job,
            after_version=self.read().result.version,
            wait_ms=LONG_MS,
            **fields,
        )
        self.expect_alive(conn)
        self.assertEqual(conn.kept, {})
        return lambda: conn.wait(id)

    def test_a_read_gets_a_prefix_or_one_key(self):
        large = os.urandom(4_000_000)
        a, ab, _ = self.put("a", b""), self.put("aä", large), self.put("b", b"\0\xff")
        self.assertTrue(found(self.read(prefix="a")) == {"a": (a, b""), "aä": (ab, large)})
        self.assertEqual(found(self.read(prefix="a", exact=True)), {"a": (a, b"")})
        keys = self.read(without_values=True).result.keys
        self.assertEqual(
            [(one.key, one.has("value")) for one in keys],
            [("a", False), ("aä", False), ("b", False)],
        )
        self.put("a", None, exact=True)
        self.assertEqual(list(found(self.read())), ["aä", "b"])
        self.put("a", None)
        self.assertEqual(list(found(self.read())), ["b"])

    def test_a_read_of_too_much_is_refused_and_the_connection_goes_on(self):
        for key in "abcde":
            self.put(key, bytes(4_000_000))
        self.expect(self.conn.call("read", job=self.job), wire.RESOURCE_EXHAUSTED, "less at a time")
        self.assertEqual(len(self.read(without_values=True).result.keys), 5)

    def test_a_put_wakes_the_reads_of_its_key_only(self):
        a, b = self.waiting_read(prefix="a"), self.waiting_read(prefix="b")
        first, second = self.put("a", b"1"), self.put("b", b"2")
        self.assertEqual(found(a()), {"a": (first, b"1")})
        self.assertEqual(found(b()), {"b": (second, b"2")})

    def test_a_deleted_job_is_not_an_empty_one(self):
        reply = self.waiting_read()
        self.expect(self.conn.call("delete_job", job=self.job), OK)
        self.expect(reply(), NOT_FOUND)
        self.expect(self.conn.call("put", put_message(self.job, "a", b"")), NOT_FOUND)

    def test_a_stopping_server_answers_waiting_reads(self):
        reply = self.waiting_read()
        self.server.terminate()
        self.expect(reply(), UNAVAILABLE)
        self.server.finish()
        self.restart()

    def test_keys_and_the_answer_to_a_repeated_put_survive_a_kill(self):
        claim = put_message(self.job, "lock", b"mine", if_version=0, writer=8)
        version = self.conn.call("put", claim).result.version
        self.put("gone", b"")
        self.put("gone", None)
        self.restart()
        self.assertEqual(self.conn.call("put", claim).result.version, version)
        self.assertEqual(self.put("lock", b"other", if_version=0), 0)
        self.assertEqual(found(self.read()), {"lock": (version, b"mine")})

    def test_a_server_that_has_lost_the_job_repeats_no_version(self):
        self.job = self.create([], durability=wire.IN_MEMORY)
        before, started = self.put("a", b""), self.conn.call("hello", protocol=1).result.started_us
        self.restart()
        self.assertNotEqual(self.conn.call("hello", protocol=1).result.started_us, started)
        self.expect(self.conn.call("read", job=self.job), NOT_FOUND)
        self.create([], name=self.job)
        self.assertGreater(self.put("a", b""), before)


class Memory(ServerCase):
    """The keys that fill the memory must fit the log, however often they are put."""

    @classmethod
    def setUpClass(cls):
        cls.OPTIONS = ("--memory", "48MiB", "--job-timeout", "1s", *state_dir(cls))
        super().setUpClass()

    def fill(self, job):
        """Puts values until one is refused. Returns their number."""
        for count in range(100):
            reply = self.conn.call("put", put_message(job, str(count), bytes(2**18)))
            if reply.code != OK:
                self.expect(reply, wire.RESOURCE_EXHAUSTED, "the job needs another", "--memory")
                return count
        raise AssertionError("no value was refused")

    def create_large(self, conn):
        return conn.call("create_job", spec=self.spec([wire.node(wire.F32, [2**19])]))

    def test_keys_reserve_memory_and_keep_it_until_their_job_ends(self):
        job = self.create([], internal=True)
        count = self.fill(job)
        self.assertGreater(count, 10)
        self.expect(self.conn.call("put", put_message(job, "", None)), OK)
        other, reader = self.connect(), self.connect()
        self.expect(self.create_large(other), wire.RESOURCE_EXHAUSTED)
        for _ in range(8):
            self.assertEqual(self.fill(job), count)
        self.expect(reader.call("read", job=job, prefix="none"), OK)
        self.conn.close()
        reader.close()
        time.sleep(1.2)  # longer than --job-timeout
        self.expect(self.create_large(other), wire.RESOURCE_EXHAUSTED)
        self.expect(other.call("delete_job", job=job, when_needed=True), OK)
        wait_until(lambda: self.create_large(other).code == OK, "the memory of the keys")


class Rights(TokenCase):
    def test_only_workers_use_keys_and_nobody_sees_another_job(self):
        for rules, put, read in [
            (("role=worker", "job=a", "worker=3"), OK, OK),
            (("role=reader", "job=a"), PERMISSION_DENIED, PERMISSION_DENIED),
            (("role=metrics",), PERMISSION_DENIED, PERMISSION_DENIED),
            (("role=admin", "job=b"), PERMISSION_DENIED, PERMISSION_DENIED),
        ]:
            with self.subTest(rules):
                conn, _ = self.greet(narrow(self.root, *rules))
                for value in (b"value", None):
                    self.assertEqual(conn.call("put", put_message("a", "key", value)).code, put)
                self.assertEqual(conn.call("read", job="a").code, read)
