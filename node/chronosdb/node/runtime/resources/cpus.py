"""Finds the CPUs and the memory that this process may use."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cpus(root: Path = Path("/")) -> int:
    """Return the CPUs in this process's affinity mask, or its cgroup quota if that is lower.

    A quota is rounded down, because a process that is throttled misses its heartbeats. `root` is
    the directory that holds /proc and /sys.
    """
    affinity = getattr(os, "sched_getaffinity", None)  # macOS has none.
    allowed = len(affinity(0)) if affinity else os.cpu_count() or 1
    return max(1, min([allowed, *_quotas(root)]))


def memory_limit(root: Path = Path("/")) -> int | None:
    """Return the lowest memory limit, in bytes, of this process's cgroup and its ancestors."""
    limits = _numbers(root, "memory", ["memory.max"], ["memory.limit_in_bytes"])
    return min((limit for limit, *_ in limits), default=None)


def _quotas(root: Path) -> Iterator[int]:
    """Yield the quota, in whole CPUs, of this process's cgroup and of each ancestor."""
    for numbers in _numbers(root, "cpu", ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        # Without a limit, the quota is -1 in cgroup v1.
        if len(numbers) == 2 and min(numbers) > 0:
            yield numbers[0] // numbers[1]


def _numbers(root: Path, controller: str, v2: list[str], v1: list[str]) -> Iterator[list[int]]:
    """Yield the numbers in a controller's files, for this process's cgroup and each ancestor."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:  # cgroup v2
            mount = root / "sys/fs/cgroup"
            files = v2
        elif controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
            files = v1
        else:
            continue
        # A container may have its own cgroup mounted at the top, where the full path is missing.
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            # Without a limit, the value is "max" in cgroup v2.
            with suppress(OSError, ValueError):
                text = " ".join((mount / group / name).read_text() for name in files)
                if numbers := list(map(int, text.split())):
                    yield numbers
