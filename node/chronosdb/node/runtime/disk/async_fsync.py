"""The kernel's asynchronous fdatasync: io_submit(2) with IOCB_CMD_FDSYNC, since Linux 4.18.

A kernel worker makes the same call as fdatasync(2), and then signals an eventfd. No thread of this
process takes part, so nothing competes for the GIL, and a sync that hangs blocks nothing.
"""

import ctypes
import errno
import os
import struct
import sys
from collections.abc import Callable
from typing import Final, TypeAlias, final

from chronosdb.node.runtime.loop.poller import Poller

#: Receives the error of a sync or commit that has ended, or None. It must not raise.
OnEnded: TypeAlias = Callable[[BaseException | None], None]

#: The system call numbers of io_setup, io_submit and io_getevents, by architecture. The C library
#: has no wrappers for them.
_SYSCALLS: Final = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}
#: aio_lio_opcode, aio_fildes, aio_flags and aio_resfd in `struct iocb`. The rest must be zero.
_REQUEST: Final = struct.Struct("=16xH2xI32xII")
_IOCB_CMD_FDSYNC: Final = 3
_IOCB_FLAG_RESFD: Final = 1
#: The index of the result in `struct io_event`, which is four 64-bit integers. The result is 0 or a
#: negated errno.
_RESULT: Final = 2


@final
class AsyncFsync:
    """Syncs one file at a time. Its kernel resources last until the process exits."""

    def __init__(self, poller: Poller) -> None:
        """Raise OSError if the system lacks or forbids asynchronous I/O."""
        numbers = _SYSCALLS.get(os.uname().machine)
        if numbers is None or sys.maxsize < 2**32:
            raise OSError(errno.ENOSYS, "only x86-64 and ARM64 are supported")
        #: The calls never block, so they keep the GIL.
        self._syscall = ctypes.PyDLL(None, use_errno=True).syscall
        setup, submit, get_events, zero, one = map(ctypes.c_long, (*numbers, 0, 1))
        context = ctypes.c_ulong()
        if self._syscall(setup, one, ctypes.byref(context)) != 0:
            raise _last_error("io_setup")
        self._request = ctypes.create_string_buffer(_REQUEST.size)
        self._event = (ctypes.c_int64 * 4)()
        self._submit = submit, context, one, ctypes.byref(ctypes.pointer(self._request))
        self._get_event = get_events, context, zero, one, self._event, None
        # Try io_getevents now. If a system call filter forbade only this call, we could start a
        # sync but never learn its result.
        if self._syscall(*self._get_event) != 0:
            raise _last_error("io_getevents")
        self._done: OnEnded | None = None
        self._ended_fd = _new_eventfd()
        poller.add(self._ended_fd, self._ended, edge_triggered=True)

    def start(self, fd: int, done: OnEnded) -> None:
        """Begin to sync a file, and call `done` on the event loop when the sync has ended.

        Raises:
            OSError: the kernel refused. No sync began, and `done` will not be called.
        """
        assert self._done is None
        _REQUEST.pack_into(self._request, 0, _IOCB_CMD_FDSYNC, fd, _IOCB_FLAG_RESFD, self._ended_fd)
        if self._syscall(*self._submit) != 1:
            raise _last_error("io_submit")
        self._done = done

    def _ended(self) -> bool:
        """Fetch the result of the finished sync from the kernel, and pass it to the callback."""
        count = self._syscall(*self._get_event)
        if count and (done := self._done) is not None:
            self._done = None
            code = -self._event[_RESULT] if count == 1 else ctypes.get_errno()
            done(OSError(code, os.strerror(code)) if code else None)
        return True


def _last_error(call: str) -> OSError:
    code = ctypes.get_errno()
    return OSError(code, f"{call}: {os.strerror(code)}")


def _new_eventfd() -> int:
    if sys.platform == "linux":
        return os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
    else:  # noqa: RET505 - mypy skips only the branch for another platform
        raise OSError(errno.ENOSYS, "this is not Linux")
