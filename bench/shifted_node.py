"""Run `chronos-node` with a shifted wall clock: `python shifted_node.py SHIFT_MS [NODE OPTIONS]`.

The clock runs at its normal speed. The shift lets a benchmark skip the hours until stored events
are due.
"""

import runpy
import sys
import time

if __name__ == "__main__":
    shift_ns = int(sys.argv.pop(1)) * 1_000_000
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() + shift_ns
    sys.argv += "--clock-step-hold", "0s"  # A restart with a larger shift is a step forward.
    runpy.run_module("chronosdb.node", run_name="__main__")
