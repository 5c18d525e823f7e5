"""Include directions: which folder may include which, and which system headers pure folders may
use.
"""

import os
import re

_INCLUDE = re.compile(r'^[ \t]*#[ \t]*include[ \t]*([<"])([^>"]+)[>"]', re.MULTILINE)

# For each folder: the folders and headers that it may include. Folders on the same level may not
# include each other.
MAY_SEE = {
    "include/gradfold": {"gradfold"},
    "common/base": {"base"},
    "proto": {"proto", "base"},
    "common/tls": {"tls", "proto", "base"},
    "common/lossless": {"lossless", "proto", "base"},
    "common/access": {"access", "tls", "base"},
    "common/dashboard": {"dashboard"},
    "server/memory": {"memory", "base"},
    "server/unauthenticated": {"unauthenticated", "proto", "base"},
    "server/log": {"log", "base"},
    "common/fold": {"fold", "base"},
    "server/core": {"core", "fold", "memory", "base"},
    "server/options": {"options", "proto", "core", "log", "base"},
    "server/wire": {"wire", "proto", "core", "fold", "memory", "base"},
    "server/net": {
        "net",
        "access",
        "unauthenticated",
        "tls",
        "lossless",
        "wire",
        "proto",
        "core",
        "fold",
        "memory",
        "base",
        "log",
    },
    "server/admin": {
        "admin",
        "dashboard",
        "access",
        "unauthenticated",
        "tls",
        "proto",
        "core",
        "fold",
        "base",
        "log",
    },
    "server/store": {"store", "core", "fold", "memory", "base", "log"},
    "server": {
        "server",
        "options",
        "net",
        "wire",
        "admin",
        "store",
        "access",
        "tls",
        "proto",
        "core",
        "fold",
        "log",
        "base",
    },
    "client/cli": {
        "cli",
        "storage",
        "gradfold",
        "dashboard",
        "access",
        "tls",
        "base/checked.h",
        "base/command_line.h",
        "base/error.h",
        "base/optimizer.h",
        "base/servers.h",
        "base/settings.h",
        "base/shape.h",
        "base/stored_format.h",
        "base/utf8.h",
        "proto/socket_owner.h",
    },
    "client/collectives": {"collectives", "lib", "link", "proto", "fold", "base", "gradfold"},
    "client/storage": {"storage", "base", "gradfold"},
    "client/lib": {"lib", "link", "proto", "access", "fold", "tls", "base", "gradfold"},
    "client/link": {"link", "proto", "access", "tls", "lossless", "base"},
}
LAYERS = set().union(*MAY_SEE.values())

# Programs may include the headers beside them without a folder.
PROGRAMS = {"server", "client/cli"}

# Generated from gradfold.proto, in the build folder of proto/.
GENERATED = {"gradfold.pb-c.h": "proto"}

PURE_HEADERS = {
    "ctype.h",
    "errno.h",
    "float.h",
    "inttypes.h",
    "limits.h",
    "math.h",
    "stdalign.h",
    "stdarg.h",
    "stdatomic.h",
    "stdbool.h",
    "stddef.h",
    "stdint.h",
    "stdio.h",
    "stdlib.h",
    "string.h",
}
# A fold and a reader of weights share this structure outside of the core's steps.
LOCK_OF_READERS = "server/core/rounds/saved_rows.c", "pthread.h"
# The only system headers that these folders may include. Other folders may include any.
SYSTEM_ONLY = {
    "include/gradfold": {"stdbool.h", "stddef.h", "stdint.h"},
    # memory, files and the hash of a body
    "common/base": PURE_HEADERS
    | {
        "dirent.h",
        "fcntl.h",
        "grp.h",
        "immintrin.h",
        "linux/magic.h",
        "pwd.h",
        "sys/mman.h",
        "sys/stat.h",
        "sys/statvfs.h",
        "sys/uio.h",
        "sys/vfs.h",
        "unistd.h",
        "xxhash.h",
    },
    "server/memory": PURE_HEADERS | {"fcntl.h", "malloc.h", "sys/mman.h", "unistd.h"},
    "common/fold": PURE_HEADERS | {"immintrin.h", "cpuid.h"},
    "server/core": PURE_HEADERS | {"xxhash.h"},
    # sockets and their owners, but no event loop
    "proto": PURE_HEADERS
    | {
        "protobuf-c/protobuf-c.h",
        "netinet/in.h",
        "netinet/tcp.h",
        "arpa/inet.h",
        "fcntl.h",
        "linux/inet_diag.h",
        "linux/netlink.h",
        "linux/sock_diag.h",
        "sys/socket.h",
        "sys/stat.h",
        "sys/types.h",
        "sys/uio.h",
        "unistd.h",
    },
}
# Libraries that only some folders may use.
LIBRARY_OF = {
    "microhttpd.h": {"server/admin", "common/dashboard", "client/cli"},
    "jansson.h": {"server/admin", "client/cli", "client/storage"},
    "zstd.h": {"common/lossless"},
    "uv.h": {"server", "server/net", "server/admin", "server/store"},
}


def folder_of(path):
    """Returns the longest folder of MAY_SEE that contains the path. None: a test, which may include
    anything."""
    folder = os.path.dirname(path)
    while folder:
        if folder in MAY_SEE:
            return folder
        folder = os.path.dirname(folder)
    return None


# The functions of client/link return codes and errors of the public interface.
SHARED_TYPES = ("client/link", "gradfold/types.h")


def _refused_own(folder, path, included):
    if (folder, included) == SHARED_TYPES:
        return None
    layer = GENERATED.get(included) or included.split("/", 1)[0]
    if "/" not in included and included not in GENERATED:
        if folder in PROGRAMS:
            return None
        return f'"{included}" without its layer: write "LAYER/{included}"'
    if layer not in LAYERS:
        return f'"{included}": there is no layer {layer}'
    if layer not in MAY_SEE[folder] and included not in MAY_SEE[folder]:
        return f'"{included}": {path.rsplit("/", 1)[0]} must not see {layer}'
    return None


def _refused_system(folder, included):
    if (folder, included) == SHARED_TYPES:
        return None
    if included.startswith("gradfold/"):
        return None if "gradfold" in MAY_SEE[folder] else f"<{included}> is for clients"
    allowed = SYSTEM_ONLY.get(folder)
    if allowed is not None and included not in allowed:
        return f"<{included}> is not for {folder}: it stays free of the outside world"
    owners = LIBRARY_OF.get(included)
    if owners is not None and folder not in owners:
        return f"<{included}> belongs to {', '.join(sorted(owners))}"
    return None


def include_direction(source):
    if not source.is_c:
        return
    folder = folder_of(source.path)
    for match in _INCLUDE.finditer(source.text):
        bracket, included = match.groups()
        line = source.text.count("\n", 0, match.start(1)) + 1
        reason = None
        if ".." in included.split("/"):
            reason = f'"{included}" climbs out of its folder: name the layer'
        elif folder is not None and bracket == '"':
            reason = _refused_own(folder, source.path, included)
        elif folder is not None and (source.path, included) != LOCK_OF_READERS:
            reason = _refused_system(folder, included)
        if reason is not None:
            yield source.at(line, "include-direction", reason)
