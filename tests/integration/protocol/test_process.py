# Tests server/main.c, thread_pool.c.
"""The server process: start, stop, listeners, and limits of connections and descriptors."""

import contextlib
import glob
import os
import re
import resource
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest

import pytest
import wire
from case import push_message, tensor
from server import Server, binary, has_sanitizer, wait_until
from wire import F32, OK, UNAVAILABLE, node

LONG = int(wire.DEADLINE * 1000)


def make_job(conn, name="job", **fields):
    spec = wire.new("JobSpec", name=name, nodes=[node(F32, [2])], world_size=2, **fields)
    return conn.call("create_job", spec=spec).code


def has_ipv6():
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
        return True
    except OSError:
        return False


class DefaultState(unittest.TestCase):
    """A server on a fixed port, without --state-dir."""

    def setUp(self):
        with Server() as server:  # finds a free port
            self.listen = "{}:{}".format(*server.address)
        folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.addCleanup(folder.cleanup)
        self.home = folder.name

    def make(self, home=None, *options):
        return Server(
            *options, listen=(self.listen,), environment={"XDG_STATE_HOME": home or self.home}
        )

    def test_jobs_survive_sigkill(self):
        first = self.make().start()
        conn = first.connect()
        self.assertEqual(make_job(conn, "a"), OK)
        self.assertEqual(make_job(conn, "b"), OK)
        conn.close()
        first.kill()
        with self.make() as server:
            with self.assertRaisesRegex(AssertionError, "Address already in use"):
                self.make().start()
            conn = server.connect()
            self.assertEqual(len(conn.call("list_jobs").result.jobs), 2)
            self.assertEqual(conn.call("delete_job", job="a").code, OK)
            self.assertEqual(conn.call("delete_job", job="b", when_needed=True).code, OK)
            conn.close()

    def test_a_port_that_is_in_use_for_a_moment_gives_no_server_without_its_state(self):
        host, _, port = self.listen.rpartition(":")
        is_over = threading.Event()

        def take_and_free_port():
            while not is_over.wait(0.001):
                with contextlib.suppress(OSError), socket.create_server((host, int(port))):
                    time.sleep(0.001)

        with self.make() as server, contextlib.closing(server.connect()) as conn:
            self.assertEqual(make_job(conn), OK)
        rival = threading.Thread(target=take_and_free_port)
        rival.start()
        self.addCleanup(rival.join)
        self.addCleanup(is_over.set)
        for _ in range(40):
            try:
                server = self.make().start()
            except AssertionError as refusal:
                self.assertIn("Address already in use", str(refusal))
                continue
            with contextlib.closing(server.connect()) as conn:
                jobs = conn.call("list_jobs").result.jobs
            server.kill()
            self.assertEqual(len(jobs), 1)

    def test_a_server_without_jobs_keeps_its_id(self):
        ids = set()
        for _ in range(2):
            with self.make() as server:
                ids.add(server.connect().call("hello", protocol=1).result.server_id)
        self.assertEqual(len(ids), 1)

    def test_the_socket_of_a_killed_server_is_deleted_and_that_of_a_running_one_stays(self):
        default = {"GRADFOLDD_UNIX": None}
        with Server(environment=default) as running:
            killed = Server(environment=default).start()
            killed.kill()
            with Server(environment=default) as last:  # or a server of another test is faster
                wait_until(lambda: not os.path.exists(os.path.dirname(killed.unix)), "the deletion")
            self.assertFalse(os.path.exists(os.path.dirname(last.unix)))
            self.assertTrue(os.path.exists(running.unix))

    def test_damage_of_the_last_record_is_not_taken_for_an_interrupted_write(self):
        first = self.make().start()
        conn = first.connect()
        self.addCleanup(conn.close)
        self.assertEqual(make_job(conn, "the-last-job"), OK)
        first.kill()
        [path] = glob.glob(f"{self.home}/gradfold/state/*/log")
        with open(path, "r+b") as log:
            log.seek(log.read().rindex(b"the-last-job"))
            log.write(b"x")
        with self.make() as server:
            self.assertRegex(server.log(), "Z error .*is damaged")


