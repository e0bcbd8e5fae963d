"""Raft consensus: PySyncObj, with the adapters and guards that make it safe to use."""
