"""Logs where space cannot be reserved, a quota applies, or descriptors run out."""

import ctypes
import errno
import os
import struct
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest

from chronosdb.wal import DiskFull, LogFailed, LogOptions, OsDisk, OutOfFiles, os_disk, quota
from chronosdb.wal.segment_writer import SegmentWriter
from tests.support.memory_disk import MemoryDisk, MemoryFile
from tests.wal.logs import grow, open_log, records_of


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


TIB = 2**40
#: The fields f_frsize, f_bavail, f_files and f_favail of statvfs(3), and the bytes that they leave.
#: overlayfs passes on the fields of its upper file system (`ovl_statfs`).
VOLUMES = {
    "ext4, or overlayfs on it": (4096, 2**28, 9000, 5000, TIB),
    "ext4 without free inodes": (4096, 2**28, 9000, 0, 0),
    # `btrfs_statfs` leaves the inode counts at 0.
    "btrfs, or overlayfs on it": (4096, 2**28, 0, 0, TIB),
    "btrfs without room for metadata": (4096, 0, 0, 0, 0),
    # `ceph_statfs` has blocks of 4 MiB, the objects in use as the total, and -1 free inodes.
    "CephFS": (2**22, 2**18, 28_556, -1, TIB),
    "CephFS, empty": (2**22, 2**18, 0, -1, TIB),
    "CephFS, with unsigned counts": (2**22, 2**18, 28_556, 2**64 - 1, TIB),
    "CephFS, full": (2**22, 0, 28_556, -1, 0),
    # `nfs_statfs` copies the counts of the server, whatever its file system.
    "NFS of ext4": (2**20, 2**20, 9000, 5000, TIB),
    "NFS of ext4 without free inodes": (2**20, 2**20, 9000, 0, 0),
    "NFS of btrfs": (2**20, 2**20, 0, 0, TIB),
    "NFS of CephFS": (2**20, 2**20, 28_556, -1, TIB),
    "NFS with unknown counts": (2**20, 2**20, -1, -1, TIB),
    # `zfs_statvfs` has a free inode for each 512 free bytes, and adds those in use for the total.
    "ZFS": (2**17, 2**23, 2**31 + 100, 2**31, TIB),
    "ZFS, nearly full": (2**17, 8, 2048 + 100, 2048, 2**20),
}


@pytest.mark.parametrize("volume", VOLUMES)
def test_free_space_is_read_as_each_file_system_reports_it(volume, monkeypatch):
    block_bytes, blocks, inodes, free_inodes, left = VOLUMES[volume]
    stats = SimpleNamespace(
        f_frsize=block_bytes, f_bavail=blocks, f_files=inodes, f_favail=free_inodes
    )
    monkeypatch.setattr(os, "statvfs", lambda _path: stats)
    monkeypatch.setattr(os_disk, "quotas_in_use", lambda: False)
    assert OsDisk().free_bytes("/") == left


def _with_unsaved_index(disk):
    log = open_log(disk)
    grow(log, groups=3)
    return log


def test_an_index_is_saved_later_if_no_descriptor_is_free(disk):
    log = _with_unsaved_index(disk)
    disk.fail_at(1, errno.EMFILE)
    log.save_index()
    assert log.has_unsaved_index
    log.save_index()
    assert not log.has_unsaved_index


def test_a_disk_error_while_saving_an_index_fails_the_log(disk):
    log = _with_unsaved_index(disk)
    disk.fail_at(1)
    with pytest.raises(LogFailed):
        log.save_index()


def test_a_closed_log_saves_no_index(disk):
    log = _with_unsaved_index(disk)
    log.close()
    disk.calls.clear()
    assert not log.has_unsaved_index
    log.save_index()
    assert disk.calls == []


def test_allocating_ahead_is_skipped_only_if_no_descriptor_is_free(disk):
    writer = SegmentWriter(lambda: disk.open("/segment", create=True), 0, 0, LogOptions())
    disk.fail_at(1, errno.EMFILE)
    writer.allocate_ahead(100, lambda: 1 << 40)
    assert disk.used_bytes == 0
    disk.fail_at(1)
    with pytest.raises(OSError, match="Input/output error"):
        writer.allocate_ahead(100, lambda: 1 << 40)


def test_a_log_keeps_no_scarce_descriptor_open(disk, monkeypatch):
    def noted(*args, **how):
        files.append(weakref.ref(file := open_file(*args, **how)))
        return file

    files = []
    open_file = disk.open
    monkeypatch.setattr(disk, "open", noted)
    monkeypatch.setattr(MemoryFile, "is_scarce", True)
    log = open_log(disk)
    records = grow(log, groups=10)
    assert records_of(log) == records
    assert not [file for ref in files if (file := ref()) and file._open]
