"""On PYTHONPATH, this lets a test disturb a node's clocks through the file in CLOCK_ERRORS.

The file holds two numbers of nanoseconds: how far the system clock is ahead, and how much the time
since boot has missed in pauses of the machine.
"""

import mmap
import os
import time

errors = memoryview(mmap.mmap(os.open(os.environ["CLOCK_ERRORS"], os.O_RDWR), 16)).cast("q")
_time_ns = time.time_ns
_clock_gettime_ns = time.clock_gettime_ns
time.time_ns = lambda: _time_ns() + errors[0]
time.clock_gettime_ns = lambda clock: _clock_gettime_ns(clock) - errors[1]
