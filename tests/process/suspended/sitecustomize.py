"""On PYTHONPATH, this lets a test move a process's clocks through the file in CLOCK_OFFSETS.

The file holds two numbers of nanoseconds: one for all clocks, and one more for the wall clock.
"""

import mmap
import os
import time

offsets = memoryview(mmap.mmap(os.open(os.environ["CLOCK_OFFSETS"], os.O_RDWR), 16)).cast("q")
time.monotonic = lambda: (time.monotonic_ns() + offsets[0]) / 1e9
time.clock_gettime_ns = lambda _clock: time.monotonic_ns() + offsets[0]
time.time_ns = lambda: time.monotonic_ns() + offsets[0] + offsets[1]
