"""Describes the machine of a benchmark."""

import os
import platform
import shutil
import subprocess


def first_line(*command):
    """Returns the first line that a program prints, or None if it is missing."""
    if shutil.which(command[0]) is None:
        return None
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=10)
    lines = (done.stdout or done.stderr).splitlines()
    return lines[0].strip() if done.returncode == 0 and lines else None


def _value_of(path, key, separator):
    try:
        with open(path, encoding="utf-8", errors="replace") as f:
            for line in f:
                name, _, value = line.partition(separator)
                if name.strip() == key:
                    return value.strip().strip('"')
    except OSError:
        pass
    return "unknown"


def machine():
    return {
        "cpu": _value_of("/proc/cpuinfo", "model name", ":"),
        "cores": os.cpu_count(),
        "memory": _value_of("/proc/meminfo", "MemTotal", ":"),
        "system": _value_of("/etc/os-release", "PRETTY_NAME", "="),
        "kernel": platform.release(),
        "load_before": os.getloadavg()[0],
    }
