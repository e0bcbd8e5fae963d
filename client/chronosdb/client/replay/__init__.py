"""Replay of stored events across the partitions of a topic.

The application iterates over a `Replay`, which merges one reconnecting `Source` per partition.
There are no background tasks, so garbage collection can close an abandoned replay.
"""
