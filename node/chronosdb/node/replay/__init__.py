"""Streams a partition's stored events in one of four orders.

A scan (`scans.py`, `schedule_scan.py`) yields the next offsets, a reader (`reader.py`) fetches
those events, and a stream (`streams.py`) sends them as the client grants credit. A replay depends
only on the log up to its cut, the committed end when it was opened. It changes no state, so it can
resume from any place, even after a restart.
"""
