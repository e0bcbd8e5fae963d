"""Disk quotas of users and groups on Linux, which statvfs(3) leaves out; see quotactl(2)."""

from __future__ import annotations

import ctypes
import os
import re
import struct
from functools import cache
from pathlib import Path
from typing import Final

#: quotactl_fd, since Linux 5.14, on x86-64 and ARM alike. The C library has no wrapper.
_SYSCALL: Final = 443
_GET_QUOTA: Final = 0x800007
_USER, _GROUP = 0, 1
#: struct if_dqblk: the hard and soft limits in blocks, the bytes in use, and fields not read here.
_QUOTA: Final = struct.Struct("=3Q48x")
_BLOCK_BYTES: Final = 1024
_MOUNTS: Final = Path("/proc/self/mounts")


def quota_left(directory: str) -> int | None:
    """Return the bytes that quotas let this process add to a directory; None if none applies."""
    libc = _libc_if_quotas()
    if libc is None:
        return None
    try:
        fd = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    left = []
    try:
        for kind, owner in ((_USER, os.geteuid()), (_GROUP, os.getegid())):
            # Without a quota the call fails and leaves zeros, which mean no limit.
            result = ctypes.create_string_buffer(_QUOTA.size)
            libc.syscall(
                *map(ctypes.c_ulong, (_SYSCALL, fd, _GET_QUOTA << 8 | kind, owner)), result
            )
            hard, soft, used = _QUOTA.unpack(result.raw)
            # A soft limit turns hard when its grace period ends.
            left += [max(limit * _BLOCK_BYTES - used, 0) for limit in (hard, soft) if limit]
    finally:
        os.close(fd)
    return min(left, default=None)


@cache
def _libc_if_quotas() -> ctypes.CDLL | None:
    """Load the C library only if a mount has quotas: a seccomp filter may forbid the call."""
    try:
        mounts = _MOUNTS.read_bytes()
    except OSError:
        return None
    return ctypes.CDLL(None) if re.search(rb",(usr|grp)j?quota", mounts) else None
