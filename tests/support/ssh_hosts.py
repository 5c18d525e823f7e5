"""Machines of network.py with a real sshd, an ordinary user, and neither gradfold nor PyTorch.

The network's server stands for the user's laptop. A directory with one wheel stands for the package
index. That wheel makes the libraries of the tests importable, which spares a copy of PyTorch.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from pathlib import Path

import pytest
from harness import ROOT, SUPPORT, die_with_the_tests
from network import SECONDS, Network, environment
from server import wait_until

SSHD = Path(ROOT, "build/sshd")
USER = 23456
LIBRARIES = sysconfig.get_path("purelib")


def write_wheel(folder, name, files):
    info = f"{name}-1.0.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    with zipfile.ZipFile(folder / f"{name}-1.0-py3-none-any.whl", "w") as wheel:
        for path, text in files.items():
            wheel.writestr(path, text)
        wheel.writestr(f"{info}/RECORD", "".join(f"{path},,\n" for path in files))


class Hosts:
    """Attributes:
    laptop: The Host on which the commands run, in the directory `project`.
    """

    def __init__(self, count):
        if not (SSHD / "usr/sbin/sshd").exists():
            pytest.skip("needs the sshd that `tests/run ci` unpacks")
        with contextlib.ExitStack() as stack:
            self.folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            folder.chmod(0o755)
            self.network = stack.enter_context(Network(folder, count, start_server=False))
            self.network.held.chmod(0o777)
            self.network.connect_machines()
            self.machines, self.laptop = self.network.machines, self.network.server
            self.project = self.laptop.folder / "project"
            self.project.mkdir()
            self._write_keys()
            self._write_environment()
            for machine in self.machines:
                stack.callback(self.power_off, machine)
                self.boot(machine)
            self._stack = stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def _write_keys(self):
        folder = self.folder
        for name in ("key", "host_key", "new_host_key"):
            subprocess.run(
                ["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", folder / name], check=True
            )
        keys = [path.read_text() for path in folder.glob("*host_key.pub")]
        (folder / "known").write_text("".join(f"* {key}" for key in keys))
        aliases = [f"Host gpu{i}\nHostName {m.address}\n" for i, m in enumerate(self.machines)]
        (folder / "ssh_config").write_text(
            "".join(aliases) + f"Host stranger\nHostName {self.machines[0].address}\nUser nobody\n"
            f"Host *\nUser owner\nPort 2222\nIdentityFile {folder}/key\nIdentitiesOnly yes\n"
            f"UserKnownHostsFile {folder}/known\nGlobalKnownHostsFile none\n"
        )
        (folder / "bin").mkdir()
        shutil.copy(Path(SUPPORT, "impatient/crontab"), folder / "bin")
        ssh = f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/ssh_config "$@"\n'
        (folder / "bin/ssh").write_text(ssh)
        (folder / "bin/ssh").chmod(0o755)

    def _write_environment(self):
        folder = self.folder
        for name in ("index", "libraries"):
            (folder / name).mkdir()
        files = {"libraries.pth": f"{folder}/libraries\n"}
        write_wheel(
            folder / "index", "libraries", files | {"held.py": Path(SUPPORT, "held.py").read_text()}
        )
        self.variables = environment(self.laptop.folder)
        uv = [shutil.which("uv", path=self.variables["PATH"]), "--quiet", "--no-cache"]
        subprocess.run([*uv, "venv", "--python", sys.executable, folder / "venv"], check=True)
        index = ["--no-index", "--find-links", folder / "index"]
        subprocess.run(
            [*uv, "pip", "install", "--python", folder / "venv", *index, "libraries"], check=True
        )
        self.variables["PATH"] = f"{folder}/bin:{folder}/venv/bin:{self.variables['PATH']}"
        self.variables["PYTHONPATH"] += f":{LIBRARIES}"

    def boot(self, machine, host_key="host_key"):
        folder, home = self.folder, machine.folder
        home.mkdir(exist_ok=True)
        os.chown(home, USER, USER)
        (folder / f"{machine.name}.passwd").write_text(
            f"root:x:0:0::/root:/bin/sh\nsshd:*:990:990::/run/sshd:/bin/false\n"
            f"owner:*:{USER}:{USER}::{home}:/bin/sh\n"
        )
        variables = (
            f"PATH={folder}/bin:/usr/bin:/bin HELD_FOLDER={self.network.held} OMP_NUM_THREADS=1 "
            f"CUDA_VISIBLE_DEVICES= UV_OFFLINE=1 UV_FIND_LINKS={folder}/index "
            "UV_PYTHON_DOWNLOADS=never"
        )
        (folder / "sshd_config").write_text(
            f"Port 2222\nHostKey {folder}/{host_key}\n"
            f"AuthorizedKeysFile {folder}/key.pub .ssh/authorized_keys\n"
            f"StrictModes no\nUsePAM no\nPidFile none\nPasswordAuthentication no\n"
            f"SetEnv {variables}\n"
        )
        script = (
            f"mount --bind {folder}/{machine.name}.passwd /etc/passwd\n"
            f"mount --bind {LIBRARIES} {folder}/libraries\n"
            "mount -t tmpfs run /run; mkdir /run/sshd\n"
            f"exec {SSHD}/usr/sbin/sshd -D -e -f {folder}/sshd_config"
        )
        machine.cable("up")
        machine.clear()
        libraries = ":".join(map(str, SSHD.glob("usr/lib/*-linux-gnu")))
        variables = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": libraries}
        machine.execute([*machine.enter, "unshare", "--mount", "sh", "-ec", script], "/", variables)
        machine.wait_for("Server listening")

    def processes(self, machine):
        """The ids of those in the machine's network, except for the one that keeps it."""
        network, found = os.readlink(f"/proc/{machine.keeper.pid}/ns/net"), []
        for path in Path("/proc").glob("[0-9]*/ns/net"):
            with contextlib.suppress(OSError):
                if os.readlink(path) == network:
                    found.append(int(path.parts[2]))
        return [process for process in found if process != machine.keeper.pid]

    def power_off(self, machine):
        def kill_all():
            for process in (processes := self.processes(machine)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
            return not processes

        wait_until(kill_all, "the end of all processes")
        machine.kill()

    def start(self, *words, **variables):
        """Runs gradfold on the laptop, whose wait_for() and status() follow the command."""
        self.laptop.clear()
        command = [*self.laptop.enter, "gradfold", *words]
        self.laptop.execute(command, self.project, self.variables | variables)

    def gradfold(self, *words):
        """Returns the exit status, and all output."""
        done = subprocess.run(
            [*self.laptop.enter, "gradfold", *words],
            cwd=self.project,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SECONDS,
            preexec_fn=die_with_the_tests,
        )
        return done.returncode, done.stdout

    def wait_until_held(self, step):
        def is_held():
            assert self.laptop.process.poll() is None, self.laptop.output()
            return (self.network.held / f"reached.{step}").exists()

        wait_until(is_held, f"step {step}", SECONDS)
