"""Limits on disk space besides a volume's bytes: inodes, and quotas on Linux; see quotactl(2)."""

import ctypes
import errno
import logging
import os
import re
import struct
from functools import cache
from pathlib import Path
from typing import Final

logger = logging.getLogger(__name__)

#: quotactl_fd, since Linux 5.14, on x86-64 and ARM alike. The C library has no wrapper.
_SYSCALL: Final = 443
_GET_QUOTA: Final = 0x800007
_USER = 0
_GROUP = 1
#: struct if_dqblk: the hard and soft limits in blocks, the bytes in use, and the same for inodes.
_QUOTA: Final = struct.Struct("=6Q24x")
#: Once few inodes are left, each counts as this much space. The default reserve thus holds 256.
_FEW_INODES: Final = 4096
_INODE_BYTES: Final = 128 * 1024
_BLOCK_BYTES: Final = 1024
_LIBC: Final = ctypes.CDLL(None, use_errno=True)
_MOUNTS: Final = Path("/proc/self/mounts")


@cache
def quotas_in_use() -> bool:
    """Return whether any mounted file system has disk quotas.

    Check this before calling quotactl(2), which a seccomp filter may forbid.
    """
    try:
        return re.search(rb",(usr|grp)j?quota", _MOUNTS.read_bytes()) is not None
    except OSError:
        return False


def inodes_left(limit: int, free: int) -> list[int]:
    """Express a shortage of inodes in bytes, so that it is handled like any other full disk.

    The result is empty if there is no shortage. Btrfs reports no limit with a `limit` of 0. CephFS
    sets all bits of `free`, which Python reads as -1.
    """
    return [free * _INODE_BYTES] if limit > 0 and 0 <= free < _FEW_INODES else []


def quotas_left(fd: int) -> list[int]:
    """Return the bytes left under each user or group quota on the file system of `fd`."""
    left = []
    for kind, owner in ((_USER, os.geteuid()), (_GROUP, os.getegid())):
        # Without a quota the call fails and leaves zeros, which mean no limit.
        result = ctypes.create_string_buffer(_QUOTA.size)
        arguments = map(ctypes.c_ulong, (_SYSCALL, fd, _GET_QUOTA << 8 | kind, owner))
        if _LIBC.syscall(*arguments, result) and ctypes.get_errno() == errno.EPERM:
            _warn_of_filter()
        hard, soft, used, *inode_limits, inodes = _QUOTA.unpack(result.raw)
        # A soft limit turns hard when its grace period ends.
        left += [max(limit * _BLOCK_BYTES - used, 0) for limit in (hard, soft) if limit]
        for limit in inode_limits:
            left += inodes_left(limit, max(limit - inodes, 0))
    return left


@cache
def _warn_of_filter() -> None:
    logger.warning(
        "disk quotas are ignored: allow the system call quotactl_fd in the seccomp filter"
    )
