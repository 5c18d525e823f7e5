"""Saves the workers of a real `gradfold run` their imports, which are most of a restart.

The launcher starts STAND_IN. A fork of forkserver.py then runs the script with the network, the
arguments and the environment of that process. When one of the two ends, so does the other.
"""

import contextlib
import ctypes
import fcntl
import os
import runpy
import signal
import socket
import struct
import sys
import threading
from pathlib import Path

from forkserver import fork

STAND_IN = """
import os, socket, sys
connection = socket.socket(socket.AF_UNIX)
connection.connect(os.environ["HELD_FOLDER"] + "/socket")
sys.exit(connection.recv(2) != b"ok")
"""


@contextlib.contextmanager
def serving(directory, script):
    """Yields the process id of the worker for that of each stand-in. directory: HELD_FOLDER"""
    workers = {}

    def serve():
        with contextlib.suppress(OSError):  # the listener was shut down
            while True:
                with listener.accept()[0] as connection:
                    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                    stand_in, _, _ = struct.unpack("iII", credentials)
                    workers[stand_in] = fork(_work, connection, stand_in, script).pid

    with socket.create_server(f"{directory}/socket", family=socket.AF_UNIX) as listener:
        threading.Thread(target=serve, daemon=True).start()
        try:
            yield workers
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _work(connection, stand_in, script):
    import torch

    from gradfold._worker import prepare

    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)  # when the stand-in ends
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
    process = Path(f"/proc/{stand_in}")
    for namespace in ("net", "uts"):
        assert ctypes.CDLL(None).setns(os.open(process / "ns" / namespace, os.O_RDONLY), 0) == 0
    for stream in (1, 2):
        os.dup2(os.open(process / f"fd/{stream}", os.O_WRONLY | os.O_APPEND), stream)
    os.chdir(process / "cwd")
    variables, words = ((process / n).read_text().split("\0")[:-1] for n in ("environ", "cmdline"))
    os.environ.clear()
    os.environ.update(variable.split("=", 1) for variable in variables)
    sys.argv = words[2:]  # after "python -u"
    torch.set_num_threads(1)
    prepare()
    runpy.run_path(script, run_name="__main__")
    torch.distributed.destroy_process_group()
    connection.send(b"ok")
