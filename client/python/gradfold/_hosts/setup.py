"""Brings one host from a bare login to a running launcher. Methods raise HostError."""

import contextlib
import logging
import platform
import shlex
import time
from collections.abc import Callable, Iterator
from typing import Any

from gradfold._hosts import environment, paths
from gradfold._hosts.protocol import Channel, Entries, entries_from
from gradfold._hosts.record import Record
from gradfold._hosts.ssh import Host, HostError, Session
from gradfold._runs.tunnels import LOOPBACK

logger = logging.getLogger("gradfold.hosts")

CONSENT_BYTES = 10**9  # a larger copy needs the user's consent
_SPARE_BYTES = 300 * 10**6  # of a disk, for gradfold, uv and Python
_PROGRESS_SECONDS = 5.0

_CHECK = """
echo "$(uname -sm)"
[ -d "$base" ] || { echo "the directory '$base' of --host-dir does not exist" >&2; exit 1; }
df -Pk "$base" | awk 'NR == 2 {print $4}'
for mark in "$bundle/ready" "$packages/ready" "$cache/environments" "$base/gradfold-runs"; do
    if [ -e "$mark" ]; then echo yes; else echo no; fi
done
"""

_IN_HOST_DIRECTORY = """
base={}
case $base in /*) ;; *) base="$HOME/$base" ;; esac
cache="$base/.cache/gradfold"
export XDG_STATE_HOME="$base/.local/state"
export UV_CACHE_DIR="$base/.cache/uv" UV_PYTHON_INSTALL_DIR="$base/.local/share/uv/python"
"""

_UNPACK = """
mkdir -p "$cache/bundles"
new=$(mktemp -d "$bundle.XXXXXX")
trap 'rm -rf "$new"' EXIT
tar -x -o -C "$new"
"$new/bin/gradfoldd" --version >/dev/null || {
    echo "The programs of gradfold do not run here. On the starting machine, install gradfold" \\
        "with pip, from a wheel of deploy/wheels if this host has an older Linux" >&2
    exit 1
}
touch "$new/ready"
sync
[ -e "$bundle/ready" ] || mv -T "$new" "$bundle" || [ -e "$bundle/ready" ]
"""

# Hosts may share a home directory, so one builds, and the others wait.
_BUILD = """
mkdir -p "$packages"
cd "$packages"
exec 9>lock
flock 9
[ ! -e ready ] || exit 0
{write_files}
uv="$bundle/bin/uv"
{{
    {commands}
}} || {{
    echo "uv cannot build the environment. --python PATH uses one that the hosts have" >&2
    exit 1
}}
sync
touch ready
"""

_CHECK_GPU = """
driver=$( (cat /proc/driver/nvidia/version || nvidia-smi -L) 2>/dev/null | cksum)
[ "$driver" != "$(cksum </dev/null)" ] && [ "${CUDA_VISIBLE_DEVICES-0}" != "" ] || return 0
[ "$driver" != "$(cat "$packages/gpu-$(uname -n)" 2>/dev/null)" ] || return 0
"$python" -c 'import sys, torch
sys.exit(not torch.cuda.is_available() and f"PyTorch {torch.__version__} cannot see the GPU. "
    f"It is built for CUDA {torch.version.cuda}. Compare that with nvidia-smi, and update the "
    "driver or install a PyTorch that fits it")' </dev/null
echo "$driver" >"$packages/gpu-$(uname -n)"
"""


