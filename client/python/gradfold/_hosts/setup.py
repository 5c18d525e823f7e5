"""Brings one host from a bare login to a running launcher. Methods raise HostError."""

import contextlib
import logging
import platform
import shlex
import tarfile
import time
from collections.abc import Callable, Iterator
from typing import Any

from gradfold._hosts import environment, indexes, paths
from gradfold._hosts.protocol import Channel, Entries, entries_from
from gradfold._hosts.record import Record, wheels_directory
from gradfold._hosts.ssh import Host, HostError, Session
from gradfold._runs.tunnels import LOOPBACK

logger = logging.getLogger("gradfold.hosts")

CONSENT_BYTES = 10**9  # a larger copy needs the user's consent
_SPARE_BYTES = 300 * 10**6  # disk space that gradfold, uv and Python need on a host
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
    echo "The programs of gradfold do not run here. To build them for glibc 2.28 and newer, run" \\
        "this in the clone of gradfold on the starting machine: deploy/wheels --install" >&2
    exit 1
}
touch "$new/ready"
sync
[ -e "$bundle/ready" ] || mv -T "$new" "$bundle" || [ -e "$bundle/ready" ]
"""

# A wheel appears under its name only when it is whole.
_UNPACK_WHEELS = """
mkdir -p "$cache/wheels"
new=$(mktemp -d "$cache/wheels/new.XXXXXX")
trap 'rm -rf "$new"' EXIT
tar -x -o -C "$new"
sync
cd "$new"
for wheel in */*.whl; do
    mkdir -p "../${wheel%/*}"
    mv "$wheel" "../$wheel"
done
"""

# Hosts may share a home directory, so one builds, and the others wait. Each line of the standard
# output is a warning for the user.
_BUILD = """
mkdir -p "$packages"
cd "$packages"
exec 9>lock
flock 9
[ ! -e ready ] || exit 0
uv="$bundle/bin/uv"
fail() {
    echo "uv cannot build the environment. --python PATH uses one that the hosts have" >&2
    exit 1
}
name_index() {
    echo "If you have installed a package with --index-url or --find-links, pip has not recorded" \\
        "that place. Set PIP_EXTRA_INDEX_URL or PIP_FIND_LINKS on the starting machine" >&2
    fail
}
install() { "$uv" -q pip install --compile-bytecode --python "$python" "$@"; }
has_gpu() { [ -e /proc/driver/nvidia/version ] || nvidia-smi -L >/dev/null 2>&1; }
has_headers() {
    [ -e "$("$python" -c 'import sysconfig as s; print(s.get_config_var("INCLUDEPY"))')/Python.h" ]
}
"""

# Triton needs Python.h, which uv's own Python has, and the system's often lacks.
_MAKE_VENV = """
make_venv() { "$uv" -q venv --clear --no-project --python "$version" "$@" venv; }
make_venv || fail
if has_gpu && ! has_headers; then make_venv --managed-python 2>/dev/null || make_venv || fail; fi
"""

# Finds the substitutes that the index lacks, before anything is installed.
_CHOOSE_SUBSTITUTES = """
cat substitutes.txt optional.txt >chosen.txt
if [ -s chosen.txt ] && ! install --dry-run --no-build -r chosen.txt 2>/dev/null; then
    cp substitutes.txt chosen.txt
    if [ -s chosen.txt ] && ! install --dry-run -r chosen.txt; then
        echo "The index has no substitute for a package of conda or of the system." \\
            "On the starting machine, run: pip install --ignore-installed --no-deps NAME" >&2
        fail
    fi
    lacking=
    for package in $(cat optional.txt); do
        if install --dry-run --no-build -r chosen.txt "$package" 2>/dev/null; then
            echo "$package" >>chosen.txt
        else
            lacking="$lacking $package"
        fi
    done
    [ -z "$lacking" ] || echo "does not get$lacking, for which the index has no wheel." \\
        "If the script needs such a package, run this on the starting machine:" \\
        "pip install --ignore-installed --no-deps NAME"
fi
"""

# Only a warning, because many scripts never use Triton.
_CHECK_TRITON = """
if has_gpu && "$python" -c 'import importlib.util as u; exit(not u.find_spec("triton"))'; then
    why="which Triton and torch.compile need"
    [ -n "$CC$(command -v gcc || command -v clang)" ] ||
        echo "has no C compiler, $why. Install gcc there"
    has_headers || echo "has no Python.h, $why. Install python3-dev there"
fi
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

    def watch_copies(self, on_bytes: Callable[[int], None]) -> None:
        """The callback gets the size of each chunk of a file, and may raise to end the copy."""
        self.channel.on_bytes = on_bytes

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


def _tar_of_wheels(names: list[str]) -> Iterator[bytes]:
    for name in names:
        path, member = wheels_directory() / name, tarfile.TarInfo(name)
        member.size = path.stat().st_size
        yield member.tobuf()
        with open(path, "rb") as file:
            while chunk := file.read(1 << 20):
                yield chunk
        yield bytes(-member.size % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


class Setup:
    def __init__(self, record: Record, name: str) -> None:
        self.record, self.host = record, Host(name)
        self._has_bundle = self._has_packages = self._has_cache = self._has_runs = False
        self._free_bytes = 0

    def _script(self, text: str) -> str:
        """Adds the variables that all scripts use, and those of --env."""
        record, described = self.record, self.record.environment
        # Paths stay absolute in variables, because the setup runs outside of the project.
        variables = {
            name: '"$work"'.join(map(shlex.quote, paths.split_at_project(value, record.spellings)))
            for name, value in record.variables.items()
        }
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
            *(f"export {name}={value}" for name, value in variables.items()),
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
                f"but the run needs {needed / 1e9:.1f} GB. Free some space there, or use --host-dir"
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
            self._send_wheels()
            logger.info("%s: uv builds the environment, which may take minutes", self.host.name)
            try:
                warnings = self.host.run(self._script(self._build_script()))
            except HostError as error:
                raise type(error)(indexes.without_passwords(str(error))) from None
            for line in warnings.splitlines():
                logger.warning("%s: %s", self.host.name, line)
            seconds = time.monotonic() - start_time
            logger.info("%s: the environment is ready after %.0f s", self.host.name, seconds)
        self._has_bundle = self._has_packages = True

    def _send_wheels(self) -> None:
        """Sends the wheels that the host has not got for an earlier environment."""
        if not (wheels := self.record.environment.wheels):
            return
        script = f'for w in {shlex.join(wheels)}; do [ -e "$cache/wheels/$w" ] || echo "$w"; done'
        if missing := self.host.run(self._script(script)).splitlines():
            self.host.run(self._script(_UNPACK_WHEELS), _tar_of_wheels(missing))

    def _build_script(self) -> str:
        described = self.record.environment
        lines = [_BUILD]
        for name, value in described.index_variables.items():
            if name not in self.record.variables:  # --env wins
                lines.append(f"export {name}={shlex.quote(value)}")
        if described.is_given:  # the user's environment is not changed
            lines += [
                f'"$python" -c "import {name}" 2>/dev/null || install --target extra {name} || fail'
                for name in environment.NEEDED
            ]
        else:
            files, options = described.files, shlex.join(described.options)
            wheels = "".join(f' "$cache"/wheels/{shlex.quote(name)}' for name in described.wheels)
            lines += [
                *(f"printf %s {shlex.quote(text)} >{name}" for name, text in files.items()),
                f"version={described.python}",
                _MAKE_VENV,
                _CHOOSE_SUBSTITUTES,
                f"install {options} --no-deps -r requirements.txt{wheels} || name_index",
                f"[ ! -s chosen.txt ] || install {options} -r chosen.txt || fail",
            ]
        return "\n".join([*lines, _CHECK_TRITON, "sync", "touch ready"])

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
                paths.relocated(w, record.spellings) for w in (*arguments, "--", *record.command)
            ],
            variables=record.secrets,
        )
        if status == 0 and not covers_reboots:
            logger.info(
                "%s: has no cron, so it returns after a reboot only while this command runs", name
            )
        return status, output
