"""Find out how much more memory this process can allocate before the system kills a process."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

MEMINFO, OWN_GROUPS, GROUPS = Path("/proc/meminfo"), Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def free_memory() -> int:
    """Return the free bytes on this machine, within this process's cgroup limits. Return 0 if unknown."""
    try:
        free = 1024 * _number(r"^MemAvailable: +(\d+)", MEMINFO)
    except (OSError, ValueError):
        return 0
    for folder, limit, used, cache in _groups():
        with suppress(OSError, ValueError):  # the cgroup has no limit, or its files are not visible inside a container
            most = _number(r"^(\d+)", folder / limit)
            free = min(free, most - _number(r"^(\d+)", folder / used) + _number(cache, folder / "memory.stat"))
    return max(free, 0)


def _groups() -> Iterator[tuple[Path, str, str, str]]:
    """Yield each cgroup that can limit this process's memory.

    Each item has the cgroup's folder, the names of its limit and usage files, and a regular expression that finds the
    size of the inactive file cache in ``memory.stat``.
    """
    with suppress(OSError):
        for line in OWN_GROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                root, files = GROUPS, ("memory.max", "memory.current", r"^inactive_file (\d+)")
            elif "memory" in controllers.split(","):
                names = "memory.limit_in_bytes", "memory.usage_in_bytes"
                root, files = GROUPS / "memory", (*names, r"^total_inactive_file (\d+)")
            else:
                continue
            own = root / path.strip("/")
            for folder in (own, *own.parents):
                if folder.is_relative_to(root):
                    yield folder, *files


def _number(pattern: str, file: Path) -> int:
    found = re.search(pattern, file.read_text(), re.MULTILINE)
    if found is None:
        raise ValueError(f"{file} has no {pattern}")
    return int(found[1])