class RemoteClient:
    """Sends requests to a host's RemoteServer. Call close() in any case."""

    def __init__(self, host: Host, session: Session) -> None:
        self.host, self._session = host, session
        self.channel = Channel(session.output, session.input)

    @contextlib.contextmanager
    def talking(self) -> Iterator[Channel]:
        try:
            yield self.channel
        except (BrokenPipeError, EOFError):
            raise self._session.failure() from None

    def call(self, name: str, /, **fields: object) -> Any:
        with self.talking() as channel:
            channel.send([name, fields])
        return self.result()

    def result(self, on_news: Callable[[Any], None] = lambda news: None) -> Any:
        with self.talking() as channel:
            while "news" in (message := channel.receive()):
                on_news(message["news"])
        return message["result"]

    def report_progress(self, verb: str, total_bytes: int) -> None:
        """Logs the progress of the next copy of files."""
        done, report_time = 0, time.monotonic()

        def on_bytes(count: int) -> None:
            nonlocal done, report_time
            done += count
            if time.monotonic() > report_time + _PROGRESS_SECONDS:
                report_time = time.monotonic()
                text = f"{verb} {done / 1e6:,.0f} of {total_bytes / 1e6:,.0f} MB"
                logger.info("%s: %s", self.host.name, text)

        self.channel.on_bytes = on_bytes

    def close(self) -> None:
        self._session.close()


def size_of(entries: Entries) -> int:
    return sum(entry.size for entry in entries.values())


def _quote_path(path: str) -> str:
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)