class Stop(unittest.TestCase):
    def test_sigterm_and_sigint_end_an_idle_server(self):
        for number in (signal.SIGTERM, signal.SIGINT):
            server = Server().start()
            server.process.send_signal(number)
            server.finish()

    @pytest.mark.slow
    @pytest.mark.ci
    def test_idle_exit_ends_a_server_that_no_worker_uses(self):
        with Server("--idle-exit", "1s") as server:
            conn = server.connect()
            time.sleep(2.5)  # the test needs real time to pass
            self.assertEqual(make_job(conn), OK)
            server.stopping = True
            conn.close()
            server.finish()

    @pytest.mark.slow
    @pytest.mark.ci
    def test_a_pause_does_not_count_as_idle_time(self):
        with Server("--idle-exit", "3s") as server:
            server.process.send_signal(signal.SIGSTOP)
            time.sleep(4)  # the test needs real time to pass
            server.process.send_signal(signal.SIGCONT)
            time.sleep(0.2)  # for the timer that is overdue
            with contextlib.closing(server.connect()) as conn:
                self.assertEqual(make_job(conn), OK)

    def test_waiting_pulls_are_answered_unavailable(self):
        with Server() as server:
            conns = [server.connect() for _ in range(5)]
            self.assertEqual(make_job(conns[0]), OK)
            ids = [conn.send("pull", job="job", round=0, wait_ms=LONG) for conn in conns]
            wait_until(lambda: "\ngradfoldd_pulls_waiting 5\n" in server.http("/metrics"), "pulls")
            server.terminate()
            for conn, id in zip(conns, ids):
                self.assertEqual(conn.wait(id).code, UNAVAILABLE)
                conn.close()

    def test_half_sent_pushes_do_not_hold_up_the_stop(self):
        with Server() as server:
            conn = server.connect()
            self.assertEqual(make_job(conn), OK)
            message, body = push_message("job", [tensor(0, [1, 2])])
            header = wire.request_header("push", 9, message)
            conn.send_raw(wire.PREFIX.pack(wire.MAGIC, len(header), len(body)) + header + body[:3])
            silent = server.connect()
            server.connect().send_raw(b"GFD1")
            self.assertTrue(conn.quiet(0.05))
            start = time.monotonic()
            server.stop()
            self.assertLess(time.monotonic() - start, 8 * wire.SCALE)
            conn.close()
            silent.close()

    def test_a_stop_under_load_is_clean(self):
        with Server() as server:
            conn = server.connect()
            self.assertEqual(make_job(conn), OK)
            message, body = push_message("job", [tensor(0, [1, 2])])

            def load():
                own = server.connect()
                try:
                    for i in range(1_000_000):
                        if own.call("push", message.copy(sequence=i), body).code != OK:
                            break
                except OSError, EOFError:
                    pass
                own.close()

            threads = [threading.Thread(target=load) for _ in range(4)]
            for thread in threads:
                thread.start()
            wait_until(
                lambda: conn.call("describe_job", job="job").result.job.rounds[0].pushes > 200,
                "200 pushes",
            )
            server.stop()
            for thread in threads:
                thread.join()

    def test_what_was_accepted_is_answered_before_the_end(self):
        with Server() as server:
            conn = server.connect()
            self.assertEqual(make_job(conn), OK)
            message, body = push_message("job", [tensor(0, [1, 2])])
            ids = [conn.send("push", message.copy(sequence=i), body) for i in range(500)]
            self.assertEqual(conn.wait(ids[0]).code, OK)
            server.terminate()
            codes = []
            try:
                for id in ids[1:]:
                    codes.append(conn.wait(id).code)
            except EOFError, ConnectionResetError:
                pass
            self.assertEqual(codes, sorted(codes, key=lambda code: code == UNAVAILABLE))
            self.assertLessEqual(set(codes), {OK, UNAVAILABLE})

    def test_the_port_is_free_again_at_once(self):
        with Server() as server:
            conn = server.connect()
            self.assertEqual(make_job(conn), OK)
            port = server.address[1]
        with Server(listen=(f"127.0.0.1:{port}",)) as again:
            self.assertEqual(again.address[1], port)

    def test_more_signals_while_it_stops_do_not_hurt(self):
        with Server() as server:
            conns = [server.connect() for _ in range(20)]
            self.assertEqual(make_job(conns[0]), OK)
            server.terminate()

            def ended():
                if server.process.poll() is None:
                    server.process.send_signal(signal.SIGTERM)
                    server.process.send_signal(signal.SIGINT)
                return server.process.poll() is not None

            wait_until(ended, "the exit", pause=0.001)
            for conn in conns:
                conn.close()


