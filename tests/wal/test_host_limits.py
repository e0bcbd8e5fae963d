"""Logs where space cannot be reserved, a quota applies, or descriptors run out."""

import ctypes
import errno
import os
import struct
from pathlib import Path
from types import SimpleNamespace

import pytest

from chronosdb.wal import DiskFull, LogOptions, OsDisk, OutOfFiles, os_disk, quota
from chronosdb.wal.segment_writer import SegmentWriter
from tests.support.memory_disk import MemoryDisk
from tests.wal.logs import grow, open_log


def sparse(fd, pos, n):
    os.ftruncate(fd, pos + n)


def unsupported(*_):
    raise OSError(errno.EOPNOTSUPP, "not supported")


@pytest.mark.parametrize("fallocate", [sparse, unsupported])
def test_every_group_checks_free_space_where_none_is_reserved(fallocate, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "posix_fallocate", fallocate)
    writer = SegmentWriter(
        lambda: OsDisk().open(str(tmp_path / "log"), create=True), 0, 0, LogOptions()
    )
    for _ in range(2):
        writer.reserve(100, lambda: 1 << 30)
        writer.write([bytes(100)], 100)
        with pytest.raises(DiskFull):
            writer.reserve(100, lambda: 99)


@pytest.mark.parametrize(
    ("user", "group", "left"),
    [
        pytest.param((10, 0, 240), (0, 0, 0), 10_000, id="user"),
        pytest.param((10, 0, 240), (10, 1, 24), 1000, id="soft limit of the group"),
        pytest.param((10, 1, 2000), (0, 0, 0), 0, id="exceeded"),
        pytest.param((0, 0, 0, 50, 0, 48), (0, 0, 0), 256 * 1024, id="two inodes"),
    ],
)
def test_free_space_ends_at_the_quota(user, group, left, tmp_path, monkeypatch):
    def syscall(_number, _fd, command, _owner, result):
        fields = {0x80000700: user, 0x80000701: group}[command.value]
        struct.pack_into(f"{len(fields)}Q", result, 0, *fields)

    monkeypatch.setattr(quota, "_LIBC", SimpleNamespace(syscall=syscall))
    monkeypatch.setattr(os_disk, "quotas_in_use", lambda: True)
    assert OsDisk().free_bytes(str(tmp_path)) == left


@pytest.mark.parametrize(("option", "asks"), [("noquota", False), ("usrjquota=aquota.user", True)])
def test_the_kernel_is_asked_only_if_a_mount_has_quotas(option, asks, tmp_path, monkeypatch):
    (tmp_path / "mounts").write_text(f"/dev/sda1 /srv ext4 rw,{option} 0 0\n")
    monkeypatch.setattr(quota, "_MOUNTS", tmp_path / "mounts")
    assert quota.quotas_in_use.__wrapped__() == asks


def test_a_volume_without_quotas_has_no_limits():
    with Path(os.devnull).open() as file:
        assert quota.quotas_left(file.fileno()) == []


def test_running_out_of_descriptors_is_not_corruption(monkeypatch):
    def no_descriptor(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    disk = MemoryDisk()
    log = open_log(disk)
    first, *_ = grow(log, groups=30)
    log.release_files()
    monkeypatch.setattr(disk, "open", no_descriptor)
    with pytest.raises(OutOfFiles, match="ulimit -n"):
        log.read(0)
    assert log.corruption is None
    monkeypatch.undo()
    assert log.read(0) == first


def test_a_forbidden_quota_call_is_reported_once(monkeypatch, caplog):
    def forbidden(*_):
        ctypes.set_errno(errno.EPERM)
        return -1

    monkeypatch.setattr(quota, "_LIBC", SimpleNamespace(syscall=forbidden))
    assert quota.quotas_left(0) == []
    assert caplog.text.count("quotactl_fd") == 1


@pytest.mark.parametrize(
    ("inodes", "free", "left"), [(9000, 0, 0), (9000, 5000, 2**40), (0, 0, 2**40)]
)
def test_a_volume_without_free_inodes_is_full(inodes, free, left, monkeypatch):
    stats = SimpleNamespace(f_bavail=2**28, f_frsize=4096, f_files=inodes, f_favail=free)
    monkeypatch.setattr(os, "statvfs", lambda _path: stats)
    monkeypatch.setattr(os_disk, "quotas_in_use", lambda: False)
    assert OsDisk().free_bytes("/") == left
