"""A small file system for a state directory, which a test can fill."""

import os
import shutil
import subprocess
import tempfile
import unittest

MOUNTS = {
    "tmpfs": 'mount -t tmpfs -o "size=$1" none "$2"',
    "ext4": 'truncate -s "$1" "$2/image" && mkfs.ext4 -q -m 0 -b 4096 "$2/image" && '
    'mount -o loop "$2/image" "$2"',
}


class SmallDisk:
    """A file system in a mount namespace of its own. It survives the servers that run there."""

    def __init__(self, kind, size):
        """kind: "tmpfs" or "ext4". size: such as "24M"."""
        self.user = [] if os.geteuid() == 0 else ["--user"]
        if kind == "ext4" and (
            self.user
            or not shutil.which("mkfs.ext4")
            or not os.access("/dev/loop-control", os.W_OK)
        ):
            raise unittest.SkipTest("needs root, mkfs.ext4 and loop devices")
        self.folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.holder = subprocess.Popen(
            [
                "unshare",
                *self.user,
                *(["--map-root-user"] if self.user else []),
                "--mount",
                "sh",
                "-c",
                f"{MOUNTS[kind]} && echo && exec cat",
                "sh",
                size,
                self.folder.name,
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        if self.holder.stdout.readline() != b"\n":
            self.close()
            raise unittest.SkipTest(f"needs the right to mount {kind} in a namespace of its own")
        self.state_dir = os.path.join(self.folder.name, "state")
        self.filler = f"/proc/{self.holder.pid}/root{self.folder.name}/filler"

    def enter(self, server):
        """Makes a server that is not started yet run where the file system is mounted."""
        user = ["--user", "--preserve-credentials"] if self.user else []
        server.command = [
            "nsenter",
            "--target",
            str(self.holder.pid),
            *user,
            "--mount",
            *server.command,
        ]
        return server

    def fill(self):
        with open(self.filler, "ab", buffering=0) as file:
            for size in (1 << 20, 4096, 4096):
                try:
                    while file.write(bytes(size)) == size:
                        pass
                except OSError:
                    pass
                os.fsync(file.fileno())  # ext4 then gives back what it had kept for this file

    def free(self):
        os.unlink(self.filler)

    def close(self):
        self.holder.stdin.close()
        self.holder.wait()
        self.holder.stdout.close()
        self.folder.cleanup()
