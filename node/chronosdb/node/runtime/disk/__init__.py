"""Threads and system calls that keep a slow disk from stopping the event loop."""
