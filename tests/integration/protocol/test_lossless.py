"""After a Hello with `lossless`, both directions consist of sections."""

import struct
import unittest

import sections
import wire
from case import ServerCase, push_message, tensor
from wire import MALFORMED, OK

ELEMENTS = 2048
VALUES = struct.pack(f"<{ELEMENTS}f", *range(ELEMENTS))


class Sections:
    """Replaces the socket of a connection. It sends raw sections, and expects raw ones."""

    def __init__(self, conn):
        self.sock, self._left = conn.sock, 0

    def __getattr__(self, name):
        return getattr(self.sock, name)

    def sendall(self, data):
        self.sock.sendall(sections.raw(data))

    def recv_into(self, view):
        if self._left == 0:
            header = b""
            while len(header) < sections.HEADER.size:
                header += self.sock.recv(1) or b"no section"
            self._left, kind = sections.HEADER.unpack(header)
            assert kind == sections.RAW
        count = self.sock.recv_into(view[: self._left])
        self._left -= count
        return count


class Lossless(ServerCase):
    def agreed(self):
        conn = self.connect()
        reply = self.expect(conn.call("hello", protocol=1, lossless=True), OK)
        self.assertTrue(reply.result.lossless)
        conn.sock = Sections(conn)
        return conn

    def send_push(self, conn, job, body_sections):
        message, body = push_message(job, [tensor(0, data=VALUES)], final=True)
        number = conn.take_id()
        head = wire.frame(wire.request_header("push", number, message), body)[: -len(body)]
        conn.sock.sock.sendall(sections.raw(head) + body_sections)
        return number

    def test_push_in_raw_and_encoded_sections_has_its_bits(self):
        conn, job = self.agreed(), self.vector_job(ELEMENTS)
        body = sections.raw(VALUES[:3]) + sections.encoded(VALUES[3:-1]) + sections.raw(VALUES[-1:])
        self.expect(conn.wait(self.send_push(conn, job, body)), OK)
        self.assertEqual(self.pull(job, conn=conn, wait_ms=20000).body, VALUES)

    def test_damaged_section_ends_the_connection_and_does_not_count(self):
        good = sections.encoded(VALUES)
        job = self.vector_job(ELEMENTS)
        for name, body in {
            "changed bit": good[:-9] + bytes([good[-9] ^ 1]) + good[-8:],
            "more than declared": sections.encoded(VALUES * 2, declared=len(VALUES)),
            "less than declared": sections.encoded(VALUES[4:], declared=len(VALUES)),
            "beyond the limit": sections.encoded(bytes(65540)),
            "no checksum": sections.encoded(VALUES, checksum=False),
            "empty": sections.raw(b""),
        }.items():
            with self.subTest(name):
                conn = self.agreed()
                self.send_push(conn, job, body + bytes(200000))
                reply = self.expect(conn.receive(), MALFORMED, "damaged")
                self.assertEqual(reply.id, 0)
                self.assertTrue(conn.ended())
        self.assertEqual(self.rounds(job)[0].pushes, 0)

    def test_later_hello_changes_nothing(self):
        plain = self.connect()
        self.expect_alive(plain)
        for conn in (plain, self.agreed()):
            reply = self.expect(conn.call("hello", protocol=1, lossless=True), OK)
            self.assertFalse(reply.result.lossless)
            self.expect_alive(conn)

    def test_offer_before_a_pipelined_request_is_declined(self):
        conn = self.connect()
        conn.send_raw(
            wire.frame(wire.request_header("hello", 1, protocol=1, lossless=True))
            + wire.frame(wire.request_header("list_jobs", 2))
        )
        self.assertFalse(self.expect(conn.wait(1), OK).result.lossless)
        self.expect(conn.wait(2), OK)


if __name__ == "__main__":
    unittest.main()
