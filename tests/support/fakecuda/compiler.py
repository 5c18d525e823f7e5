"""Compiles the stand-in at its first use, which takes half a minute. Does not import PyTorch.

Each of the two libraries has a directory in the cache. Its name is a hash of the sources and of the
version of PyTorch, so a finished directory never changes, and several trees can share the cache.
"""

import fcntl
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

SOURCES = Path(__file__).absolute().parent
OLDEST_CUDA = 13  # older runtimes have other names for some functions

# The cache is chosen at the import, because tests change HOME later.
_USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("FAKECUDA_BUILD") or _USER_CACHE / "gradfold-fakecuda").absolute()

# CUDA's headers include this file, which only the package of CUDA's compiler has.
_HOST_DEFINES = """\
#pragma once
#define __device_builtin__
#define __host__
#define __device__
#define CUDARTAPI
#define __align__(n) __attribute__((aligned(n)))
#define __builtin_align__(n) __align__(n)
"""


def _torch_directory() -> Path:
    return Path(importlib.util.find_spec("torch").origin).parent


def _cuda_headers() -> Path | None:
    for header in _torch_directory().parent.glob("nvidia/cu[0-9]*/include/driver_types.h"):
        if int(header.parents[1].name.removeprefix("cu")) >= OLDEST_CUDA:
            return header.parent
    return None


@functools.cache
def why_unavailable() -> str | None:
    """Returns why the installed PyTorch cannot run on the stand-in, or None if it can."""
    if not importlib.util.find_spec("torch"):
        return "PyTorch is not installed"
    version = importlib.metadata.version("torch")
    if not (_torch_directory() / "lib/libtorch_cuda.so").exists():
        return f"PyTorch {version} was built without CUDA"
    if not _cuda_headers():
        return f"PyTorch {version} is not PyPI's build for CUDA {OLDEST_CUDA} or newer"
    return None


def _cached(name: str, sources: list[Path], make: Callable[[Path], None]) -> Path:
    """Returns the directory that make(directory) has filled, in this process or in another one."""
    digest = hashlib.sha256(importlib.metadata.version("torch").encode())
    for source in [Path(__file__), *sources]:
        digest.update(source.read_bytes())
    directory = CACHE / f"{name}-{digest.hexdigest()[:16]}"
    directory.mkdir(parents=True, exist_ok=True)
    with open(directory / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "finished").exists():
            make(directory)
            (directory / "finished").touch()
    return directory


def _compile(compiler: str, output: Path, *arguments: str | Path) -> None:
    subprocess.run([compiler, "-fPIC", "-shared", "-o", output, *arguments], check=True)


def _make_runtime(directory: Path) -> None:
    (directory / "crt").mkdir(exist_ok=True)
    (directory / "crt/host_defines.h").write_text(_HOST_DEFINES)
    _compile(
        "gcc",
        directory / "libcuda.so.1",
        *("-O2", "-Wall", "-D_GNU_SOURCE", "-Wl,-soname,libcuda.so.1"),
        *("-isystem", directory, "-isystem", _cuda_headers()),
        *sorted(SOURCES.glob("*.c")),
    )
    (directory / "libnvidia-ml.so.1").unlink(missing_ok=True)
    (directory / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")

    package = directory / "python/fakecuda-0.dist-info"  # `import torch` calls its entry point
    package.mkdir(parents=True, exist_ok=True)
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: fakecuda\nVersion: 0\n")
    (package / "entry_points.txt").write_text(
        "[torch.backends]\nfakecuda = fakecuda:replace_kernels\n"
    )


def _make_kernels(directory: Path) -> None:
    torch = _torch_directory()
    _compile(
        "g++",
        directory / "kernels.so",
        *("-std=c++20", "-isystem", torch / "include", SOURCES / "kernels.cpp"),
        *("-L", torch / "lib", "-ltorch_cpu", "-lc10"),
    )


@functools.cache
def _directories() -> tuple[Path, Path]:
    return (
        _cached("runtime", sorted(SOURCES.glob("*.[ch]")), _make_runtime),
        _cached("kernels", [SOURCES / "kernels.cpp"], _make_kernels),
    )


def environment(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that give the GPUs to a process which otherwise has `inherited`."""
    runtime, kernels = _directories()
    variables = {
        "LD_PRELOAD": str(runtime / "libcuda.so.1"),
        "LD_LIBRARY_PATH": str(runtime),
        "PYTHONPATH": f"{runtime / 'python'}:{SOURCES.parent}",
    }
    for name in variables:
        if inherited.get(name):
            variables[name] += f":{inherited[name]}"
    return {
        **variables,
        "FAKECUDA_KERNELS": str(kernels / "kernels.so"),
        "TORCH_DISABLE_NATIVE_JIT": "1",  # those kernels need Triton
    }