class Listeners(unittest.TestCase):
    def refused(self, *options):
        """Checks that the server does not start, and that it prints the reason."""
        done = subprocess.run(
            [binary(), *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=20 * wire.SCALE,
            check=False,
        )
        self.assertNotEqual(done.returncode, 0, done.stdout)
        self.assertGreater(done.returncode, 0, "ended by a signal")
        return done.stdout.decode()

    def test_several_listeners_serve_the_same_jobs(self):
        listen = ["127.0.0.1:0", "127.0.0.1:0"] + (["[::1]:0"] if has_ipv6() else [])
        with Server(listen=listen) as server:
            self.assertEqual(len(server.listeners), len(listen))
            conns = [server.connect(i) for i in range(len(listen))]
            self.assertEqual(make_job(conns[0]), OK)
            for conn in conns:
                self.assertEqual(conn.call("list_jobs").result.jobs, ["job"])
                conn.close()

    @unittest.skipUnless(has_ipv6(), "no IPv6 here")
    def test_ipv6(self):
        with Server(listen=("[::1]:0",)) as server:
            self.assertEqual(server.address[0], "::1")
            conn = server.connect()
            self.assertEqual(conn.call("hello", protocol=1).code, OK)
            conn.close()

    def test_only_a_server_for_other_machines_makes_an_identity(self):
        for address, options, made in (
            ("0.0.0.0:0", (), True),
            ("127.0.0.1:0", (), False),
            ("0.0.0.0:0", ("--insecure",), False),
        ):
            with (
                tempfile.TemporaryDirectory() as folder,
                Server("--identity", folder, *options, listen=(address,)) as server,
            ):
                self.assertEqual(os.path.exists(os.path.join(folder, "identity.pem")), made)
                conn = wire.Connection(("127.0.0.1", server.address[1]))
                self.assertEqual(conn.call("list_jobs").code, wire.UNAUTHENTICATED if made else OK)
                conn.close()

    def test_only_a_server_that_is_open_to_the_network_without_tokens_warns(self):
        for address, options, warnings in (
            ("0.0.0.0:0", ("--insecure",), 1),
            ("0.0.0.0:0", (), 0),
            ("127.0.0.1:0", ("--insecure",), 0),
        ):
            with (
                tempfile.TemporaryDirectory() as folder,
                Server("--identity", folder, *options, listen=(address,)) as server,
            ):
                self.assertEqual(server.log().count("without a token"), warnings)

    def test_an_address_in_use_is_refused(self):
        with Server() as server:
            text = self.refused(
                "--listen", f"127.0.0.1:{server.address[1]}", "--admin", "127.0.0.1:0"
            )
            self.assertIn(str(server.address[1]), text)

    def test_nonsense_is_refused(self):
        for options in (
            ["--listen", "nowhere"],
            ["--listen", "127.0.0.1:99999"],
            ["--no-such-option"],
            ["--memory", "many"],
            ["--memory", "-1"],
            ["--threads", "-3"],
            ["--log-level", "loud"],
            ["--log-format", "xml"],
            ["--max-connections", "0"],
            ["--idle-timeout", "soon"],
            ["--admin", "x"],
            ["stray"],
        ):
            with self.subTest(options):
                self.assertIn(options[-1].lstrip("-"), self.refused(*options))

    def test_options_may_come_from_the_environment(self):
        with Server(environment={"GRADFOLDD_MAX_BODY_BYTES": "4096"}) as server:
            conn = server.connect()
            self.assertEqual(conn.call("hello", protocol=1).result.max_body_bytes, 4096)
            conn.close()

    def test_help_names_every_option(self):
        text = subprocess.run(
            [binary(), "--help"], stdout=subprocess.PIPE, check=True
        ).stdout.decode()
        for option in (
            "listen",
            "port-file",
            "insecure",
            "memory",
            "max-body-bytes",
            "max-connections",
            "threads",
            "io-threads",
            "log-level",
            "log-format",
            "admin",
        ):
            self.assertIn("--" + option, text)

    def test_json_logs_are_json_lines(self):
        import json

        server = Server("--log-format", "json").start()
        conn = server.connect()
        self.assertEqual(make_job(conn), OK)
        conn.close()
        log = server.log()
        server.stop()
        lines = [json.loads(line) for line in log.splitlines()]
        self.assertTrue(any("job" in json.dumps(line) for line in lines))

    def test_only_the_debug_log_tells_the_story_of_a_push(self):
        story = (
            r"push offered peer=(\S+) id=3 job=job worker=1 sequence=8 final=1 bytes=8\n"
            r".*staging granted peer=\1\n.*body received peer=\1\n"
            r".*push accepted peer=\1 id=3 job=job round=0\n"
            r".*fold task started job=job round=0\n.*round closed job=job round=0 "
            r".*push is a duplicate peer=\1 id=5 "
        )
        logs = {}
        for level in ("info", "debug"):
            with Server("--log-level", level) as server:
                conn = server.connect()
                make_job(conn)
                pushes = [
                    push_message("job", [tensor(0, [1, 2])], 8, worker=worker, final=True)
                    for worker in (0, 1)
                ]
                for push in pushes:
                    conn.call("push", *push)
                conn.call("pull", job="job", round=0, wait_ms=LONG)
                conn.call("push", *pushes[1])
                conn.close()
                logs[level] = server.log()
        self.assertRegex(logs["debug"], re.compile(story, re.DOTALL))
        self.assertNotIn("push", logs["info"])

    def test_refusals_that_the_log_leaves_out_are_counted(self):
        """A missing job is normal, and does not count."""
        refusals = 1000
        with Server() as server, contextlib.closing(server.connect()) as conn:
            for _ in range(refusals):
                self.assertEqual(conn.call("describe_job", job="none").code, wire.NOT_FOUND)
                spec = wire.new("JobSpec", name="job", world_size=0)
                self.assertEqual(conn.call("create_job", spec=spec).code, wire.INVALID_ARGUMENT)

            def counted():
                log = server.log()
                left_out = re.findall(r" suppressed=(\d+)\n", log)
                return log.count(" request refused ") + sum(map(int, left_out)) == refusals

            wait_until(counted, "all refusals are in the log")
            self.assertIn(" suppressed=", server.log())

    def test_jobs_that_are_made_and_deleted_do_not_flood_the_log(self):
        with Server() as server, contextlib.closing(server.connect()) as conn:

            def is_limited():
                for _ in range(200):
                    conn.call("create_job", spec=wire.new("JobSpec", name="a", world_size=1))
                    conn.call("delete_job", job="a")
                return " suppressed=" in server.log()

            wait_until(is_limited, "lines are left out")

    @pytest.mark.slow
    def test_the_log_has_a_burst_of_lines_and_then_ten_a_second(self):
        began = time.monotonic()
        with Server() as server, contextlib.closing(server.connect()) as conn:
            for i in range(2000):
                spec = wire.new("JobSpec", name=f"job-{i}-", world_size=1)
                self.assertEqual(conn.call("create_job", spec=spec).code, OK)
                self.assertEqual(conn.call("delete_job", job=spec.name).code, OK)
            log, seconds = server.log(), time.monotonic() - began
        self.assertTrue(all(f"job-{i}-" in log for i in range(50)))
        self.assertLess(log.count("\n"), 350 + 11 * seconds)  # one more says how many are missing


class Limits(unittest.TestCase):
    def test_max_connections(self):
        with Server("--max-connections", "8") as server:
            conns = [server.connect() for _ in range(8)]
            for conn in conns:
                self.assertEqual(conn.call("list_jobs").code, OK)
            extra = [server.connect() for _ in range(20)]
            for conn in conns:
                self.assertEqual(conn.call("list_jobs").code, OK)
            for conn in conns + extra:
                conn.close()
            self.wait_served(server)

    def refusal_of_one_more(self, server, accepted):
        conns = [server.connect() for _ in range(accepted)]
        for conn in conns:
            self.assertEqual(conn.call("list_jobs").code, OK)
        conns.append(server.connect())
        message = conns[-1].receive().message
        for conn in conns:
            conn.close()
        return message

    def test_a_refused_connection_names_the_limit_that_was_reached(self):
        with Server("--max-connections", "2") as server:
            self.assertIn("GRADFOLDD_MAX_CONNECTIONS", self.refusal_of_one_more(server, 2))
        few = 1024, 1024
        with Server(preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, few)) as server:
            warning = re.search(r"hard limit of file descriptors.* possible=(\d+)", server.log())
            refusal = self.refusal_of_one_more(server, int(warning[1]))
            self.assertIn("hard limit of file descriptors", refusal)
            self.assertNotIn("GRADFOLDD_MAX_CONNECTIONS", refusal + server.log())

    def test_a_start_without_descriptors_says_why(self):
        server = Server(preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (4, 4)))
        with self.assertRaisesRegex(AssertionError, "cannot start.*too many open files"):
            server.start()

    def wait_served(self, server):
        def served():
            try:
                conn = server.connect()
                conn.sock.settimeout(1)
                try:
                    return conn.call("list_jobs").code == OK
                finally:
                    conn.close()
            except OSError, EOFError:
                return False

        wait_until(served, "a new connection is served", seconds=20 * wire.SCALE, pause=0.05)

    def test_all_threads_exist_when_the_server_is_ready(self):
        def count_threads(folding_threads):
            with Server("--threads", str(folding_threads)) as server:
                return len(os.listdir(f"/proc/{server.process.pid}/task"))

        self.assertEqual(count_threads(7) - count_threads(2), 5)

    def test_a_start_without_threads_says_why(self):
        if has_sanitizer(binary()):  # a sanitizer needs all addresses, so no limit can be set
            return

        def leave_room_for_few_stacks():
            resource.setrlimit(resource.RLIMIT_STACK, (8 << 20, 8 << 20))
            resource.setrlimit(resource.RLIMIT_AS, (256 << 20, 256 << 20))

        with self.assertRaisesRegex(AssertionError, "(?s)ended with 1.*lower --threads"):
            Server("--threads", "64", preexec=leave_room_for_few_stacks).start()

    def test_descriptors_exhausted(self):
        def few():
            resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))

        with Server(preexec=few) as server:
            first = server.connect()
            self.assertEqual(make_job(first), OK)
            conns = [server.connect() for _ in range(150)]
            wait_until(lambda: "new connections have to wait" in server.log(), "the warning")
            self.assertEqual(first.call("list_jobs").result.jobs, ["job"])
            # a server that calls accept() in a busy loop would write many log lines in this time
            time.sleep(0.5)
            self.assertLess(os.path.getsize(server.log_path), 200_000)
            for conn in conns:
                conn.close()
            self.wait_served(server)
            self.assertEqual(first.call("list_jobs").result.jobs, ["job"])
            first.close()

    def test_descriptors_exhausted_do_not_burn_the_cpu(self):
        def few():
            resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))

        with Server(preexec=few) as server:
            conns = [server.connect() for _ in range(150)]

            def ticks():
                with open(f"/proc/{server.process.pid}/stat", encoding="ascii") as file:
                    fields = file.read().rpartition(")")[2].split()
                return int(fields[11]) + int(fields[12])

            before = ticks()
            time.sleep(1)
            self.assertLess(ticks() - before, 0.5 * os.sysconf("SC_CLK_TCK"))
            for conn in conns:
                conn.close()


if __name__ == "__main__":
    unittest.main()
