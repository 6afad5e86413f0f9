"""Find out how much more memory this process can allocate before the system kills a process."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MEMINFO = Path("/proc/meminfo")
OWN_CGROUPS_FILE = Path("/proc/self/cgroup")
CGROUP_ROOT = Path("/sys/fs/cgroup")


class _CgroupFiles(NamedTuple):
    """Where one version of cgroups keeps its figures on memory."""

    limit: str
    usage: str
    cache_pattern: str  # finds the size of the inactive file cache in memory.stat


_CGROUP_V1_FILES = _CgroupFiles("memory.limit_in_bytes", "memory.usage_in_bytes", r"^total_inactive_file (\d+)")
_CGROUP_V2_FILES = _CgroupFiles("memory.max", "memory.current", r"^inactive_file (\d+)")


def free_memory() -> int:
    """Return the free bytes on this machine, within this process's cgroup limits. Return 0 if unknown."""
    try:
        free = 1024 * _read_integer(r"^MemAvailable: +(\d+)", MEMINFO)
    except (OSError, ValueError):
        return 0
    for folder, files in _memory_cgroups():
        with suppress(OSError, ValueError):  # the cgroup has no limit, or its files are not visible inside a container
            limit = _read_integer(r"^(\d+)", folder / files.limit)
            usage = _read_integer(r"^(\d+)", folder / files.usage)
            reclaimable = _read_integer(files.cache_pattern, folder / "memory.stat")
            free = min(free, limit - usage + reclaimable)
    return max(free, 0)


def _memory_cgroups() -> Iterator[tuple[Path, _CgroupFiles]]:
    """Yield the folder of each cgroup that can limit this process's memory, and the names of its files."""
    with suppress(OSError):
        for line in OWN_CGROUPS_FILE.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                root = CGROUP_ROOT
                files = _CGROUP_V2_FILES
            elif "memory" in controllers.split(","):
                root = CGROUP_ROOT / "memory"
                files = _CGROUP_V1_FILES
            else:
                continue
            own = root / path.strip("/")
            for folder in (own, *own.parents):
                if folder.is_relative_to(root):
                    yield folder, files


def _read_integer(pattern: str, file: Path) -> int:
    match = re.search(pattern, file.read_text(), re.MULTILINE)
    if match is None:
        raise ValueError(f"{file} has no {pattern}")
    return int(match[1])
