"""A file system with one file that can be opened, but never closed: its close() waits for ever."""

import contextlib
import ctypes
import os
import struct
import tempfile
import threading

MNT_FORCE, MNT_DETACH = 1, 2
LOOKUP, GETATTR, OPEN, FLUSH, INIT = 1, 3, 14, 25, 26
ENOSYS = 38
libc = ctypes.CDLL(None, use_errno=True)


def attributes(node):
    mode = 0o40755 if node == 1 else 0o100644
    return struct.pack("<6Q10I", node, 0, 0, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, 4096, 0)


ANSWERS = {
    INIT: lambda node: struct.pack("<4I2H2I2H8I", 7, 31, 0, 0, 1, 1, 4096, 1, 1, 0, *[0] * 8),
    LOOKUP: lambda node: struct.pack("<4Q2I", 2, 0, 60, 60, 0, 0) + attributes(2),
    GETATTR: lambda node: struct.pack("<Q2I", 60, 0, 0) + attributes(node),
    OPEN: lambda node: struct.pack("<Q2I", 1, 0, 0),
}


class StuckFile:
    """`fd` is the open file. Raises OSError if this process may not mount."""

    def __init__(self):
        self.folder = tempfile.mkdtemp(prefix="gradfold-")
        self.fd = None
        self.device = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={self.device},rootmode=40000,user_id=0,group_id=0"
        if libc.mount(b"stuck", self.folder.encode(), b"fuse", 0, options.encode()) != 0:
            os.close(self.device)
            os.rmdir(self.folder)
            raise OSError(ctypes.get_errno(), "cannot mount")
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()
        self.fd = os.open(os.path.join(self.folder, "file"), os.O_RDONLY)

    def serve(self):
        try:
            while True:
                request = os.read(self.device, 1 << 17)
                _, operation, unique, node = struct.unpack_from("<IIQQ", request)
                if operation == FLUSH:
                    continue  # close() waits for this answer
                answer = ANSWERS[operation](node) if operation in ANSWERS else b""
                error = 0 if operation in ANSWERS else -ENOSYS
                os.write(self.device, struct.pack("<IiQ", 16 + len(answer), error, unique) + answer)
        except OSError:  # unmounted
            pass

    def end(self):
        """Lets everybody go on who waits in close()."""
        libc.umount2(self.folder.encode(), MNT_FORCE)
        with contextlib.suppress(OSError):  # the file system is gone
            os.close(self.fd)
        libc.umount2(self.folder.encode(), MNT_DETACH)
        self.thread.join()
        os.close(self.device)
        os.rmdir(self.folder)
