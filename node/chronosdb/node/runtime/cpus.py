"""Counts the CPUs that this process may use."""

from __future__ import annotations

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


def _quotas(root: Path) -> Iterator[int]:
    """Yield the quota, in whole CPUs, of this process's cgroup and of each ancestor."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:  # cgroup v2
            mount = root / "sys/fs/cgroup"
            files = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            mount = root / "sys/fs/cgroup/cpu"
            files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        # A container may have its own cgroup mounted at the top, where the full path is missing.
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            # Without a limit, the quota is "max" in cgroup v2 and -1 in v1.
            with suppress(OSError, ValueError):
                text = " ".join((mount / group / name).read_text() for name in files)
                quota_us, period_us = map(int, text.split())
                if quota_us > 0 < period_us:
                    yield quota_us // period_us
