# Tests _torch_utils/interrupt.py.
"""A Ctrl-C is noticed while the main thread waits in PyTorch's C++, where Python handles none."""

import subprocess
import sys

from server import SCALE

WAITS_IN_CPP = """
import os, signal, sys, threading, time, torch
from gradfold._torch_utils.interrupt import interrupt

def main_waits():
    return sys._current_frames()[threading.main_thread().ident].f_code.co_name == "wait"

def press_ctrl_c():
    while not (has_started and main_waits()):
        time.sleep(0.05)
    print("before:", interrupt.is_stuck)
    os.kill(os.getpid(), signal.SIGINT)
    while not interrupt.is_stuck:
        time.sleep(0.05)
    print("after:", interrupt.is_stuck)
    future.set_result(None)

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
sys.setswitchinterval(1000)  # the other thread then runs only while the main thread waits
interrupt.watch()
future, has_started = torch.futures.Future(), False
threading.Thread(target=press_ctrl_c).start()
has_started = True
try:
    future.wait()
    time.sleep(1000)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_a_main_thread_that_cannot_handle_ctrl_c_counts_as_stuck():
    command = [sys.executable, "-c", WAITS_IN_CPP]
    output = subprocess.check_output(command, text=True, timeout=30 * SCALE)
    assert output.splitlines() == ["before: False", "after: True", "interrupted"]
