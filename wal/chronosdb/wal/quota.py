"""Disk quotas of users and groups on Linux, which statvfs(3) leaves out; see quotactl(2)."""

from __future__ import annotations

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
_USER, _GROUP = 0, 1
#: struct if_dqblk: the hard and soft limits in blocks, the bytes in use, and fields not read here.
_QUOTA: Final = struct.Struct("=3Q48x")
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


def quotas_left(fd: int) -> list[int]:
    """Return the bytes left under each user or group quota on the file system of `fd`."""
    left = []
    for kind, owner in ((_USER, os.geteuid()), (_GROUP, os.getegid())):
        # Without a quota the call fails and leaves zeros, which mean no limit.
        result = ctypes.create_string_buffer(_QUOTA.size)
        arguments = map(ctypes.c_ulong, (_SYSCALL, fd, _GET_QUOTA << 8 | kind, owner))
        if _LIBC.syscall(*arguments, result) and ctypes.get_errno() == errno.EPERM:
            _warn_of_filter()
        hard, soft, used = _QUOTA.unpack(result.raw)
        # A soft limit turns hard when its grace period ends.
        left += [max(limit * _BLOCK_BYTES - used, 0) for limit in (hard, soft) if limit]
    return left


@cache
def _warn_of_filter() -> None:
    logger.warning(
        "disk quotas are ignored: allow the system call quotactl_fd in the seccomp filter"
    )
