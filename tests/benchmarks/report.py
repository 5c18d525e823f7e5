"""Prints the results and returns them as JSON."""

import os
import platform
import shutil
import subprocess

NAME_COLUMNS = 44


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


def print_row(row):
    """Prints the median of each metric, and the smallest and largest value of the first one. The
    last column is the ratio to the first variant."""
    print(f"\n{row.title}")
    headings = [f"{heading:>11}" for _, heading, _ in row.metrics]
    print(
        f"  {'':{NAME_COLUMNS}}{headings[0]} {'(min - max)':>23}{''.join(headings[1:])}"
        f"{'by first':>10}"
    )
    first = row.spread(row.variants[0].name, row.metrics[0][0])
    for variant in row.variants:
        name = variant.name
        if name in row.failures:
            print(f"  {name:{NAME_COLUMNS}} FAILED")
            continue
        line = f"  {name:{NAME_COLUMNS}}"
        for i, (key, _, digits) in enumerate(row.metrics):
            spread = row.spread(name, key)
            if spread is None:
                line += f"{'-':>11}"
                continue
            line += f"{spread[1]:11,.{digits}f}"
            if i == 0:
                line += f" {f'({spread[0]:,.{digits}f} - {spread[2]:,.{digits}f})':>23}"
        middle = row.spread(name, row.metrics[0][0])
        print(line + (f"{middle[1] / first[1]:10.2f}" if middle and first else ""), flush=True)


def _named(spread):
    return spread and dict(zip(("min", "median", "max"), spread))


def as_json(rows):
    return {
        "rows": [
            {
                "row": row.kind,
                "title": row.title,
                "settings": row.settings,
                "load_after": row.load_after,
                "variants": [
                    {
                        "name": c.name,
                        "command": c.command,
                        "failed": row.failures.get(c.name),
                        "metrics": {
                            key: _named(row.spread(c.name, key))
                            for key, _, _ in row.metrics
                            if row.spread(c.name, key)
                        },
                        "runs": row.results[c.name],
                    }
                    for c in row.variants
                ],
            }
            for row in rows
        ],
    }
