#!/usr/bin/env bash
# paramiko 5.1.0: a pipelined SFTP file ignores that the server has refused a write.
#
# Expected: set_pipelined() documents that close() collects the answers, and may raise their errors.
# Seen: write() and close() succeed. The file has the right size, and zeros in place of the refused
# block. put() is pipelined too, and its check of the size passes.
# Remedy: write the last byte after set_pipelined(False). That write checks all earlier answers.
set -euo pipefail
"$(dirname "$0")/with" paramiko==5.1.0 asyncssh==2.26.0 <<'END'
import asyncio
import io
import tempfile
from pathlib import Path

import asyncssh
import paramiko

DATA = b"x" * 100_000


class Login(asyncssh.SSHServer):
    def begin_auth(self, username):
        return False


class Files(asyncssh.SFTPServer):
    def write(self, file, offset, data):
        if offset == 0:
            raise asyncssh.SFTPFailure("the disk is full for a moment")
        return super().write(file, offset, data)


def put(sftp, path):
    sftp.putfo(io.BytesIO(DATA), path, confirm=True)


def pipeline(sftp, path, waits_at_the_end=False):
    with sftp.open(path, "wb", bufsize=0) as file:
        file.set_pipelined(True)
        file.write(DATA[:-1])
        file.set_pipelined(not waits_at_the_end)
        file.write(DATA[-1:])


def outcome(port, write, *arguments):
    with paramiko.Transport(("127.0.0.1", port)) as transport, tempfile.TemporaryDirectory() as root:
        transport.start_client()
        transport.auth_none("test")
        try:
            write(transport.open_sftp_client(), f"{root}/file", *arguments)
        except OSError as error:
            return str(error)
        stored = Path(root, "file").read_bytes()
        return f"success, with {stored.count(0)} zeros in {len(stored)} bytes"


async def main():
    keys = [asyncssh.generate_private_key("ssh-ed25519")]
    server = await asyncssh.listen(
        "127.0.0.1", 0, server_factory=Login, server_host_keys=keys, sftp_factory=Files
    )
    ways = [put], [pipeline], [pipeline, True]
    return [await asyncio.to_thread(outcome, server.get_port(), *way) for way in ways]


with_put, pipelined, remedied = asyncio.run(main())
print(f"put(): {with_put}; pipelined: {pipelined}; with a last write that waits: {remedied}")
assert with_put == pipelined == "success, with 32768 zeros in 100000 bytes"
assert remedied == "the disk is full for a moment"
END
