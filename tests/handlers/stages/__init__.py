"""Where a program runs: in virtual time, on real processes, or on Redis.

A stage has `machines`, each of which can be stopped, killed, frozen and searched. `virtual.py`
documents the methods.
"""
