#!/usr/bin/env bash
# webdav4 0.11.0 with fsspec 2026.9.0: a user and a password cannot come from fsspec's configuration.
#
# Expected: FSSPEC_WEBDAV='{"auth": ["user", "password"]}' works like auth=("user", "password").
# Seen: TypeError: Invalid "auth" argument: ['user', 'password']. JSON has no tuples, and httpx takes
# no list. The error also shows the password.
# Remedy: turn the list in fsspec.config.conf into a tuple.
set -euo pipefail
export FSSPEC_WEBDAV='{"base_url": "http://127.0.0.1", "auth": ["user", "password"]}'
"$(dirname "$0")/with" webdav4==0.11.0 fsspec==2026.9.0 httpx==0.28.1 <<'END'
import fsspec


def outcome():
    try:
        return type(fsspec.filesystem("webdav")).__name__
    except TypeError as error:
        return str(error)


usual = outcome()
fsspec.config.conf["webdav"]["auth"] = tuple(fsspec.config.conf["webdav"]["auth"])
remedied = outcome()
print(f"with a list: {usual}; with a tuple: {remedied}")
assert (usual, remedied) == ("""Invalid "auth" argument: ['user', 'password']""", "WebdavFileSystem")
END
