"""How much memory a snapshot may take."""

import re
from pathlib import Path

_RESERVE_BYTES = 512 << 20
# Share of the available memory that may be used; the script may need more later.
_USABLE_FRACTION = 0.8

# For cgroup v2 and v1: the controller in /proc/self/cgroup, the files, and the page cache
_CGROUPS = (
    ("", "memory.max", "memory.current", r"^(?:in)?active_file (\d+)"),
    (
        "memory",
        "memory.limit_in_bytes",
        "memory.usage_in_bytes",
        r"^total_(?:in)?active_file (\d+)",
    ),
)


def spare_bytes(root: Path = Path("/")) -> int:
    """Respects the limits of containers and of Slurm, which /proc/meminfo does not show."""
    available = 1024 * _sum_of(r"^MemAvailable: +(\d+)", root / "proc/meminfo")
    for controller, limit_file, usage_file, cache_pattern in _CGROUPS:
        for group in re.findall(rf"(?m)^\d+:{controller}:/(.*)", _read(root / "proc/self/cgroup")):
            for ancestor in (Path(group), *Path(group).parents):
                directory = root / "sys/fs/cgroup" / controller / ancestor
                if limit := _sum_of(r"^\d+", directory / limit_file):
                    usage = _sum_of(r"^\d+", directory / usage_file)
                    cache = _sum_of(cache_pattern, directory / "memory.stat")
                    available = min(available, limit - usage + cache)
    return max(0, min(int(_USABLE_FRACTION * available), available - _RESERVE_BYTES))


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def _sum_of(pattern: str, path: Path) -> int:
    return sum(map(int, re.findall(pattern, _read(path), re.MULTILINE)))
