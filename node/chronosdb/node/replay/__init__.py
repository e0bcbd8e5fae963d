"""Streams a partition's stored events by offset, publish time, due time or fire time.

A scan (`scans.py`, `schedule_scan.py`) yields the next offsets, a reader (`reader.py`) fetches
those events, and a stream (`streams.py`) sends them as the client grants credit. A replay depends
only on the records that were committed when it was opened. It changes no state, so it can resume
after any event, even after a restart.
"""
