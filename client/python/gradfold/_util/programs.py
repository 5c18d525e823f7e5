"""Finds gradfoldd and gradfoldctl, also if the Python environment is not activated."""

import os
import shutil
import sysconfig


def find(name: str) -> str:
    """Returns the path of a program. Raises FileNotFoundError."""
    directories = [
        sysconfig.get_path("scripts"),
        *os.get_exec_path(),
        sysconfig.get_path("scripts", "posix_user"),
    ]
    path = shutil.which(name, path=os.pathsep.join(directories))
    if path is None:
        raise FileNotFoundError(
            f"cannot find '{name}' in '{directories[0]}' or in PATH. Install gradfold with pip, or "
            f"install the Debian package {name}"
        )
    return path
