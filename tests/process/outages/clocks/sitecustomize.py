"""On PYTHONPATH, this lets a test disturb a node's clocks and disk through the file in CLOCK_ERRORS.

The file holds three numbers: by how many nanoseconds the system clock is ahead, how many the time
since boot has missed in pauses of the machine, and whether every `fdatasync` hangs.
"""

import mmap
import os
import time

errors = memoryview(mmap.mmap(os.open(os.environ["CLOCK_ERRORS"], os.O_RDWR), 24)).cast("q")
_time_ns = time.time_ns
_clock_gettime_ns = time.clock_gettime_ns
time.time_ns = lambda: _time_ns() + errors[0]
time.clock_gettime_ns = lambda clock: _clock_gettime_ns(clock) - errors[1]
_fdatasync = os.fdatasync


def _fdatasync_unless_hung(fd):
    while errors[2]:
        time.sleep(0.05)
    _fdatasync(fd)


os.fdatasync = _fdatasync_unless_hung
