# Tests heartbeat.c.
"""A server whose kernel, like gVisor, does not tell when a client last acknowledged something."""

import contextlib
import ctypes
import os
import socket
import struct

import numpy as np
import pytest
import server
from harness import BUILD, list_of

import gradfold

SO_ATTACH_FILTER = 26
BPF_RETURN = 6


@pytest.fixture
def sandboxed():
    library = f"{BUILD}/bin/tests/libgvisor.so"
    assert os.path.exists(library), "build the target gvisor: LD_PRELOAD ignores a missing library"
    variables = {"LD_PRELOAD": library, "ASAN_OPTIONS": "verify_asan_link_order=0"}
    with server.Server(environment=variables) as running:
        yield running


def push(client, value):
    tensors = {"w": np.full(3, value, np.float32)}
    client.push(client.create_job("job", tensors, 2), 0, 0, 0, tensors, final=True)


def lose_connections_to(address):
    """Makes this process's sockets drop every packet, as a machine that has vanished does."""
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            with socket.fromfd(int(number), socket.AF_INET, socket.SOCK_STREAM) as own:
                if own.getpeername() == address:
                    own.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)


def test_a_worker_that_answers_keeps_its_place(sandboxed):
    address = list_of([sandboxed])
    with gradfold.connect(address) as first, gradfold.connect(address) as second:
        push(first, 1)
        with pytest.raises(gradfold.AlreadyExists):
            push(second, 2)


@pytest.mark.slow
def test_the_successor_of_a_lost_machine_can_continue(sandboxed):
    with gradfold.connect(list_of([sandboxed])) as first:
        push(first, 1)
        lose_connections_to(sandboxed.address)
        with gradfold.connect(list_of([sandboxed])) as second, pytest.raises(gradfold.Conflict):
            push(second, 2)
