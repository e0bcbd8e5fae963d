"""The CPUs and the memory that `--workers auto` counts."""

import os

import pytest

from chronosdb.node.runtime.resources.cpus import memory_limit, usable_cpus

V1 = "3:memory:/other\n2:cpu,cpuacct:/docker/abc\n"


@pytest.mark.parametrize(
    ("groups", "files", "cpus"),
    [
        ("0::/\n", {}, 16),
        ("0::/\n", {"cpu.max": "max 100000\n"}, 16),
        ("0::/\n", {"cpu.max": "450000 100000\n"}, 4),
        ("0::/\n", {"cpu.max": "50000 100000\n"}, 1),
        ("0::/\n", {"cpu.max": "6400000 100000\n"}, 16),
        ("0::/a/b\n", {"a/b/cpu.max": "max 100000\n", "a/cpu.max": "300000 100000\n"}, 3),
        (V1, {"cpu/cpu.cfs_quota_us": "200000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 2),
        (V1, {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 16),
    ],
)
def test_the_count_is_the_lower_of_affinity_and_quota(tmp_path, monkeypatch, groups, files, cpus):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(16)), raising=False)
    write_cgroups(tmp_path, groups, files)
    assert usable_cpus(tmp_path) == cpus


@pytest.mark.parametrize(
    ("groups", "files", "limit"),
    [
        ("0::/\n", {}, None),
        ("0::/\n", {"memory.max": "max\n"}, None),
        ("0::/a/b\n", {"a/b/memory.max": "9000\n", "a/memory.max": "5000\n"}, 5000),
        (V1, {"memory/other/memory.limit_in_bytes": "7000\n"}, 7000),
    ],
)
def test_the_memory_limit_is_the_lowest_of_all_ancestors(tmp_path, groups, files, limit):
    write_cgroups(tmp_path, groups, files)
    assert memory_limit(tmp_path) == limit


def write_cgroups(root, groups, files):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": groups, **contents}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