class Setup:
    def __init__(self, record: Record, name: str) -> None:
        self.record, self.host = record, Host(name)
        self._has_bundle = self._has_packages = self._has_cache = self._has_runs = False
        self._free_bytes = 0

    def _script(self, text: str) -> str:
        """Adds the variables that all scripts use, and those of --env."""
        record, described = self.record, self.record.environment
        python = '"$packages/venv/bin/python"'
        if described.is_given:
            python = _quote_path(described.python)
        lines = [
            'base="$HOME"; cache="${XDG_CACHE_HOME:-$HOME/.cache}/gradfold"',
            _IN_HOST_DIRECTORY.format(_quote_path(record.host_directory))
            if record.host_directory
            else "",
            f'work="$base"/gradfold-runs/{record.name}',
            f'bundle="$cache/bundles/{record.bundle}"',
            f'packages="$cache/environments/{described.name}"',
            f"python={python}",
            *(f"export {name}={shlex.quote(value)}" for name, value in record.variables.items()),
        ]
        return "\n".join([*lines, text])

    def check(self) -> None:
        """Finds what the host lacks, and changes nothing."""
        script = _CHECK
        if self.record.environment.is_given:
            problem = "--python names no interpreter of this host"
            script += f'command -v "$python" >/dev/null || {{ echo {problem} >&2; exit 1; }}'
        system, free_kb, *marks = self.host.run(self._script(script)).splitlines()
        has = [mark == "yes" for mark in marks]
        self._has_bundle, self._has_packages, self._has_cache, self._has_runs = has
        self._free_bytes = 1024 * int(free_kb)
        if system != (own := f"{platform.system()} {platform.machine()}"):
            raise HostError(
                f"this host is {system}, but gradfold comes from the starting machine, which is "
                f"{own}. Start from a machine of the hosts' kind"
            )

    def check_space(self) -> None:
        """Raises HostError if install() and send_files() would lack room. Call check() first."""
        needed = _SPARE_BYTES
        needed += self.record.new_bytes() if self._has_runs else size_of(self.record.files)
        if not (self._has_cache or self.record.environment.is_given):
            needed += environment.installed_bytes()
        if (free := self._free_bytes) < needed:
            raise HostError(
                f"the disk of '{self.record.host_directory or '~'}' has {free / 1e9:.1f} GB free, "
                f"but the run needs {needed / 1e9:.1f} GB. Make room there, or use --host-dir"
            )

    @property
    def is_bare(self) -> bool:
        """True if the host lacked gradfold or the packages at the last check()."""
        return not (self._has_bundle and self._has_packages)

    def install(self) -> None:
        """Installs gradfold and the packages, if the host lacks them. Call check() first."""
        if not self._has_bundle:
            with open(self.record.bundle_path, "rb") as tar:
                self.host.run(self._script(_UNPACK), iter(lambda: tar.read(1 << 20), b""))
        if not self._has_packages:
            start_time = time.monotonic()
            logger.info("%s: uv builds the environment, which may take minutes", self.host.name)
            self.host.run(self._script(self._build_script()))
            seconds = time.monotonic() - start_time
            logger.info("%s: the environment is ready after %.0f s", self.host.name, seconds)
        self._has_bundle = self._has_packages = True

    def _build_script(self) -> str:
        described, needed = self.record.environment, " ".join(environment.NEEDED)
        install = '"$uv" -q pip install --compile-bytecode --python "$python"'
        if described.is_given:  # the user's environment is not changed
            commands = [
                f'for name in {needed}; do "$python" -c "import $name" 2>/dev/null || '
                f'{install} --target extra "$name" || exit; done'
            ]
        elif "uv.lock" in described.files:
            commands = [
                'UV_PROJECT_ENVIRONMENT=venv "$uv" -q sync --frozen --compile-bytecode '
                f"--python {described.python} --no-install-local --no-install-package gradfold",
                f"{install} {needed}",
            ]
        else:
            commands = [
                f'"$uv" -q venv --clear --no-project --python {described.python} venv',
                f"{install} {shlex.join(described.options)} -r requirements.txt",
            ]
        files = [f"printf %s {shlex.quote(text)} >{name}" for name, text in described.files.items()]
        return _BUILD.format(write_files="\n".join(files), commands=" && ".join(commands))

    def connect(self, checks_gpu: bool = False) -> RemoteClient:
        """Starts a RemoteServer on the host. Call install() first."""
        work = '"$work"'
        roots = "".join(f":{work}/{shlex.quote(root)}" for root in self.record.environment.roots)
        lines = [
            'python=$(command -v "$python")',
            'export PATH="$bundle/bin:${python%/*}:$PATH"',
            'earlier="${PYTHONPATH:+:$PYTHONPATH}"',
            f'export PYTHONPATH="$bundle/lib:$packages/extra"{roots}"$earlier"',
            "unset GRADFOLD_LIBRARY",
            f"check_gpu() {{ {_CHECK_GPU} }}; check_gpu" if checks_gpu else "",
            'cd /; exec "$python" -m gradfold._hosts.remote "$work"',
        ]
        return RemoteClient(self.host, self.host.start(self._script("\n".join(lines))))

    def send_files(self, agent: RemoteClient) -> None:
        files = self.record.sent_files
        answer = agent.call("receive_files", files=files)
        for path, name in answer["renamed"].items():
            logger.warning(
                "%s: the script's '%s' is now '%s', because a file of this machine takes its place",
                self.host.name,
                path,
                name,
            )
        missing = entries_from(answer["missing"])
        agent.report_progress("sent", size_of(missing))
        with agent.talking() as channel:
            channel.send_files(self.record.frozen, {path: files[path] for path in missing})
        agent.result()

    def start(self, agent: RemoteClient, is_fresh: bool = False) -> tuple[int, str]:
        """Returns the exit status of `gradfold run --detach`, and its output."""
        record, name = self.record, self.host.name
        arguments = ["--job", record.name, "--nnodes", record.nnodes, *record.options]
        if is_fresh:
            arguments.append("--fresh")
        if record.tunnels:
            agent.call("install_tunnels", plan=record.tunnels | {"peers": record.peers[name]})
            arguments += ["--listen", f"{LOOPBACK}:{record.ports[name]}"]
        elif name in record.ports:
            arguments += ["--listen", f":{record.ports[name]}"]
        if (rank := record.hosts.index(name)) < record.machines:
            arguments += ["--node-rank", str(rank)]
        status, output, covers_reboots = agent.call(
            "start",
            start_id=record.start_id,
            arguments=[
                paths.relocated(w, record.directory) for w in (*arguments, "--", *record.command)
            ],
            variables=record.secrets,
        )
        if status == 0 and not covers_reboots:
            logger.info(
                "%s: has no cron, so it returns after a reboot only while this command runs", name
            )
        return status, output
