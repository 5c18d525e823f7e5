"""The paths of the source tree and of the C build, and servers that end with the tests."""

import contextlib
import ctypes
import os
import signal
from pathlib import Path
from unittest import mock

import server
from ports import reserve_port

SUPPORT = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.dirname(os.path.dirname(SUPPORT))
PR_SET_PDEATHSIG = 1

# Settings of a user that a test must not see. Each would break the server or its clients.
USER_VARIABLES = {
    "GRADFOLDD_LISTEN": "nowhere",
    "GRADFOLDD_MEMORY": "none",
    "GRADFOLD_CA": "/nowhere",
    "GRADFOLD_CERT": "/nowhere",
    "GRADFOLD_CHECKPOINT_DIR": "s3://real-bucket",
    "GRADFOLD_INSECURE": "1",
    "GRADFOLD_KEY": "/nowhere",
    "GRADFOLD_SECRET": "real",
    "GRADFOLD_SERVER": "192.0.2.1:1",
    "GRADFOLD_SERVER_PID": "0",
    "GRADFOLD_TOKEN": "real",
    "GRADFOLD_TOKEN_FILE": "/nowhere",
    "NOTIFY_SOCKET": "/nowhere",
    "STATE_DIRECTORY": "/dev/null",
    "WATCHDOG_USEC": "1",
}


def _find_build():
    if os.environ.get("GRADFOLD_BUILD"):
        return os.path.abspath(os.environ["GRADFOLD_BUILD"])
    for preset in ("dev", "release"):
        if os.path.exists(f"{ROOT}/build/{preset}/bin/gradfoldd"):
            return f"{ROOT}/build/{preset}"
    return f"{ROOT}/build/wheel"  # of `pip install -e .`


BUILD = _find_build()


def die_with_the_tests():
    """Runs in a new process. The kernel kills the process if the tests crash."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def has_ended(pid):
    """True also for an orphan whose exit status nobody collects, as in a container."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except FileNotFoundError, ProcessLookupError:
        return True


def keep_port(ended):
    """A loop that a test has left open still connects, and must not find another test's server."""
    with contextlib.suppress(OSError, ValueError):  # a successor listens, or the address is no port
        reserve_port(*server.parse_address(ended.address))


@contextlib.contextmanager
def checked_server(**options):
    """gradfold.testing.server() with the program of BUILD, and by default without state or shared
    memory. The server must end with status 0, and without a report of a sanitizer."""
    from gradfold import testing  # some users of this module cannot import the package
    from gradfold._util import programs

    options = {"state_dir": "off", "unix": "off"} | options
    with contextlib.ExitStack() as at_end, contextlib.ExitStack() as stack:
        with mock.patch.object(programs, "find", return_value=f"{BUILD}/bin/gradfoldd"):
            started = stack.enter_context(testing.server(**options))
        at_end.callback(keep_port, started)
        yield started
    server.check_exit(started.returncode, started.log())


def restart(started, meanwhile=lambda: None):
    """Kills a checked_server(), and starts it again."""
    started.kill()
    meanwhile()
    started.start()


def stop(started):
    """Stops a checked_server() before the end of its block."""
    os.kill(started.pid, signal.SIGTERM)
    server.wait_until(lambda: started.returncode is not None, "the end of the server")


def list_of(some):
    """The addresses of servers, as one text."""
    return ",".join("{}:{}".format(*one.address) for one in some)
