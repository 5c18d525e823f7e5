"""Builds the wheel: `pip install ./client/python`, or `pip wheel --no-deps ./client/python`.

pip calls build_wheel(). The wheel contains libgradfold, gradfoldd and gradfold, which need no other
library than libc. Building needs no network and no Python package.
"""

import base64
import hashlib
import os
import subprocess
import sys
import sysconfig
import zipfile

HERE = os.path.dirname(os.path.abspath(__file__))
TOP = os.path.dirname(os.path.dirname(HERE))
SONAME = "libgradfold.so.0"
AUTOLOAD = "_gradfold_autoload.py"
METADATA = """Metadata-Version: 2.1
Name: gradfold
Version: {version}
Summary: Sums gradients for distributed training: server, client and PyTorch optimizers
License: Apache-2.0
Keywords: distributed training,gradients,parameter server,PyTorch
Classifier: Development Status :: 4 - Beta
Classifier: Intended Audience :: Science/Research
Classifier: License :: OSI Approved :: Apache Software License
Classifier: Operating System :: POSIX :: Linux
Classifier: Programming Language :: Python :: 3
Classifier: Topic :: Scientific/Engineering :: Artificial Intelligence
Classifier: Typing :: Typed
Requires-Python: >=3.9
Requires-Dist: numpy>=1.21
Provides-Extra: torch
Requires-Dist: torch>=1.13; extra == "torch"
Description-Content-Type: text/markdown

{readme}"""
WHEEL = """Wheel-Version: 1.0
Generator: gradfold
Root-Is-Purelib: false
Tag: {tag}
"""


def read(*path):
    with open(os.path.join(*path), "rb") as file:
        return file.read()


def run(*command):
    try:
        done = subprocess.run(command, cwd=TOP, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        sys.exit(f"cannot build gradfold: '{command[0]}' is not installed. Run "
                 "deploy/install-deps first")
    if done.returncode != 0:
        sys.exit(f"cannot build gradfold: '{' '.join(command)}' failed. Run "
                 f"deploy/install-deps first\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout.strip()


def names(*arguments):
    """The names that nm prints."""
    return {line.split()[0] for line in run("nm", "-P", *arguments).splitlines() if " " in line}


def build_absent(path, libraries):
    """Makes empty functions in place of the libraries that libcurl and libmicrohttpd, the first two
    ones, need for other protocols than HTTP. Debian has no static ones, and gradfold never uses
    them."""
    libc = run("cc", "-print-file-name=libc.so.6")
    absent = names("-u", *libraries[:2]) - names("--defined-only", *libraries) - names(
        "-D", "--defined-only", "--without-symbol-versions", libc)
    with open(f"{path}.c", "w", encoding="ascii") as file:
        file.writelines(f"long {name}(void) {{ return 0; }}\n"
                        for name in sorted(absent) if not name.startswith("_"))
    run("cc", "-c", "-fPIC", "-fvisibility=hidden", "-w", "-o", path, f"{path}.c")


def build_programs():
    """Returns the C library and the programs. They need no other library than libc. The names in
    the C library are hidden, because Python can have another version of OpenSSL in the process."""
    if not os.path.exists(os.path.join(TOP, "CMakePresets.json")):
        sys.exit(f"cannot build gradfold: '{TOP}' is not its source tree")
    absent = os.path.join(TOP, "build/wheel/absent.o")
    libraries = [os.path.join(run("pkg-config", "--variable=libdir", name), f"{name}.a")
                 for name in ("libcurl", "libmicrohttpd", "libssl", "libcrypto")]
    os.makedirs(os.path.dirname(absent), exist_ok=True)
    build_absent(absent, libraries)
    run("cmake", "--preset", "wheel",
        f"-DCMAKE_C_STANDARD_LIBRARIES={' '.join([absent, *libraries[2:]])}")
    run("cmake", "--build", "--preset", "wheel")
    return [read(TOP, "build/wheel", path)
            for path in (f"client/{SONAME}", "bin/gradfoldd", "bin/gradfold")]


def package_files():
    """{path in the wheel: content} of the Python package."""
    found = {AUTOLOAD: read(HERE, AUTOLOAD)}
    for folder, _, names in sorted(os.walk(os.path.join(HERE, "gradfold"))):
        for name in sorted(names):
            if name.endswith((".py", "py.typed")):
                path = os.path.relpath(os.path.join(folder, name), HERE)
                found[path] = read(folder, name)
    return found


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    """The hook that pip calls. Returns the name of the wheel."""
    version = read(HERE, "gradfold/_version.py").decode().split('VERSION = "')[1].split('"')[0]
    tag = f"py3-none-{sysconfig.get_platform().replace('-', '_').replace('.', '_')}"
    info = f"gradfold-{version}.dist-info"
    library, server, tool = build_programs()
    programs = {f"gradfold-{version}.data/scripts/{name}": content  # pip puts them on the PATH
                for name, content in (("gradfoldd", server), ("gradfold", tool))}
    files = {
        **package_files(),
        **programs,
        f"gradfold/{SONAME}": library,
        f"{info}/METADATA": METADATA.format(
            version=version, readme=read(HERE, "README.md").decode()).encode(),
        f"{info}/WHEEL": WHEEL.format(tag=tag).encode(),
        f"{info}/entry_points.txt": read(HERE, "gradfold.dist-info/entry_points.txt"),
        f"{info}/LICENSE": read(TOP, "LICENSE"),
    }
    record = ""
    for path, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
        record += f"{path},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    name = f"gradfold-{version}-{tag}.whl"
    with zipfile.ZipFile(os.path.join(wheel_directory, name), "w", zipfile.ZIP_DEFLATED) as wheel:
        for path, content in files.items():
            entry = zipfile.ZipInfo(path)
            entry.compress_type = zipfile.ZIP_DEFLATED
            entry.external_attr = (0o100755 if path in programs else 0o100644) << 16
            wheel.writestr(entry, content)
    return name


def build_sdist(sdist_directory, config_settings=None):
    """The hook for a source archive, which would lack the sources of the C library."""
    sys.exit("cannot make a source archive of the Python package: use the source tree of gradfold")
