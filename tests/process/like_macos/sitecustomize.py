"""On PYTHONPATH, this takes from a process what macOS lacks, and gives it F_FULLFSYNC."""

import ctypes
import fcntl
import os
import select
import selectors
import signal
import socket
import sys
import time
from types import SimpleNamespace

import trio

MISSING = {
    os: "eventfd eventfd_read eventfd_write timerfd_create fdatasync posix_fallocate posix_fadvise"
    " sched_getaffinity pipe2 O_DIRECT",
    select: "epoll EPOLLIN EPOLLET",
    socket: "TCP_INFO TCP_USER_TIMEOUT TCP_QUICKACK TCP_KEEPIDLE",
    time: "CLOCK_BOOTTIME",
    ctypes: "PyDLL",
}
_fcntl = fcntl.fcntl
_set_handler = signal.signal


def set_handler(number, handler):
    """By default, macOS discards SIGIO."""
    is_discarded = number == signal.SIGIO and handler == signal.SIG_DFL
    return _set_handler(number, signal.SIG_IGN if is_discarded else handler)


def hide_proc(event, arguments):
    if event in {"open", "os.scandir", "os.listdir"} and str(arguments[0]).startswith("/proc"):
        raise PermissionError(arguments[0])


def fcntl_with_full_fsync(fd, command, *arguments):
    return os.fsync(fd) if command == fcntl.F_FULLFSYNC else _fcntl(fd, command, *arguments)


# These two would use kqueue.
trio._core._io_epoll.select = selectors.select = SimpleNamespace(**vars(select))
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
fcntl.F_FULLFSYNC = 51
fcntl.fcntl = fcntl_with_full_fsync
signal.signal(signal.SIGIO, signal.SIG_IGN)
signal.signal = set_handler
sys.addaudithook(hide_proc)
