"""Clients that end their sending side after their last request.

Over TCP, the server then sends "G", the first byte of its next reply. If the client has closed the
connection, the server gets an error."""

import socket
import ssl
import unittest

import wire
from case import ServerCase, push_message, tensor
from test_tls import SecureConnection, SecureServer, any_server
from wire import ACCEPTED, F32, OK, node


class HalfClosed(ServerCase):
    UNIX = True

    def test_all_requests_are_answered(self):
        job = self.vector_job(2)
        for unix, address in enumerate((self.server.address, self.server.unix)):
            conn = wire.Connection(address)
            self.addCleanup(conn.close)
            message, body = push_message(job, [tensor(0, [1, 2])], round=unix)
            push = conn.send("push", message, body)
            pulls = [conn.send("pull", job=job, round=unix, wait_ms=10000) for _ in range(3)]
            conn.sock.shutdown(socket.SHUT_WR)
            self.assertEqual(conn.wait(push).result.verdict, ACCEPTED)
            self.until_metric("pulls_waiting", 3)
            if not unix:
                self.assertEqual(conn.sock.recv(1, socket.MSG_PEEK), b"G")
            self.accept(job, round=unix, final=True)
            for pull in pulls:
                self.assertEqual(self.values(self.expect(conn.wait(pull), OK)), [[1, 2]])
            self.assertTrue(conn.ended())

    def test_a_closed_connection_is_noticed_although_a_pull_waits(self):
        job = self.vector_job(2)
        for address in (self.server.address, self.server.unix):
            conn = wire.Connection(address)
            conn.send("pull", job=job, round=0, wait_ms=3600000)
            self.until_metric("pulls_waiting", 1)
            conn.close()
            self.until_metric("pulls_waiting", 0)


class EndingTls:
    """A socket with TLS that can send close_notify and then receive more data."""

    def __init__(self, sock):
        self.sock, self.received, self.sent = sock, ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = any_server().wrap_bio(self.received, self.sent, server_hostname="gradfoldd")
        self.repeat(self.tls.do_handshake)

    def repeat(self, function, *arguments):
        while True:
            try:
                return function(*arguments)
            except ssl.SSLWantReadError:
                self.sock.sendall(self.sent.read())
                self.received.write(self.sock.recv(65536))

    def sendall(self, data):
        self.repeat(self.tls.write, data)
        self.sock.sendall(self.sent.read())

    def recv_into(self, view):
        return self.repeat(self.tls.read, len(view), view)

    def end(self):
        try:
            self.tls.unwrap()
        except ssl.SSLWantReadError:
            self.sock.sendall(self.sent.read())

    def close(self):
        self.sock.close()


class HalfClosedTls(unittest.TestCase):
    def test_all_requests_are_answered_after_close_notify(self):
        with SecureServer() as server:
            other = SecureConnection(server)
            spec = wire.new("JobSpec", name="job", nodes=[node(F32, [2])], world_size=1)
            self.assertEqual(other.call("create_job", spec=spec).code, OK)
            self.addCleanup(other.close)
            conn = wire.Connection(server.address)
            self.addCleanup(conn.close)
            conn.sock = EndingTls(conn.sock)
            self.assertEqual(conn.call("hello", protocol=1, token=server.token()).code, OK)
            pull = conn.send("pull", job="job", round=0, wait_ms=10000)
            conn.sock.end()
            self.assertEqual(conn.read(1), b"G")  # the server has noticed the end
            message, body = push_message("job", [tensor(0, [1, 2])], final=True)
            self.assertEqual(other.call("push", message, body).result.verdict, ACCEPTED)
            _, size, body_size = wire.PREFIX.unpack(b"G" + conn.read(wire.PREFIX.size - 1))
            reply = wire.Reply(bytes(conn.read(size)), conn.read(body_size))
            self.assertEqual((reply.id, reply.code), (pull, OK))
