"""A place for real launchers, which listen on all addresses and start processes in the background.

It has namespaces of its own: only loopback, all ports free, and no process outlives the test."""

import os
import shutil
import subprocess
import sys

import pytest
from harness import SUPPORT, die_with_the_tests
from server import SCALE

TOP = os.path.normpath(os.path.join(SUPPORT, "../.."))
UNSHARE = [
    "unshare",
    "--net",
    "--uts",
    "--pid",
    "--kill-child",
    "--mount-proc",
    *(["--map-root-user"] if os.getuid() else []),
]
PRELUDE = """
set -eu
ip link set lo up
ip address add 127.0.0.2/8 dev lo  # for getaddrinfo() with AI_ADDRCONFIG
hostname localhost
await() { until "$@"; do sleep 0.2; done; }
serve() {
    gradfoldd --port-file ports --log-level warn &
    await test -e ports
    export GRADFOLD_SERVER=127.0.0.1:7433
    eval "$(gradfoldctl token new --job "$1")"
}
"""


def text_of(path):
    with open(os.path.join(TOP, path), encoding="utf-8") as file:
        return file.read()


def run_script(folder, script):
    """Runs a bash script in the folder. Returns its output, and that in its files *.out.

    `serve JOB` starts a server and sets a token. `await COMMAND` repeats a failing command."""
    if (
        not (shutil.which("ip") and shutil.which("unshare"))
        or subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("needs ip, and the right to make namespaces")
    path = [os.path.dirname(sys.executable), os.environ["GRADFOLD_BIN"], os.environ["PATH"]]
    environment = {
        **os.environ,
        "PATH": ":".join(path),
        "TOP": TOP,
        "HOME": str(folder),
        "TMPDIR": str(folder),
        "XDG_STATE_HOME": str(folder),
        "OMP_NUM_THREADS": "1",
        "GRADFOLDD_LOCAL": "token",
        "GRADFOLDD_UNIX": "off",
    }
    with open(folder / "script.out", "wb") as output:
        try:
            status = subprocess.call(
                [*UNSHARE, "bash", "-c", PRELUDE + script],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=600 * SCALE,
                preexec_fn=die_with_the_tests,
            )
        except subprocess.TimeoutExpired:
            status = "timeout"
    said = "".join(file.read_text(errors="replace") for file in sorted(folder.glob("*.out")))
    assert status == 0, f"{status}: {said[-8000:]}"
    return said
