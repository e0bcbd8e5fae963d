"""Splits a topic's partitions while it is in use; its README.md has the design."""
